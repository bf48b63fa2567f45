/** Read-only checks that a Redis backup can succeed. */
import { access, constants } from 'node:fs/promises'
import { freemem } from 'node:os'
import { HoldfastError } from '../../core/errors.ts'
import type { DriverContext, Preflight } from '../driver.ts'
import { type Client, describeRefusal, infoOf, placeOf, settingOf, withServer, writeRefusal } from './connect.ts'
import { checkProgramVersion, compareVersions, type Engine, engineIn, GRAPH_MODULE, modulesOf, programVersion } from './versions.ts'
import type { Work } from './work.ts'

type Finding = Preflight['findings'][number]
type Info = Record<string, string>

const OLDEST = '7.0'

export async function preflight({ config, server }: Work, context: DriverContext): Promise<Preflight> {
  context.onProgress({ phase: 'preflight' })
  const at = await server()
  const programs = {
    'redis-server program': await programVersion(config.programs.server, context.signal),
    ...(await checkProgramVersion(config.programs.checkRdb, context.signal)),
    'redis-cli': await programVersion(config.programs.cli, context.signal),
  }
  return withServer(at, async (client) => {
    const info = await infoOf(client, 'server', 'memory', 'persistence', 'replication', 'cluster')
    const engine = engineIn(info)
    requireVersions(placeOf(at), engine, programs)
    const modules = await modulesOf(client)
    const findings = [
      clusterFinding(info),
      replicaFinding(info),
      modulesFinding(config, modules),
      memoryFinding(config, info),
      savesFinding(placeOf(at), info, await writeRefusal(client)),
      await transferFinding(config, client, engine),
      await folderFinding(config),
      await usersFinding(config, client),
    ]
    return {
      versions: {
        [engine.name]: engine.version,
        ...programs,
        ...Object.fromEntries(Object.entries(modules).map(([name, of]) => [`module ${name}`, of])),
      },
      estimateBytes: Number(info['used_memory']),
      findings: findings.filter((finding): finding is Finding => finding !== undefined),
    }
  })
}

function requireVersions(place: string, { name, version }: Engine, { 'redis-cli': _, ...programs }: Record<string, string>): void {
  const title = name === 'valkey' ? 'Valkey' : 'Redis'
  if (compareVersions(version, OLDEST) < 0)
    throw new HoldfastError(
      'VERSION_UNFIT',
      `Cannot back up ${place}: it is ${title} ${version}, and the oldest supported version is ${OLDEST}`,
      {
        object: place,
        next: `upgrade the server to ${OLDEST} or later`,
      },
    )
  for (const [program, of] of Object.entries(programs))
    if (compareVersions(of, version) < 0)
      throw new HoldfastError(
        'VERSION_UNFIT',
        `Cannot back up ${place}: it is version ${version}, and ${program} on this worker is older: ${of}`,
        {
          object: program,
          next: `install the programs of ${title} ${version} and set programs of the source to their paths`,
        },
      )
}

const clusterFinding = (info: Info): Finding => ({
  name: 'cluster',
  ok: info['cluster_enabled'] !== '1',
  required: true,
  detail:
    info['cluster_enabled'] === '1'
      ? 'the server is a node of a cluster, and has only a part of the data'
      : 'the server has all of the data',
  next: 'use a server that is not in a cluster: clusters cannot be backed up',
})

function replicaFinding(info: Info): Finding | undefined {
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

function modulesFinding({ modules: paths, load }: Work['config'], modules: Record<string, string>): Finding | undefined {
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

function memoryFinding({ load }: Work['config'], info: Info): Finding | undefined {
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

const savesFinding = (place: string, info: Info, refusal: string | undefined): Finding => ({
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
async function transferFinding({ fetch }: Work['config'], client: Client, engine: Engine): Promise<Finding | undefined> {
  // Valkey 9.1 always sends the data to `valkey-cli` without using its disk, regardless of `repl-diskless-sync`.
  if (engine.name === 'valkey' && compareVersions(engine.version, '9.1') >= 0) return undefined
  if (fetch !== 'replication' || (await settingOf(client, 'repl-diskless-sync')) !== 'no') return undefined
  if (!(await settingOf(client, 'save')) || (await settingOf(client, 'stop-writes-on-bgsave-error')) !== 'yes') return undefined
  return {
    name: 'diskless transfer',
    ok: false,
    required: false,
    report: 'note',
    detail: 'repl-diskless-sync is no, so each backup makes the server save to its disk. If that save fails, the server refuses all writes',
    next: 'on the server: CONFIG SET repl-diskless-sync yes, then CONFIG REWRITE',
  }
}

async function folderFinding({ fetch, dataDir = '' }: Work['config']): Promise<Finding | undefined> {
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

async function usersFinding({ acl }: Work['config'], client: Client): Promise<Finding | undefined> {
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
