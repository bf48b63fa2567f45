/**
 * Replaces all data of a live Redis server without a restart.
 *
 * The server becomes a replica of a verified scratch server, is verified while it refuses writes, and is then promoted again. Clients stay
 * connected and can read.
 */
import { mkdir, statfs } from 'node:fs/promises'
import { tmpdir } from 'node:os'
import { join as under } from 'node:path'
import { errors, HoldfastError, messageOf } from '../../core/errors.ts'
import type { Manifest, VerificationCheck } from '../../core/records.ts'
import { until } from '../../process/wait.ts'
import { orCancelled } from '../kit/cancelled.ts'
import type { InPlaceCommitResult } from '../driver.ts'
import type { DriverRestoreOptions } from '../job.ts'
import type { ArtifactSource } from '../../repository/stream/artifact-source.ts'
import type { DriverContext } from '../../core/progress.ts'
import {
  compareVersions,
  type ConfirmedRedisRestore,
  describeRefusal,
  formatAddress,
  getReleaseSeries,
  getWriteRefusal,
  GRAPH_MODULE,
  listModules,
  parseEngine,
  programEngine,
  readEngineLabel,
  readInfo,
  readKeyspace,
  readSetting,
  type RedisClient,
  type RedisContext,
  type RedisEngine,
  refusalError,
  requireConfirmedServer,
  withServer,
} from './client.ts'
import { fetchByReplication } from './rdb.ts'
import { buildInventory } from './inventory.ts'
import {
  awaitSynced,
  buildSentinelReminders,
  createReplicationLink,
  discoverSentinels,
  establishReplicationId,
  isReplicaOf,
  readReplicationLink,
  requireNoFailover,
  RESTORE_PASSWORD_PREFIX,
  startReplication,
  stopReplication,
} from './sentinel.ts'
import { compareInventories } from './manifest.ts'
import { destroyScratch, downloadRdb, getDatabaseCount, makeScratch, rdbPath, startScratch, withScratch } from './restore.ts'
import { getExpectedInventory, verify } from './verify.ts'

export function createServerRestore(work: RedisContext, choice: DriverRestoreOptions) {
  return {
    async check(client: RedisClient, manifest: Manifest): Promise<void> {
      if (choice.mode === 'empty') await requireEmpty(client)
      await requireCanReplicate(work, client, manifest)
    },
    stage: (context: DriverContext, manifest: Manifest, source: ArtifactSource, dir: string) =>
      stageScratchMaster(work, context, { manifest, source, dir }),
    swap: (context: DriverContext, confirmed: ConfirmedRedisRestore, place: StagedRedisRestore) =>
      commitByReplication(work, context, confirmed, place),
    rollback: (_: Manifest, dir: string) => abortRestore(work, dir),
  }
}

export interface StagedRedisRestore {
  stagedId?: string | undefined
  dir: string
}

/** Starts and verifies the scratch master. Returns its replication ID as `stagedId`, which distinguishes it from a stale attempt's server. */
async function stageScratchMaster(
  work: RedisContext,
  context: DriverContext,
  { manifest, source, dir }: { manifest: Manifest; source: ArtifactSource; dir: string },
): Promise<{ database: string; stagedId: string; bytes: number }> {
  const { config } = work
  const server = await work.server()
  const listen = await withServer(server, (client) => createReplicationLink(client, config.address))
  await makeScratch(dir)
  try {
    await downloadRdb(manifest, source, dir, context)
    await startScratch({ config, dir, databases: getDatabaseCount(manifest), listen, signal: context.signal })
    requireChecksPassed(
      manifest,
      await verify(config, context, manifest, { kind: 'in-place', dir, connection: '', database: '' }, { depth: 'full', checks: [] }),
    )
    await withScratch(dir, async (client) => {
      // Disable active expiry, which would delete keys that the comparison expects.
      await client.call('DEBUG', 'SET-ACTIVE-EXPIRE', '0')
      await client.call('REPLICAOF', 'NO', 'ONE')
    })
    return { database: formatAddress(server), stagedId: await establishReplicationId(dir), bytes: manifest.sizeBytes }
  } catch (error) {
    await destroyScratch(dir)
    throw orCancelled(error, context.signal, `the restore into ${dir}`, dir)
  }
}

