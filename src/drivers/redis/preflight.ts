/** Read-only checks that a Redis backup can succeed. */
import { access, constants } from 'node:fs/promises'
import { errors } from '../../core/errors.ts'
import { formatBytes } from '../../core/format.ts'
import { readAvailableMemory } from '../../util/process/memory.ts'
import type { PreflightResult, SourcePreflightCheck } from '../../driver-kit/job.ts'
import { adviceCheck, requiredCheck, warningCheck } from '../../driver-kit/checks.ts'
import {
  checkProgramVersion,
  compareVersions,
  describeRefusal,
  getWriteRefusal,
  GRAPH_MODULE,
  listModules,
  parseEngine,
  programEngine,
  readInfo,
  readSetting,
  type RedisClient,
  type RedisEngine,
  type RedisInfo,
  type RedisJob,
  withLiveServer,
} from './client.ts'

const MIN_SERVER_VERSION = '7.0'

export async function preflight(job: RedisJob): Promise<PreflightResult> {
  const { config, signal } = job
  job.onProgress({ phase: 'preflight' })
  const rdbReaders = {
    'redis-server program': (await programEngine(config.programs.server, signal)).version,
    ...(await checkProgramVersion(config.programs.checkRdb, signal)),
  }
  return withLiveServer(job, async (client, address) => {
    const info = await readInfo(client, 'server', 'memory', 'persistence', 'replication', 'cluster')
    const engine = parseEngine(info)
    requireVersions(address, engine, rdbReaders)
    const modules = await listModules(client)

    const checks = checkTopology(info)
    if (Object.keys(modules).length > 0) checks.push(checkModules(job, Object.keys(modules)))
    if (config.load) checks.push(await checkWorkerMemory(Number(info['used_memory'])))
    checks.push(checkLastSave(address, info, await getWriteRefusal(client)))
    if (config.fetch === 'folder') checks.push(await checkDataDir(config.dataDir))
    else if (await canTransferBlockWrites(client, engine)) checks.push(DISK_TRANSFER_ADVICE)
    if (config.acl) checks.push(await checkAclAccess(client))

    const moduleVersions = Object.fromEntries(
      Object.entries(modules).map(([name, version]) => [`module ${name}`, version]),
    )
    const versions = { [engine.name]: engine.version, ...rdbReaders, ...moduleVersions }
    return { versions, estimateBytes: Number(info['used_memory']), checks }
  })
}

function requireVersions(address: string, { name, version }: RedisEngine, programs: Record<string, string>): void {
  const title = name === 'valkey' ? 'Valkey' : 'Redis'
  if (compareVersions(version, MIN_SERVER_VERSION) < 0)
    throw errors.versionUnfit(
      `Cannot back up ${address}: it is ${title} ${version}, and the oldest supported version is ${MIN_SERVER_VERSION}`,
      { object: address, next: `upgrade the server to ${MIN_SERVER_VERSION} or later` },
    )
  for (const [program, local] of Object.entries(programs))
    if (compareVersions(local, version) < 0)
      throw errors.versionUnfit(
        `Cannot back up ${address}: it is version ${version}, and ${program} on this worker is older: ${local}`,
        {
          object: program,
          next: `install the ${title} ${version} executables, and set "programs" to their paths`,
        },
      )
}

function checkTopology(info: RedisInfo): SourcePreflightCheck[] {
  const isNode = info['cluster_enabled'] === '1'
  const data = isNode ? 'the server is a cluster node, and has only part of the data' : 'the server has all of the data'
  const cluster = requiredCheck(
    'cluster',
    !isNode,
    data,
    'use a server that is not in a cluster: clusters cannot be backed up',
  )
  if (info['role'] !== 'slave') return [cluster]
  const isLinked = info['master_link_status'] === 'up'
  const link = isLinked
    ? 'the server is a replica, and is connected to its master'
    : 'the server is a replica disconnected from its master'
  return [cluster, requiredCheck('replica', isLinked, link, 'back up the master, or repair the replication')]
}

function checkModules({ config }: RedisJob, names: string[]): SourcePreflightCheck {
  const ok = config.modules.length > 0
  const detail = ok ? names.join(', ') : `a temporary server needs ${names.join(', ')} to load this data`
  const graphs = names.includes(GRAPH_MODULE) ? ', which is needed to restore FalkorDB' : ''
  const next = `set "modules" to the paths of these modules on the worker${graphs}`
  return { name: 'modules', ok, required: config.load, detail, next }
}

async function checkWorkerMemory(needed: number): Promise<SourcePreflightCheck> {
  const free = await readAvailableMemory()
  const detail = `testing the backup needs about ${formatBytes(needed)} of memory, and the worker has ${formatBytes(free)}`
  const next = 'use a worker with more memory, or set load: false, which defers the load test to verification'
  return requiredCheck('memory', free > needed, detail, next)
}

function checkLastSave(address: string, info: RedisInfo, refusal: string | undefined): SourcePreflightCheck {
  const next = 'check the server log; the disk may be full, or there may be too little memory to fork'
  if (refusal !== undefined) return warningCheck('last save', false, describeRefusal(address, refusal), next)
  const ok = info['rdb_last_bgsave_status'] === 'ok'
  return warningCheck('last save', ok, ok ? 'succeeded' : 'the last save of the server failed', next)
}

/**
 * Returns true if a backup could make Redis refuse writes. A backup fetches the data like a replica does. Without
 * diskless replication, the server first saves an RDB file, and with `stop-writes-on-bgsave-error` a failed save blocks
 * writes.
 */
async function canTransferBlockWrites(client: RedisClient, engine: RedisEngine): Promise<boolean> {
  // Valkey 9.1 always sends the data to `valkey-cli` without using its disk, regardless of `repl-diskless-sync`.
  if (engine.name === 'valkey' && compareVersions(engine.version, '9.1') >= 0) return false
  if ((await readSetting(client, 'repl-diskless-sync')) !== 'no' || !(await readSetting(client, 'save'))) return false
  return (await readSetting(client, 'stop-writes-on-bgsave-error')) === 'yes'
}

const DISK_TRANSFER_ADVICE = adviceCheck(
  'diskless transfer',
  false,
  'repl-diskless-sync is no, so each backup makes the server save to its disk. If that save fails, the server refuses all writes',
  'on the server: CONFIG SET repl-diskless-sync yes, then CONFIG REWRITE',
)

const succeeds = async (operation: Promise<unknown>): Promise<boolean> =>
  (await Promise.allSettled([operation]))[0].status === 'fulfilled'

async function checkDataDir(dataDir = ''): Promise<SourcePreflightCheck> {
  const ok = await succeeds(access(dataDir, constants.R_OK | constants.X_OK))
  const next = "correct dataDir, and let the worker's user read it"
  return requiredCheck('data folder', ok, ok ? dataDir : `the worker cannot read ${dataDir}`, next)
}

async function checkAclAccess(client: RedisClient): Promise<SourcePreflightCheck> {
  const ok = await succeeds(client.call('ACL', 'LIST'))
  const next = 'allow it: ACL SETUSER <user> +acl|list; or set acl to false and back up the users separately'
  return requiredCheck('users', ok, ok ? 'readable' : 'the user of the source may not read the ACL users', next)
}
