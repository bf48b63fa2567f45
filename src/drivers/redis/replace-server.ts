/**
 * Replaces all data of a live Redis server without a restart.
 *
 * The backup is loaded into a temporary (scratch) server and verified. The live server then replicates from the scratch
 * server, is verified while it is a read-only replica, and is promoted to master again. Clients stay connected and can
 * read.
 */
import { randomBytes } from 'node:crypto'
import { tmpdir } from 'node:os'
import { errors, hasErrorCode, messageOf } from '../../core/errors.ts'
import { toWarnings, type Warning } from '../../core/warnings.ts'
import { until } from '../../util/concurrency/wait.ts'
import type { ConfirmedJob, InPlaceCommitResult, StageResult } from '../../driver-kit/driver.ts'
import { requireChecksPassed } from '../../driver-kit/checks.ts'
import { requireFreeSpace } from '../../util/filesystem/free-space.ts'
import { findFreePorts, removeServerDir, resetServerDir } from '../../driver-kit/scratch-server.ts'
import {
  compareVersions,
  describeRefusal,
  getWriteRefusal,
  GRAPH_MODULE,
  identifyServer,
  listModules,
  parseEngine,
  programEngine,
  readInfo,
  readKeyspace,
  readSetting,
  type RedisClient,
  type RedisInfo,
  refusalError,
  TRANSFER_TIMEOUT_MS,
  withLiveServer,
} from './client.ts'
import type { RedisSourceConfig } from './config.ts'
import { fetchByReplication } from './rdb.ts'
import {
  downloadRdb,
  getDatabaseCount,
  openLinkFile,
  type RedisRestoreJob,
  type ReplicationLink,
  requireMemoryToLoad,
  startScratch,
  withScratch,
} from './restore.ts'
import { buildSentinelReminders, requireNoFailover } from './sentinel.ts'
import { compareWithManifest, inspectRdb, verify } from './verify.ts'
import { ADDRESS_ADVICE, chooseWorkerAddress } from './worker-address.ts'

type CheckJob = Omit<RedisRestoreJob, 'dir'>

/**
 * Prefix of the replication passwords that a restore generates. The prefix makes it possible to recognize a
 * `masterauth` setting left behind by a killed attempt.
 */
const RESTORE_PASSWORD_PREFIX = 'holdfast-'
/**
 * Maximum number of full syncs before the restore fails. Without a limit, a replica that cannot store the RDB file
 * would request it forever and refuse writes meanwhile.
 */
const MAX_FULL_SYNCS = 3
/** How long the live server may stay without a connection to the scratch server. It refuses writes meanwhile. */
const CONNECT_TIMEOUT_MS = 30_000

/** Checks that the live server can replicate the recovery point from a scratch server on this worker. */
export async function checkServer(job: CheckJob): Promise<void> {
  const { config, manifest } = job
  await withLiveServer(job, async (client, address) => {
    const info = await readInfo(client, 'server', 'replication', 'cluster', 'memory')
    const keys = Object.entries(await readKeyspace(client)).map(([db, counts]) => `${counts.keys} keys in db ${db}`)
    if (job.options.mode === 'empty' && keys.length > 0)
      refuse(
        `Cannot restore with --mode empty: the live server has ${keys.join(', ')}`,
        'use --mode replace, or omit --mode',
      )
    if (info['cluster_enabled'] === '1')
      refuse('the live server is a cluster node', 'restore to a new instance, and copy back what you need')
    // An abandoned restore may have left the server as a replica of an unreachable master. Allow that.
    if (info['role'] === 'slave' && info['master_port'] !== '0' && !(await hasRestorePassword(client)))
      refuse('the live server is a replica', 'restore its master in place')
    // A replica stores the incoming RDB file on its disk, and may discard its data before it notices that it cannot.
    const refusal = await getWriteRefusal(client)
    if (refusal !== undefined) throw refusalError(address, refusal)
    await requireNoFailover(job, client)
    await requireSettings(job, client)
    await requireVersions(job, client, info)
    await chooseLink(client, config.address)
    const needed = Number(manifest.consistency['usedMemory'] ?? 0)
    const limit = Number(info['maxmemory'])
    if (limit > 0 && needed > limit)
      throw errors.spaceShort(
        `Cannot restore in place: the data needs ${needed} bytes of memory, and the server's maxmemory is ${limit}`,
        {
          object: 'maxmemory',
          next: 'raise maxmemory of the server',
        },
      )
  })
  await requireMemoryToLoad(manifest)
  // Two RDB files are needed: the recovery point's, and the live server's for the comparison.
  await requireFreeSpace(config.scratchDir ?? tmpdir(), 2 * manifest.sizeBytes, 'restore in place')
}

