/**
 * A failover group with physical and logical sources and a real worker per role. Tests stop workers to simulate
 * outages.
 */
import { chmod, mkdir } from 'node:fs/promises'
import { join } from 'node:path'
import type { Client } from '@temporalio/client'
import { DefaultLogger, Runtime } from '@temporalio/worker'
import { createCleanup } from '../../scripts/quickstart/stack.ts'
import { createPair, type Pair, type PairSite } from '../../scripts/toolbox/pair.ts'
import { createStanza, writePgbackrestConfig } from '../../scripts/toolbox/pgbackrest.ts'
import { findProgram } from '../../scripts/toolbox/find.ts'
import { OS_USER, createAccessibleTempDir } from '../../scripts/toolbox/postgres.ts'
import { startTemporal } from '../../scripts/toolbox/temporal.ts'
import { loadConfig } from '../../src/config/load.ts'
import type { Config } from '../../src/config/schema.ts'
import { connectClient } from '../../src/util/network/temporal-connection.ts'
import { registerSearchAttributes } from '../../src/temporal/search-attributes.ts'
import { openServices } from '../../workers/services.ts'
import { parseRoles, type RunningWorker, startWorker } from '../../workers/worker.ts'
import { dropTemplate0, QUIET } from './sites.ts'
import { writeInstallation } from '../../scripts/installation.ts'

Runtime.install({ logger: new DefaultLogger('ERROR'), telemetryOptions: { logging: { filter: 'ERROR', forward: {} } } })

export interface PairSource {
  pair: Pair
  config: Config
  services: ReturnType<typeof openServices>
  /** The data worker's scratch directory. Each host has its own subdirectory. */
  scratchDir: string
  /** The pgBackRest configuration of the initial primary. */
  configFile: string
  client: Client
  /** Backups of the sources slow1 to slow5, on the primary's host, block until this file exists. */
  slowUntil: string
  /** Runs a workflow and returns its result. */
  run<T = unknown>(type: string, input: object): Promise<T>
  /** Runs `act` while workers serve exactly these roles. The workers keep running for the next call. */
  served<T>(roles: string, act: () => Promise<T>): Promise<T>
  destroy(): Promise<void>
}

export const ALL_ROLES = 'control,data,host:east,host:west'
const STANZA = 'shop'

export async function createPairSource(): Promise<PairSource> {
  const cleanup = createCleanup()
  try {
    // A short name, because socket paths are limited to 107 bytes.
    const dir = await createAccessibleTempDir('hfp-')
    const backrest = (site: string) => join(dir, site, 'backrest', 'pgbackrest.conf')
    const program = `${findProgram('pgbackrest')} --config=$PWD/../backrest/pgbackrest.conf --stanza=${STANZA}`
    const archive = {
      archive_mode: 'on',
      archive_command: `${program} archive-push %p`,
      restore_command: `${program} archive-get %f "%p"`,
    }
    const pair = await createPair({ dir, dbname: 'shop', settings: { ...archive, ...QUIET } })
    cleanup.add(() => pair.destroy())
    await dropTemplate0(pair.primary)
    const repo = { type: 'posix', path: join(dir, 'repo') } as const
    for (const site of [pair.primary, pair.standby])
      await writePgbackrestConfig({
        dir: join(site.dir, 'backrest'),
        stanza: STANZA,
        pg: { path: site.config.dataDir, port: pair.port, socketDir: join(site.dir, 'socket') },
        repo,
      })
    await createStanza(backrest('east'), STANZA)
    await pair.primary.query(
      'create table kept (id bigserial primary key, note text); insert into kept (note) select md5(n::text) from generate_series(1, 500) n',
    )
    const temporal = await startTemporal()
    cleanup.add(() => temporal.stop())
    const scratchDir = join(dir, 's')
    for (const folder of [scratchDir, join(scratchDir, 'east'), join(scratchDir, 'west')]) {
      await mkdir(folder)
      await chmod(folder, 0o755)
    }
    const slowUntil = join(dir, 'go-on')
    const configFile = await writeConfig({ dir, pair, scratchDir, address: temporal.address, backrest, slowUntil })
    const config = await loadConfig(configFile)
    const client = await connectClient(config.temporal)
    cleanup.add(() => client.connection.close())
    await registerSearchAttributes(client)
    const services = openServices(config)
    cleanup.add(() => services.close())
    const workers = new Map<string, RunningWorker>()
    const stopWorkers = async (roles: string[]) => {
      await Promise.all(roles.map((role) => workers.get(role)?.stop()))
      for (const role of roles) workers.delete(role)
    }
    cleanup.add(() => stopWorkers([...workers.keys()]))
    return {
      pair,
      config,
      services,
      scratchDir,
      configFile: backrest('east'),
      client,
      slowUntil,
      run: (type, input) => runWorkflow(client, type, input),
      async served(roles, act) {
        const wanted = roles.split(',')
        await stopWorkers([...workers.keys()].filter((role) => !wanted.includes(role)))
        for (const role of wanted)
          if (!workers.has(role)) workers.set(role, await startWorker(onOwnDisk(config, role), parseRoles(role)))
        return act()
      },
      destroy: cleanup.end,
    }
  } catch (error) {
    await cleanup.end()
    throw error
  }
}

/** Gives each host its own scratch directory, to simulate separate disks. */
function onOwnDisk(config: Config, role: string): Config {
  const host = role.split(':')[1]
  if (host === undefined) return config
  const own = Object.entries(config.sources).map(([name, source]) => [
    name,
    { ...source, scratchDir: join(source.scratchDir ?? '', host) },
  ])
  return { ...config, sources: Object.fromEntries(own) }
}

let runs = 0
async function runWorkflow<T>(client: Client, type: string, input: object): Promise<T> {
  const handle = await client.workflow.start(type, {
    taskQueue: 'holdfast',
    workflowId: `${type}-${++runs}`,
    args: [input],
  })
  return (await handle.result()) as T
}

interface ConfigParts {
  dir: string
  pair: Pair
  scratchDir: string
  address: string
  backrest(site: string): string
  slowUntil: string
}

async function writeConfig({ dir, pair, scratchDir, address, backrest, slowUntil }: ConfigParts): Promise<string> {
  const common = {
    group: 'shop',
    repository: 'hot',
    scratchDir,
    connection: pair.primary.connection(),
    ...(OS_USER && { osUser: OS_USER }),
  }
  const site = ({ name, config }: PairSite) => ({ ...config, pgbackrestConfig: backrest(name) })
  const slow = {
    driver: 'command',
    host: 'east',
    repository: 'hot',
    scratchDir,
    commands: {
      backup: ['sh', '-c', `until [ -e ${slowUntil} ]; do sleep 0.5; done; echo rows`],
      restore: ['sh', '-c', 'cat > $HOLDFAST_DIR/rows'],
      verify: ['true'],
    },
  }
  return writeInstallation(dir, {
    temporal: { address },
    sources: {
      shop: {
        driver: 'postgres-physical',
        ...common,
        host: 'east',
        stanza: STANZA,
        pgbackrestConfig: backrest('east'),
      },
      dumps: { driver: 'postgres-logical', ...common },
      ...Object.fromEntries([1, 2, 3, 4, 5].map((n) => [`slow${n}`, slow])),
    },
    failoverGroups: {
      shop: {
        database: pair.database,
        source: 'shop',
        primary: 'east',
        sites: { east: site(pair.primary), west: site(pair.standby) },
        fence: [{ type: 'stop-instance' }],
      },
    },
  })
}
