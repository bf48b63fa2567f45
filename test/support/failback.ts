/**
 * Helpers for failover and failback tests: set up two sites, make the standby lag, and kill a worker during a rewind.
 */
import { spawn } from 'node:child_process'
import { createWriteStream } from 'node:fs'
import { appendFile, chmod, mkdir, readdir, readFile, rm, stat, symlink, writeFile } from 'node:fs/promises'
import { join } from 'node:path'
import { pipeline } from 'node:stream/promises'
import { fileURLToPath } from 'node:url'
import { createPair, type Pair, type PairSite } from '../../scripts/toolbox/pair.ts'
import { POSTGRES_BIN, formatPostgresSettings } from '../../scripts/toolbox/postgres.ts'
import type { RowSink } from '../../src/failover/lost-writes/rows.ts'
import { startChain } from '../../src/util/process/pipeline.ts'
import { fenceSite } from '../../src/failover/fence/fence-site.ts'
import { promoteStandby } from '../../src/failover/promote/promote.ts'
import { readPidFile } from '../../src/failover/fence/stop-server.ts'
import type { RewindRequest } from '../../src/failover/rebuild/rewind.ts'
import type { Site } from '../../src/failover/site.ts'
import { until } from '../../src/util/concurrency/wait.ts'
import { dropTemplate0, QUIET, siteOf } from './sites.ts'

export interface Side {
  place: PairSite
  site: Site
}

export const sideOf = (pair: Pair, place: PairSite): Side => ({ place, site: siteOf(pair, place) })

/** Creates two sites with an empty table. The supervisor does not restart a crashed server during the test. */
export async function openSides(): Promise<{ pair: Pair; east: Side; west: Side }> {
  const pair = await createPair({ dbname: 'shop', restartSeconds: 3600, settings: QUIET })
  await dropTemplate0(pair.primary)
  const east = sideOf(pair, pair.primary)
  await east.place.query('create table t (id int primary key)')
  return { pair, east, west: sideOf(pair, pair.standby) }
}

/**
 * Moves each site's addresses outside its data directory, as on Debian. A rebuilt data directory has only the primary's
 * settings.
 */
export async function ownSettings({ primary, standby }: Pair): Promise<void> {
  await appendFile(join(primary.config.dataDir, 'postgresql.conf'), "include_if_exists = '../site.conf'\n")
  for (const { dir, name, config } of [primary, standby]) {
    const own = { listen_addresses: config.address, unix_socket_directories: join(dir, 'socket'), cluster_name: name }
    await writeFile(join(dir, 'site.conf'), formatPostgresSettings(own))
  }
}

/** Stops the standby from receiving WAL. It still replays the WAL that it has received. */
export async function holdBack({ place }: Side): Promise<void> {
  await place.query("alter system set primary_conninfo = 'host=127.0.0.9 port=1'")
  await place.query('select pg_reload_conf()')
  await until(async () => (await place.query('select 1 from pg_stat_wal_receiver')).length === 0, {
    timeoutMs: 30_000,
    label: 'the receiver to end',
  })
}

/** Waits until the standby has replayed all WAL that the primary has flushed. */
export async function catchUp(primary: Side, standby: Side): Promise<void> {
  const end = (await primary.place.query('select pg_current_wal_flush_lsn()::text as lsn'))[0]?.['lsn']
  const there = async () =>
    (await standby.place.query(`select pg_last_wal_replay_lsn() >= '${String(end)}' as there`))[0]?.['there'] === true
  await until(there, { timeoutMs: 60_000, label: 'the standby to replay' })
}

export async function crash({ site }: Side): Promise<void> {
  process.kill((await readPidFile(site))?.pid as number, 'SIGKILL')
}

/** Fences `from` and promotes `to`, even if `from` has unreplicated WAL. */
export async function failOver(from: Side, to: Side, epoch: number): Promise<void> {
  await fenceSite(from.site, { epoch, mode: 'unplanned', timeoutMs: 60_000 })
  await promoteStandby(to.site, { epoch, recordNoReturn: async () => {} })
}

/** Creates a directory of the real PostgreSQL programs in which `program` is replaced by a script. */
export async function binDirWith(folder: string, program: string, script: string): Promise<string> {
  await rm(folder, { recursive: true, force: true })
  await mkdir(folder, { recursive: true })
  for (const name of await readdir(POSTGRES_BIN))
    if (name !== program) await symlink(join(POSTGRES_BIN, name), join(folder, name))
  await script_(join(folder, program), script)
  await chmod(folder, 0o755)
  return folder
}

/** Writes a script that runs `first`, writes its pid to the file `reached`, and sleeps until it is killed. */
export async function hangingScript(path: string, first = ''): Promise<{ path: string; reached: string }> {
  const reached = `${path}.reached`
  await rm(reached, { force: true })
  await writeFile(reached, '')
  await chmod(reached, 0o666)
  await script_(path, `${first}\necho $$ > ${reached}\nexec sleep 600`)
  return { path, reached }
}

async function script_(path: string, text: string): Promise<void> {
  await writeFile(path, `#!/bin/sh\n${text}\n`)
  await chmod(path, 0o755)
}

const CHILD = fileURLToPath(new URL('./rewind-child.ts', import.meta.url))

/**
 * Runs a rewind in a child process and kills it with SIGKILL when it reaches the hanging script. Returns the script's
 * pid.
 */
export async function killedAt(request: RewindRequest, reached: string, path = process.env['PATH']): Promise<number> {
  const env = { ...process.env, PATH: path, HOLDFAST_REWIND: JSON.stringify(request) }
  const child = spawn(process.execPath, [CHILD], { env, stdio: ['ignore', 'ignore', 'pipe'] })
  let said = ''
  child.stderr.on('data', (chunk: Buffer) => {
    said += chunk.toString()
  })
  const ended = new Promise<void>((resolve) => child.once('exit', () => resolve()))
  try {
    return await until(
      async () => {
        if (child.exitCode !== null) throw new Error(`the worker ended by itself with ${child.exitCode}: ${said}`)
        return Number(await readFile(reached, 'utf8')) || false
      },
      { timeoutMs: 60_000, label: `the worker to reach ${reached}` },
    )
  } finally {
    child.kill('SIGKILL')
    await ended
  }
}

/** Parses CSV text into rows, including the header row. */
export function parseCsv(text: string): string[][] {
  const rows: string[][] = [[]]
  for (const [, quoted, plain, end] of text.matchAll(/(?:"((?:[^"]|"")*)"|([^",\n]*))(,|\n)/g)) {
    rows.at(-1)?.push(quoted?.replaceAll('""', '"') ?? plain ?? '')
    if (end === '\n') rows.push([])
  }
  return rows.slice(0, -1)
}

/** Returns a sink that writes the exported rows as plain files to a directory. */
export function folderSink(folder: string): RowSink {
  return {
    async store({ part, stages }) {
      await mkdir(folder, { recursive: true, mode: 0o700 })
      const key = join(folder, part)
      const chain = startChain(stages)
      await pipeline(chain.stdout, createWriteStream(key))
      await chain.done
      return { key, storedBytes: (await stat(key)).size }
    },
  }
}