function refuse(message: string, next: string): never {
  throw errors.sourceUnfit(message, { next })
}

async function requireSettings({ manifest }: CheckJob, client: RedisClient): Promise<void> {
  const readOnly = await readSetting(client, 'replica-read-only')
  if (readOnly === undefined)
    refuse(
      "the source's user may not change the server's replication",
      'allow it for the restore: ACL SETUSER <user> +config +replicaof',
    )
  if (readOnly !== 'yes')
    refuse('the live server would accept writes during the restore, and lose them', 'CONFIG SET replica-read-only yes')
  if ((await readSetting(client, 'tls-replication')) === 'yes')
    refuse(
      'the live server replicates only with TLS, which the temporary server lacks',
      'for the restore: CONFIG SET tls-replication no',
    )
  const databases = Number(await readSetting(client, 'databases'))
  const needed = getDatabaseCount(manifest)
  if (databases < needed)
    refuse(
      `the live server has ${databases} databases; the source had ${needed}`,
      'raise "databases" in its configuration',
    )
}

/** Returns the release series, such as `7.0` for `7.0.15`. Versions in one series use the same file format. */
const getSeries = (version: string): string => version.split('.').slice(0, 2).join('.')

/**
 * Requires the live and scratch servers to have the same engine and release series. An older server cannot read the RDB
 * that the scratch server sends.
 */
async function requireVersions({ config, manifest }: CheckJob, client: RedisClient, info: RedisInfo): Promise<void> {
  const program = config.programs.server
  const live = parseEngine(info)
  const scratch = await programEngine(program)
  // If the backup is from another engine, an incompatibility shows when the scratch server loads it, before any data is
  // replaced.
  const recorded = manifest.versions[live.name] ?? live.version
  const series = getSeries(live.version)
  if (
    scratch.name !== live.name ||
    getSeries(scratch.version) !== series ||
    compareVersions(series, getSeries(recorded)) < 0
  )
    throw errors.versionUnfit(
      `Cannot restore in place: the live server is ${live.name} ${live.version}, ${program} is ${scratch.name} ${scratch.version}, and the recovery point is from ${recorded}`,
      {
        object: program,
        next: `set programs.server to a ${live.name}-server ${series}, like the live server; a server that is older than the recovery point cannot read it`,
      },
    )
  const needed = manifest.versions[`module ${GRAPH_MODULE}`]
  const loaded = needed && (await listModules(client))[GRAPH_MODULE]
  if (needed && (loaded === undefined || Number(loaded) < Number(needed)))
    throw errors.versionUnfit(
      `Cannot restore the graphs: they need module version ${needed}, and the server has ${loaded ?? 'none'}`,
      {
        object: GRAPH_MODULE,
        next: 'load that module version or later into the live server',
      },
    )
}

/**
 * Prepares a restore in place: loads the backup into a temporary Redis server and verifies the data. The live server
 * later replicates from the temporary server.
 *
 * @returns In `staged`, the temporary server's replication ID. The ID changes if another attempt recreates the
 *   temporary server.
 */
export async function stageServer(job: RedisRestoreJob): Promise<StageResult<string>> {
  const { manifest, dir } = job
  const { database, listen } = await withLiveServer(job, async (client, address) => ({
    database: address,
    listen: await chooseLink(client, job.config.address),
  }))
  await resetServerDir(dir)
  try {
    await downloadRdb(job)
    await startScratch(job, { databases: getDatabaseCount(manifest), listen })
    await requireModules(job)
    requireChecksPassed(manifest, await verify({ ...job, depth: 'full', checks: [] }))
    await withLiveServer(job, (client, address) => requireAppendOnlyRewrite(job, client, address))
    return {
      database,
      bytes: manifest.sizeBytes,
      staged: await withScratch(dir, (client) => promoteScratch(client, dir)),
    }
  } catch (error) {
    // Do not rely on the rollback, which fails if the live server is unreachable.
    await removeServerDir(dir)
    throw error
  }
}

/**
 * Requires the live server to have each module of the temporary server, in that version or later. These modules write
 * the RDB file that the live server receives, and a replica that cannot load the file exits or loses its data.
 */