async function commitByReplication(
  work: RedisContext,
  context: DriverContext,
  confirmed: ConfirmedRedisRestore,
  { stagedId, dir }: StagedRedisRestore,
): Promise<InPlaceCommitResult> {
  const server = await work.server()
  const address = formatAddress(server)
  const notes = ['the ACL users were not changed. To restore them: --part acl', 'the old data is in the safety backup']
  const warnings: string[] = []
  await withServer(server, async (client) => {
    const info = await readInfo(client, 'replication')
    // A promoted server keeps its former master's ID in `master_replid2`. A match means that an earlier attempt finished the commit.
    if (info['role'] === 'master' && stagedId !== undefined && info['master_replid2'] === stagedId) return stopReplication(client)
    const link = await readReplicationLink(dir).catch((error: unknown) => {
      throw errors.notFound(`the restored server in ${dir} does not run`, { object: dir, cause: error, next: 'start the restore again' })
    })
    if (link.role !== 'master' || (stagedId !== undefined && link.replid !== stagedId))
      throw errors.storeConflict(`Cannot continue with ${dir}: another attempt of this restore replaced it`, {
        object: dir,
        next: 'start the restore again',
      })
    if (!isReplicaOf(info, link)) {
      await requireConfirmedServer(client, address, confirmed)
      await requireNoFailover(server, client)
      await startReplication(client, link)
    }
    await awaitSynced(client, dir, context)
    const skipReason = await verifyLiveServer(work, context, client, confirmed.manifest, dir)
    await stopReplication(client)
    if ((await readInfo(client, 'replication'))['role'] !== 'master')
      throw errors.storeConflict(`${address} has the restored data, but is still a replica and refuses writes`, {
        object: address,
        next: 'find out what changes its replication, like Sentinel, then run REPLICAOF NO ONE on it',
      })
    const refusal = await getWriteRefusal(client)
    if (refusal !== undefined) warnings.push(describeRefusal(address, refusal))
    if (skipReason !== undefined)
      warnings.push(
        `${address} holds recovery point ${confirmed.manifest.id}${refusal === undefined ? ' and accepts writes' : ''}, but could not be compared with it: ${skipReason}`,
      )
    await awaitAppendOnly(client, context)
    // A failed Sentinel lookup must not fail the completed restore.
    notes.push(...buildSentinelReminders(await discoverSentinels(server, client).catch(() => [])))
  })
  await destroyScratch(dir)
  return { database: address, notes, ...(warnings.length > 0 && { warnings }) }
}

/**
 * Verifies the live server by loading its RDB into a scratch server, which works on any server and covers all data. If the comparison
 * cannot run, returns the reason and lets the restore finish, because the staged data was already verified.
 * @throws VERIFY_FAILED if the data differs.
 */
async function verifyLiveServer(
  work: RedisContext,
  context: DriverContext,
  client: RedisClient,
  manifest: Manifest,
  dir: string,
): Promise<string | undefined> {
  const compared = under(dir, 'compared')
  const { config } = work
  await makeScratch(compared)
  try {
    await fetchByReplication(config, await work.server(), rdbPath(compared), context)
    context.onProgress({ phase: 'compare' })
    await startScratch({ config, dir: compared, databases: getDatabaseCount(manifest), tied: true, signal: context.signal })
    const inventoryOptions = {
      depth: 'digests',
      signal: context.signal,
      onProgress: (phase: string) => context.onProgress({ phase }),
    } as const
    const held = await withScratch(compared, async (scratch) => ({
      found: await buildInventory(scratch, inventoryOptions),
      engine: await readEngineLabel(scratch),
    }))
    const expected = await getExpectedInventory(config, context, manifest, { dir, depth: 'full', engine: held.engine })
    requireChecksPassed(manifest, compareInventories(expected, held.found))
    return undefined
  } catch (error) {
    if (context.signal.aborted) throw error
    if (!(error instanceof HoldfastError) || error.code !== 'VERIFY_FAILED') return messageOf(error)
    // The data is wrong. Keep the server read-only, as a replica of an unreachable master, until an operator intervenes.
    await stopReplication(client, '127.0.0.1', '0')
    throw error
  } finally {
    await destroyScratch(compared)
  }
}

