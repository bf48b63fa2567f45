/** Read-only checks that a Redis backup can succeed. */
import { access, constants } from 'node:fs/promises'
import { freemem } from 'node:os'
import { errors } from '../../core/errors.ts'
import type { PreflightResult } from '../job.ts'
import type { DriverContext } from '../../core/progress.ts'
import {
  checkProgramVersion,
  compareVersions,
  describeRefusal,
  formatAddress,
  getWriteRefusal,
  GRAPH_MODULE,
  listModules,
  parseEngine,
  programVersion,
  readInfo,
  readSetting,
  type RedisClient,
  type RedisContext,
  type RedisEngine,
  withServer,
} from './client.ts'

type PreflightCheck = PreflightResult['checks'][number]
type Info = Record<string, string>

const MIN_SERVER_VERSION = '7.0'

export async function preflight({ config, server }: RedisContext, context: DriverContext): Promise<PreflightResult> {
  context.onProgress({ phase: 'preflight' })
  const endpoint = await server()
  const programs = {
    'redis-server program': await programVersion(config.programs.server, context.signal),
    ...(await checkProgramVersion(config.programs.checkRdb, context.signal)),
    'redis-cli': await programVersion(config.programs.cli, context.signal),
  }
  return withServer(endpoint, async (client) => {
    const info = await readInfo(client, 'server', 'memory', 'persistence', 'replication', 'cluster')
    const engine = parseEngine(info)
    requireVersions(formatAddress(endpoint), engine, programs)
    const modules = await listModules(client)
    const checks = [
      checkNotClustered(info),
      checkReplicaLink(info),
      checkModules(config, modules),
      checkWorkerMemory(config, info),
      checkLastSave(formatAddress(endpoint), info, await getWriteRefusal(client)),
      await checkDisklessTransfer(config, client, engine),
      await checkDataDir(config),
      await checkAclAccess(config, client),
    ]
    return {
      versions: {
        [engine.name]: engine.version,
        ...programs,
        ...Object.fromEntries(Object.entries(modules).map(([name, of]) => [`module ${name}`, of])),
      },
      estimateBytes: Number(info['used_memory']),
      checks: checks.filter((check): check is PreflightCheck => check !== undefined),
    }
  })
}

function requireVersions(place: string, { name, version }: RedisEngine, { 'redis-cli': _, ...programs }: Record<string, string>): void {
  const title = name === 'valkey' ? 'Valkey' : 'Redis'
  if (compareVersions(version, MIN_SERVER_VERSION) < 0)
    throw errors.versionUnfit(
      `Cannot back up ${place}: it is ${title} ${version}, and the oldest supported version is ${MIN_SERVER_VERSION}`,
      { object: place, next: `upgrade the server to ${MIN_SERVER_VERSION} or later` },
    )
  for (const [program, of] of Object.entries(programs))
    if (compareVersions(of, version) < 0)
      throw errors.versionUnfit(`Cannot back up ${place}: it is version ${version}, and ${program} on this worker is older: ${of}`, {
        object: program,
        next: `install the programs of ${title} ${version} and set programs of the source to their paths`,
      })
}

const checkNotClustered = (info: Info): PreflightCheck => ({
  name: 'cluster',
  ok: info['cluster_enabled'] !== '1',
  required: true,
  detail:
    info['cluster_enabled'] === '1'
      ? 'the server is a node of a cluster, and has only a part of the data'
      : 'the server has all of the data',
  next: 'use a server that is not in a cluster: clusters cannot be backed up',
})

function checkReplicaLink(info: Info): PreflightCheck | undefined {
  if (info['role'] !== 'slave') return undefined
  const ok = info['master_link_status'] === 'up'
  return {
    name: 'replica',
    ok,
    required: true,
    detail: ok ? 'the server is a replica, and is connected to its master' : 'the server is a replica that has lost its master',
    next: 'back up the master, or repair the replication',
  }
}

function checkModules({ modules: paths, load }: RedisContext['config'], modules: Record<string, string>): PreflightCheck | undefined {
  const names = Object.keys(modules)
  if (names.length === 0) return undefined
  const graphs = GRAPH_MODULE in modules ? ', which is needed to restore FalkorDB' : ''
  return {
    name: 'modules',
    ok: paths.length > 0,
    required: load,
    detail: paths.length > 0 ? names.join(', ') : `a temporary server needs ${names.join(', ')} to load this data`,
    next: `set modules of the source to the paths of these modules on the worker${graphs}`,
  }
}

function checkWorkerMemory({ load }: RedisContext['config'], info: Info): PreflightCheck | undefined {
  if (!load) return undefined
  const need = Number(info['used_memory'])
  const free = freemem()
  return {
    name: 'memory',
    ok: free > need,
    required: true,
    detail: `testing the backup needs about ${need} bytes of memory, and the worker has ${free}`,
    next: 'use a worker with more memory, or set load: false, which tests only when you verify',
  }
}

const checkLastSave = (place: string, info: Info, refusal: string | undefined): PreflightCheck => ({
  name: 'last save',
  ok: info['rdb_last_bgsave_status'] === 'ok' && refusal === undefined,
  required: false,
  detail:
    refusal !== undefined
      ? describeRefusal(place, refusal)
      : info['rdb_last_bgsave_status'] === 'ok'
        ? 'ended well'
        : 'the last save of the server failed',
  next: 'read the log of the server; its disk may be full, or it has too little memory to fork',
})

/** Reports a replication transfer that would go through the server's disk, where a failure makes the server refuse writes. */
async function checkDisklessTransfer(
  { fetch }: RedisContext['config'],
  client: RedisClient,
  engine: RedisEngine,
): Promise<PreflightCheck | undefined> {
  // Valkey 9.1 always sends the data to `valkey-cli` without using its disk, regardless of `repl-diskless-sync`.
  if (engine.name === 'valkey' && compareVersions(engine.version, '9.1') >= 0) return undefined
  if (fetch !== 'replication' || (await readSetting(client, 'repl-diskless-sync')) !== 'no') return undefined
  if (!(await readSetting(client, 'save')) || (await readSetting(client, 'stop-writes-on-bgsave-error')) !== 'yes') return undefined
  return {
    name: 'diskless transfer',
    ok: false,
    required: false,
    report: 'note',
    detail: 'repl-diskless-sync is no, so each backup makes the server save to its disk. If that save fails, the server refuses all writes',
    next: 'on the server: CONFIG SET repl-diskless-sync yes, then CONFIG REWRITE',
  }
}

async function checkDataDir({ fetch, dataDir = '' }: RedisContext['config']): Promise<PreflightCheck | undefined> {
  if (fetch !== 'folder') return undefined
  const ok = await access(dataDir, constants.R_OK | constants.X_OK).then(
    () => true,
    () => false,
  )
  return {
    name: 'data folder',
    ok,
    required: true,
    detail: ok ? dataDir : `the worker cannot read ${dataDir}`,
    next: "correct dataDir, and let the worker's user read it",
  }
}

async function checkAclAccess({ acl }: RedisContext['config'], client: RedisClient): Promise<PreflightCheck | undefined> {
  if (!acl) return undefined
  const ok = await client.call('ACL', 'LIST').then(
    () => true,
    () => false,
  )
  return {
    name: 'users',
    ok,
    required: true,
    detail: ok ? 'may be read' : 'the user of the source may not read the ACL users',
    next: 'allow it: ACL SETUSER <user> +acl|list; or set acl to false and keep the users elsewhere',
  }
}