async function requireModules(job: RedisRestoreJob): Promise<void> {
  for (const [name, version] of Object.entries(await withScratch(job.dir, listModules))) {
    const loaded = (await withLiveServer(job, listModules))[name]
    if (loaded !== undefined && Number(loaded) >= Number(version)) continue
    const message = `Cannot restore in place: the temporary server writes the data with version ${version} of the module ${name}, and the live server has ${loaded ?? 'no such module'}`
    const next =
      'load that module into the live server, or set "modules" to the same module files that the live server loads'
    throw errors.versionUnfit(message, { object: name, next })
  }
}

/**
 * Chooses the port and credentials with which the live Redis server will replicate from the temporary server that holds
 * the backup. Uses the live server's replication credentials (`masteruser`, `masterauth`) if configured, and otherwise
 * generates a password.
 */
async function chooseLink(live: RedisClient, configured: string | undefined): Promise<ReplicationLink> {
  const address = await chooseWorkerAddress(live, configured)
  const [port = 0] = await findFreePorts(1, address).catch((cause: unknown) => {
    const next = 'set "address" to an address of this worker that the server can reach'
    throw errors.configInvalid(`Cannot listen on ${address}: ${messageOf(cause)}`, { object: 'address', cause, next })
  })
  const password = await readSetting(live, 'masterauth')
  if (!password || password.startsWith(RESTORE_PASSWORD_PREFIX))
    return { address, port, password: `${RESTORE_PASSWORD_PREFIX}${randomBytes(24).toString('hex')}` }
  return { address, port, password, username: await readSetting(live, 'masteruser') }
}

/** Makes the scratch server a master, and returns its final replication ID. */
async function promoteScratch(client: RedisClient, dir: string): Promise<string> {
  // Disable active expiry, which would delete keys that the comparison expects.
  await client.call('DEBUG', 'SET-ACTIVE-EXPIRE', '0')
  await client.call('REPLICAOF', 'NO', 'ONE')
  // The ID changes when the first replica connects, so send a throwaway `PSYNC` before the live server connects.
  await client.call('REPLCONF', 'capa', 'eof')
  const [reply, replicationId = ''] = String(await client.call('PSYNC', '?', '-1')).split(' ')
  if (reply === 'FULLRESYNC') return replicationId
  throw errors.processFailed(`Cannot read the restored server in ${dir}: ${reply}`, { object: dir })
}

export function commitServer(
  job: ConfirmedJob<RedisSourceConfig>,
  replicationId: string | null,
): Promise<InPlaceCommitResult> {
  const { dir } = job
  const notes = ['the ACL users were not changed. To restore them: --part acl']
  const overwritten = 'the old data'
  return withLiveServer(job, async (client, address) => {
    const info = await readInfo(client, 'replication')
    // A promoted server keeps its former master's ID in `master_replid2`. A match means that an earlier attempt
    // finished the commit.
    if (info['role'] === 'master' && info['master_replid2'] === replicationId) {
      await stopReplication(client)
      const warnings = await warnUnlessDurable(job, client, address)
      return { database: address, overwritten, notes, warnings: warnings.length > 0 ? warnings : undefined }
    }
    const next = 'start the restore again'
    const master = await readScratchMaster(dir).catch((cause: unknown) => {
      throw errors.notFound(`the restored server in ${dir} is not running`, { object: dir, cause, next })
    })
    if (master.info['role'] !== 'master' || master.info['master_replid'] !== replicationId)
      throw errors.storeConflict(`Cannot continue with ${dir}: another attempt of this restore replaced it`, {
        object: dir,
        next,
      })
    if (!isReplicaOf(info, master)) {
      await job.requireConfirmed(await identifyServer(client, address))
      await requireNoFailover(job, client)
      if (master.password.startsWith(RESTORE_PASSWORD_PREFIX)) await client.config('SET', 'masterauth', master.password)
      job.onProgress({ phase: 'connect' })
      await client.call('REPLICAOF', master.address, String(master.port))
    }
    await awaitSynced(job, client, Number(master.info['sync_full']))
    const warnings = await verifyAndPromote(job, client, address)
    warnings.push(...(await warnUnlessDurable(job, client, address)))
    // A failed Sentinel lookup must not fail the completed restore.
    notes.push(...(await buildSentinelReminders(job, client).catch(() => [])))
    return { database: address, overwritten, notes, warnings: warnings.length > 0 ? warnings : undefined }
  })
}