function requireChecksPassed(manifest: Manifest, checks: VerificationCheck[]): void {
  const failed = checks.filter(({ ok }) => !ok)
  if (failed.length === 0) return
  const details = failed.slice(0, 5).map(({ name, expected, actual }) => `${name}: expected ${expected}, found ${actual}`)
  throw errors.verifyFailed(`the restored data differs from the manifest: ${details.join('; ')}`, {
    object: `${manifest.source}/${manifest.id}`,
    next: 'restore the safety backup if INFO replication of the live server shows the master 127.0.0.1:0: it then has this data, and accepts no writes',
  })
}

/** Waits for the AOF rewrite that follows a full sync. Until it ends, the restored data would not survive a restart. */
async function awaitAppendOnly(client: RedisClient, { signal, onProgress }: DriverContext): Promise<void> {
  await until(
    async () => {
      onProgress({ phase: 'append-only file' })
      const info = await readInfo(client, 'persistence')
      return (
        info['aof_enabled'] !== '1' ||
        (info['aof_rewrite_in_progress'] === '0' && info['aof_rewrite_scheduled'] === '0' && info['aof_last_bgrewrite_status'] === 'ok')
      )
    },
    { timeoutMs: 6 * 3_600_000, everyMs: 100, what: 'the append-only file to be written anew', signal },
  )
}

/** Promotes the live server if it still replicates from this restore, and removes the scratch server. */
async function abortRestore(work: RedisContext, dir: string): Promise<void> {
  const link = await readReplicationLink(dir).catch(() => undefined)
  await withServer(await work.server(), async (client) => {
    const info = await readInfo(client, 'replication')
    const left = (await readSetting(client, 'masterauth'))?.startsWith(RESTORE_PASSWORD_PREFIX) === true
    if (info['role'] === 'slave' && (left || (link && isReplicaOf(info, link)))) await stopReplication(client)
  })
  await destroyScratch(dir)
}

/** Checks that the live server can replicate the recovery point from a scratch server on this worker. */
async function requireCanReplicate({ config, server }: RedisContext, client: RedisClient, manifest: Manifest): Promise<void> {
  const info = await readInfo(client, 'server', 'replication', 'cluster', 'memory')
  await requireRole(client, info)
  // A replica stores the incoming RDB file on its disk, and may discard its data before it notices that it cannot.
  const refusal = await getWriteRefusal(client)
  if (refusal !== undefined) throw refusalError(formatAddress(await server()), refusal)
  await requireNoFailover(await server(), client)
  await requireSettings(client, manifest)
  await requireVersions(config.programs.server, client, parseEngine(info), manifest)
  const used = Number(manifest.consistency['usedMemory'] ?? 0)
  const most = Number(info['maxmemory'])
  if (most > 0 && used > most)
    throw errors.spaceShort(`Cannot restore in place: the data needs ${used} bytes of memory, and maxmemory of the server is ${most}`, {
      object: 'maxmemory',
      next: 'raise maxmemory of the server',
    })
  const folder = config.scratchDir ?? tmpdir()
  await mkdir(folder, { recursive: true })
  const { bavail, bsize } = await statfs(folder)
  // Two RDB files are needed: the recovery point's, and the live server's for the comparison.
  if (bavail * bsize < 2 * manifest.sizeBytes)
    throw errors.spaceShort(
      `Cannot restore: ${folder} on the worker has ${bavail * bsize} bytes free, and the restore needs ${2 * manifest.sizeBytes}`,
      { object: folder },
    )
}

