/** Whether a live server can take the whole of a point by reading it from a scratch server of this worker. */
import { mkdir, statfs } from 'node:fs/promises'
import { tmpdir } from 'node:os'
import { HoldfastError } from '../../core/errors.ts'
import type { Manifest } from '../../core/records.ts'
import { type RedisClient, readInfo, readKeyspace, formatAddress, refusalError, readSetting, getWriteRefusal } from './connect.ts'
import { RESTORE_PASSWORD_PREFIX } from './live-link.ts'
import { getDatabaseCount } from './restore.ts'
import { requireNoFailover } from './sentinel.ts'
import { compareVersions, type RedisEngine, parseEngine, GRAPH_MODULE, listModules, programEngine, getReleaseSeries } from './versions.ts'
import type { RedisContext } from './work.ts'

/** Checks that the live server can replicate the recovery point from a scratch server on this worker. */
export async function requireCanReplicate({ config, server }: RedisContext, client: RedisClient, manifest: Manifest): Promise<void> {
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
    throw new HoldfastError(
      'SPACE_SHORT',
      `Cannot restore in place: the data needs ${used} bytes of memory, and maxmemory of the server is ${most}`,
      {
        object: 'maxmemory',
        next: 'raise maxmemory of the server',
      },
    )
  const folder = config.scratchDir ?? tmpdir()
  await mkdir(folder, { recursive: true })
  const { bavail, bsize } = await statfs(folder)
  // Two RDB files are needed: the recovery point's, and the live server's for the comparison.
  if (bavail * bsize < 2 * manifest.sizeBytes)
    throw new HoldfastError(
      'SPACE_SHORT',
      `Cannot restore: ${folder} on the worker has ${bavail * bsize} bytes free, and the restore needs ${2 * manifest.sizeBytes}`,
      {
        object: folder,
      },
    )
}

export async function requireEmpty(client: RedisClient): Promise<void> {
  const has = Object.entries(await readKeyspace(client)).map(([db, { keys }]) => `${keys} keys in db ${db}`)
  if (has.length > 0)
    throw new HoldfastError('SOURCE_UNFIT', `Cannot restore with --mode empty: the live server has ${has.join(', ')}`, {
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
    throw new HoldfastError(
      'VERSION_UNFIT',
      `Cannot restore in place: the live server is ${live.name} ${live.version}, ${program} is ${own.name} ${own.version}, and the recovery point is from ${was}`,
      {
        object: program,
        next: `set programs.server to a ${live.name}-server ${getReleaseSeries(live.version)}, like the live server; a server that is older than the recovery point cannot read it`,
      },
    )
  const graphs = manifest.versions[`module ${GRAPH_MODULE}`]
  const has = graphs && (await listModules(client))[GRAPH_MODULE]
  if (graphs && (has === undefined || Number(has) < Number(graphs)))
    throw new HoldfastError(
      'VERSION_UNFIT',
      `Cannot restore the graphs: they need the module in version ${graphs}, and the live server has ${has ?? 'none'}`,
      {
        object: GRAPH_MODULE,
        next: 'load that version of the module, or a later one, into the live server',
      },
    )
}

function unsuitableServerError(message: string, next: string): HoldfastError {
  return new HoldfastError('SOURCE_UNFIT', message, { next })
}