/**
 * Returns the connection settings and the replication state of the running scratch server. The settings come from the
 * worker's own file, because the scratch server must not choose the address to which the live server connects.
 */
async function readScratchMaster(dir: string): Promise<ReplicationLink & { info: RedisInfo }> {
  const info = await withScratch(dir, (client) => readInfo(client, 'replication', 'stats'))
  return { address: '', port: 0, password: '', ...(await openLinkFile(dir).read()), info }
}

const isReplicaOf = (info: RedisInfo, { address, port }: ReplicationLink): boolean =>
  info['role'] === 'slave' && info['master_host'] === address && info['master_port'] === String(port)

const hasRestorePassword = async (live: RedisClient): Promise<boolean> =>
  (await readSetting(live, 'masterauth'))?.startsWith(RESTORE_PASSWORD_PREFIX) === true

/**
 * Stops the live server from replicating the scratch server: promotes it to master, or points it to `newMaster` if
 * given. Also clears the replication password (`masterauth`) if the restore generated it.
 */
async function stopReplication(live: RedisClient, newMaster = ['NO', 'ONE']): Promise<void> {
  await live.call('REPLICAOF', ...newMaster)
  if (await hasRestorePassword(live)) await live.config('SET', 'masterauth', '')
}

/**
 * Waits until the live Redis server has replicated all data from the temporary server that holds the backup.
 *
 * @param earlierSyncs - The temporary server's `sync_full` counter before this attempt. Used to limit the full syncs
 *   per attempt.
 */
async function awaitSynced(
  { dir, signal, onProgress }: RedisRestoreJob,
  live: RedisClient,
  earlierSyncs: number,
): Promise<void> {
  let lastContactAt = Date.now()
  const isSynced = async () => {
    onProgress({ phase: 'replicate' })
    const info = await readInfo(live, 'replication')
    const master = await readScratchMaster(dir)
    if (!isReplicaOf(info, master))
      throw errors.storeConflict('another client changed the replication of the live server', {
        next: 'start the restore again',
      })
    if (Number(master.info['sync_full']) - earlierSyncs > MAX_FULL_SYNCS)
      refuse(
        `Cannot restore in place: the live server failed ${MAX_FULL_SYNCS} times to load the restored data`,
        'check the server log: the server needs a writable data directory with space for the RDB file. Check its keys, because a failed load may have discarded them. Then start the restore again',
      )

    // A server that loads the data does not talk to its master.
    if (master.info['connected_slaves'] !== '0' || info['master_sync_in_progress'] === '1') lastContactAt = Date.now()
    else if (Date.now() - lastContactAt > CONNECT_TIMEOUT_MS)
      refuse(
        `Cannot restore in place: the live server did not connect to this worker at ${master.address}, port ${master.port}, for ${CONNECT_TIMEOUT_MS / 1000} s`,
        ADDRESS_ADVICE,
      )

    const isLinked = info['master_link_status'] === 'up' && info['master_replid'] === master.info['master_replid']
    return isLinked && Number(info['slave_repl_offset']) >= Number(master.info['master_repl_offset'])
  }
  await until(isSynced, {
    timeoutMs: TRANSFER_TIMEOUT_MS,
    label: 'the live server to replicate the restored data',
    signal,
  })
}

/** Verifies the live server, makes it accept writes again, and returns warnings. */
async function verifyAndPromote(job: RedisRestoreJob, live: RedisClient, address: string): Promise<Warning[]> {
  const skipReason = await verifyLiveServer(job, live)
  job.onProgress({ phase: 'promote' })
  await stopReplication(live)
  if ((await readInfo(live, 'replication'))['role'] !== 'master')
    throw errors.storeConflict(`${address} has the restored data, but is still a replica and refuses writes`, {
      object: address,
      next: 'find the client that changes its replication, such as Sentinel, then run REPLICAOF NO ONE on it',
    })
  const refusal = await getWriteRefusal(live)
  const warnings = refusal === undefined ? [] : toWarnings('restored-differently', describeRefusal(address, refusal))
  const state = `${address} holds recovery point ${job.manifest.id}${refusal === undefined ? ' and accepts writes' : ''}`
  return skipReason === undefined
    ? warnings
    : [...warnings, { id: 'not-checked', message: `${state}, but could not be compared with it: ${skipReason}` }]
}