async function requireEmpty(client: RedisClient): Promise<void> {
  const has = Object.entries(await readKeyspace(client)).map(([db, { keys }]) => `${keys} keys in db ${db}`)
  if (has.length > 0)
    throw errors.sourceUnfit(`Cannot restore with --mode empty: the live server has ${has.join(', ')}`, {
      next: 'use --mode replace, or leave --mode out',
    })
}

async function requireRole(client: RedisClient, info: Record<string, string>): Promise<void> {
  if (info['cluster_enabled'] === '1')
    throw unsuitableServerError('the live server is a node of a cluster', 'restore to a new instance, and copy back what you need')
  // An abandoned restore may have left the server as a replica of an unreachable master. Allow that.
  const isLeftByRestore = info['master_port'] === '0' || (await readSetting(client, 'masterauth'))?.startsWith(RESTORE_PASSWORD_PREFIX)
  if (info['role'] === 'slave' && !isLeftByRestore)
    throw unsuitableServerError('the live server is a replica', 'restore its master in place')
}

async function requireSettings(client: RedisClient, manifest: Manifest): Promise<void> {
  const readOnly = await readSetting(client, 'replica-read-only')
  if (readOnly === undefined)
    throw unsuitableServerError(
      'the user of the source may not change the replication of the server',
      'allow it for the restore: ACL SETUSER <user> +config +replicaof',
    )
  if (readOnly !== 'yes')
    throw unsuitableServerError('the live server would accept writes during the restore, and lose them', 'CONFIG SET replica-read-only yes')
  if ((await readSetting(client, 'tls-replication')) === 'yes')
    throw unsuitableServerError(
      'the live server replicates only with TLS, which the temporary server does not have',
      'switch it off during the restore: CONFIG SET tls-replication no',
    )
  const databases = Number(await readSetting(client, 'databases'))
  if (databases < getDatabaseCount(manifest))
    throw unsuitableServerError(
      `the live server has ${databases} databases; the source had ${getDatabaseCount(manifest)}`,
      'raise databases in its configuration',
    )
}

/**
 * Requires the live and scratch servers to have the same engine and release series. An older server cannot read the RDB that the scratch
 * server sends.
 */
async function requireVersions(program: string, client: RedisClient, live: RedisEngine, manifest: Manifest): Promise<void> {
  const own = await programEngine(program)
  // If the backup is from another engine, an incompatibility shows when the scratch server loads it, before any data is replaced.
  const was = manifest.versions[live.name] ?? live.version
  const isSame = own.name === live.name && getReleaseSeries(own.version) === getReleaseSeries(live.version)
  if (!isSame || compareVersions(getReleaseSeries(live.version), getReleaseSeries(was)) < 0)
    throw errors.versionUnfit(
      `Cannot restore in place: the live server is ${live.name} ${live.version}, ${program} is ${own.name} ${own.version}, and the recovery point is from ${was}`,
      {
        object: program,
        next: `set programs.server to a ${live.name}-server ${getReleaseSeries(live.version)}, like the live server; a server that is older than the recovery point cannot read it`,
      },
    )
  const graphs = manifest.versions[`module ${GRAPH_MODULE}`]
  const has = graphs && (await listModules(client))[GRAPH_MODULE]
  if (graphs && (has === undefined || Number(has) < Number(graphs)))
    throw errors.versionUnfit(
      `Cannot restore the graphs: they need the module in version ${graphs}, and the live server has ${has ?? 'none'}`,
      { object: GRAPH_MODULE, next: 'load that version of the module, or a later one, into the live server' },
    )
}

function unsuitableServerError(message: string, next: string): HoldfastError {
  return errors.sourceUnfit(message, { next })
}