/**
 * Verifies the restored live server by downloading its RDB file and loading that file into a scratch server. This
 * method works with any server and covers all data. If the comparison cannot run, returns the reason and lets the
 * restore finish, because the staged data was already verified.
 * @throws VERIFY_FAILED if the data differs.
 */
async function verifyLiveServer(job: RedisRestoreJob, live: RedisClient): Promise<string | undefined> {
  const verifyJob = { ...job, depth: 'full' as const, checks: [] }
  try {
    const actual = await inspectRdb(verifyJob, 'compared', async (file) => {
      await fetchByReplication(job, file)
      job.onProgress({ phase: 'compare' })
    })
    const next =
      'restore the safety backup, if any, or another recovery point: the live server has the wrong data, and was made read-only as a replica of 127.0.0.1:0'
    requireChecksPassed(job.manifest, await compareWithManifest(verifyJob, actual), next)
    return undefined
  } catch (error) {
    if (job.signal.aborted) throw error
    if (!hasErrorCode(error, 'VERIFY_FAILED')) return messageOf(error)
    // The data is wrong. Keep the server read-only, as a replica of an unreachable master, until an operator
    // intervenes.
    await stopReplication(live, ['127.0.0.1', '0'])
    throw error
  }
}

const REWRITE_ADVICE = 'check the server log: the server needs space and write access in "dir" and in "appenddirname"'

/**
 * Lets the live server rewrite its append-only file, while that still has the old data. After a full sync, a server
 * that cannot do so may have no data after its next restart.
 *
 * @throws SOURCE_UNFIT if the rewrite fails. If the user may not start one, the result of the last one counts.
 */
async function requireAppendOnlyRewrite(job: RedisRestoreJob, live: RedisClient, address: string): Promise<void> {
  if ((await readInfo(live, 'persistence'))['aof_enabled'] !== '1') return
  const isRefused = await live.bgrewriteaof().then(
    () => false,
    (error: unknown) => /^ERR Can't execute an AOF/.test(messageOf(error)),
  )
  if (isRefused || !(await awaitAppendOnlyRewrite(job, live)))
    refuse(
      `Cannot restore in place, and nothing was changed: ${address} cannot rewrite its append-only file, so the restored data would not survive a restart`,
      `${REWRITE_ADVICE}. Then run BGREWRITEAOF, and start the restore again. To restore without that file: CONFIG SET appendonly no`,
    )
}

/** Waits for the rewrite that follows a full sync, and returns a warning if it fails. */
async function warnUnlessDurable(job: RedisRestoreJob, live: RedisClient, address: string): Promise<Warning[]> {
  if (await awaitAppendOnlyRewrite(job, live)) return []
  const problem = `${address} has the restored data only in memory, because it cannot rewrite its append-only file`
  return toWarnings('step-failed', `${problem}. DO NOT RESTART it until BGREWRITEAOF has succeeded; ${REWRITE_ADVICE}`)
}

/** Waits until no rewrite of the append-only file is pending. Returns false as soon as the server reports a failure. */
async function awaitAppendOnlyRewrite({ signal, onProgress }: RedisRestoreJob, live: RedisClient): Promise<boolean> {
  const readOutcome = async () => {
    onProgress({ phase: 'append-only file' })
    const info = await readInfo(live, 'persistence')
    if (info['aof_enabled'] !== '1') return 'ok'
    const isScheduled = info['aof_rewrite_scheduled'] !== '0'
    if (info['aof_rewrite_in_progress'] !== '0' || (isScheduled && info['rdb_bgsave_in_progress'] !== '0'))
      return undefined

    // The server schedules a failed rewrite again and again.
    if (info['aof_last_bgrewrite_status'] !== 'ok') return 'failed'
    return isScheduled ? undefined : 'ok'
  }
  const label = 'the rewrite of the append-only file'
  return (await until(readOutcome, { timeoutMs: TRANSFER_TIMEOUT_MS, everyMs: 100, label, signal })) === 'ok'
}

/**
 * Ends a failed restore in place: makes the live server a master again if it still replicates from the scratch server.
 * Also clears the replication password (`masterauth`) if the restore generated it.
 */
export async function rollBackServer(job: RedisRestoreJob): Promise<void> {
  const master = await readScratchMaster(job.dir).catch(() => undefined)
  await withLiveServer(job, async (client) => {
    const info = await readInfo(client, 'replication')
    if ((await hasRestorePassword(client)) || (master && isReplicaOf(info, master))) await stopReplication(client)
  })
}
