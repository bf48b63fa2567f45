/**
 * An installation for `npm run mischief`: `holdfast up`, a PostgreSQL database with streamed WAL and a warm standby, a
 * folder, a repository on a small disk, and a replica in S3.
 */
import { chmod, mkdir, mkdtemp, readFile, rm, writeFile } from 'node:fs/promises'
import { tmpdir } from 'node:os'
import { join } from 'node:path'
import { parse, stringify } from 'yaml'
import { freePort } from '../../../scripts/toolbox/ports.ts'
import { createCluster } from '../../../scripts/toolbox/postgres.ts'
import { until } from '../../../src/util/concurrency/wait.ts'
import type { Overview } from '../../../src/monitoring/status/health.ts'
import { holdfast } from '../cli.ts'
import { mountSmallDisk } from '../disks.ts'
import { getPostponedCalendar } from '../postpone-schedules.ts'
import { startServer } from '../up.ts'
import { startS3 } from '../../../scripts/toolbox/s3.ts'
import { startFlakyProxy } from '../flaky-proxy.ts'
import { ensureToolbox } from '../../../scripts/toolbox/ensure.ts'
import { OPTIONAL } from '../../../scripts/toolbox/programs.ts'

export const SOURCES = ['shop', 'site'] as const
/** The source that streams the WAL of the database's server. */
export const CLUSTER = 'cluster'
export type SourceName = (typeof SOURCES)[number]
export type Installation = Awaited<ReturnType<typeof createInstallation>>

/** The result of a command with `--json`. */
export interface CommandResult<T = Record<string, unknown>> {
  /** True for the exit codes 0 and 3, which both claim that the work was done. */
  isDone: boolean
  value: T
  error?: { code: string; object: string; message: string }
  /** All output. */
  text: string
}

/** `items` is large enough for deltas to skip its unchanged pages. */
const SCHEMA = `
  create table items (id int primary key, price int, note text) with (fillfactor = 50);
  insert into items select id, id * 10, md5(id::text) from generate_series(1, 40000) id;
  create table tags (id int primary key, name text);
  insert into tags select id, 'tag ' || id from generate_series(1, 50) id`

const WAL_SETTINGS = { max_slot_wal_keep_size: '1GB', wal_keep_size: '0', min_wal_size: '4MB', max_wal_size: '32MB' }

/** Starts an S3 server behind a proxy that can inject faults. Its objects are the files in `folder`. */
async function startFailingBucket(cleanups: (() => unknown)[]) {
  await ensureToolbox({ only: OPTIONAL.filter(({ name }) => name === 'versitygw') })
  const server = await startS3({ program: 'versitygw', tls: false })
  cleanups.push(() => server.stop())
  await server.createBucket('backups')
  const proxy = await startFlakyProxy(server.endpoint)
  cleanups.push(proxy.stop)
  const { accessKeyId, secretAccessKey } = server
  const settings = {
    type: 's3',
    bucket: 'backups',
    region: 'us-east-1',
    endpoint: proxy.endpoint,
    accessKeyId,
    secretAccessKey,
  }
  return { proxy, settings, folder: join(server.dir, 'data', 'backups') }
}

/**
 * Creates the installation, without starting Holdfast. Needs root, for the disks that can be filled.
 *
 * @param onCommand - Receives every command with its result.
 * @param cleanups - Receives the functions that undo the setup, to be called in reverse order.
 */
export async function createInstallation(
  onCommand: (args: string[], result: CommandResult) => void,
  cleanups: (() => unknown)[],
) {
  const dir = await mkdtemp(join(tmpdir(), 'holdfast-mischief-'))
  cleanups.push(() => rm(dir, { recursive: true, force: true }))
  await chmod(dir, 0o755)
  const [file, root] = [join(dir, 'holdfast.yaml'), join(dir, 'site')]
  const bucket = await startFailingBucket(cleanups)
  const folders = { hot: join(dir, 'hot'), dr: bucket.folder, scratch: join(dir, 'scratch') }
  const disks = { hot: mountSmallDisk(folders.hot, '300m'), scratch: mountSmallDisk(folders.scratch, '500m') }
  cleanups.push(disks.hot.unmount, disks.scratch.unmount)
  const cluster = await createCluster({ dbname: 'shop', initdb: ['--wal-segsize=1'], settings: WAL_SETTINGS })
  cleanups.push(() => cluster.destroy())
  const standby = await createCluster()
  cleanups.push(() => standby.destroy())
  await cluster.query(SCHEMA, 'shop')
  await mkdir(root)

  async function command<T = Record<string, unknown>>(...args: string[]): Promise<CommandResult<T>> {
    const { code, stdout, stderr } = await holdfast(['--json', '--config', file, ...args])
    const { error } = JSON.parse(stderr.slice(Math.max(0, stderr.search(/^\{/m))) || '{}')
    const result = { isDone: code === 0 || code === 3, value: JSON.parse(stdout || '{}'), error, text: stdout + stderr }
    onCommand(args, result)
    return result
  }
  // biome-ignore lint/suspicious/noExplicitAny: the text of the file is edited, not the parsed configuration
  const editConfig = async (edit: (config: any) => void) => {
    const config = parse(await readFile(file, 'utf8'))
    edit(config)
    await writeFile(file, stringify(config))
  }

  await command('init', '--no-connection')
  const schedule = { calendar: getPostponedCalendar() }
  const common = {
    repository: 'hot',
    replicas: [{ to: 'dr', schedule }],
    scratchDir: folders.scratch,
    retention: { keepLast: 3 },
  }
  const settings = { ...common, autoVerify: false, freshness: '1d' }
  const address = `127.0.0.1:${await freePort()}`
  await editConfig((config) => {
    config.temporal = { address }
    config.repositories = { hot: { type: 'folder', path: folders.hot }, dr: bucket.settings }
    config.repositoryCheck = schedule
    config.archives = { [CLUSTER]: { repository: 'hot' } }
    config.servers = { standby: { connection: standby.connection('postgres') } }
    const physical = { driver: 'postgres-physical', engine: 'basebackup', startFast: true }
    config.sources = {
      shop: {
        ...settings,
        driver: 'postgres-logical',
        connection: cluster.connection('shop'),
        warmStandby: { server: 'standby' },
      },
      [CLUSTER]: {
        ...settings,
        ...physical,
        connection: cluster.connection('postgres'),
        wal: { archive: CLUSTER, stream: true },
      },
      site: { ...settings, driver: 'files', root, exclude: ['*.tmp'] },
    }
  })
  for (const name of ['hot', 'dr']) await command('repository', 'init', name)

  const port = String(await freePort())
  let up: Awaited<ReturnType<typeof startServer>> | undefined
  cleanups.push(() => up?.stop('SIGTERM'))
  return {
    ...{ dir, root, folders, disks, cluster, standby, command, s3: bucket.proxy },
    async start() {
      up = await startServer([
        'up',
        '--no-schedules',
        '--config',
        file,
        '--port',
        port,
        '--state-dir',
        join(dir, 'state'),
      ])
    },
    kill: async () => void (await up?.stop('SIGKILL')),
    /** Changes the configuration file, and waits until `holdfast up` has applied it. */
    async reconfigure(edit: Parameters<typeof editConfig>[0]) {
      const countReloads = () => up?.output().split('Reloaded ').length ?? 0
      const before = countReloads()
      await editConfig(edit)
      await until(() => countReloads() > before, { timeoutMs: 60_000, label: 'the reload' })
    },
    /** Waits until no run is in progress, and returns the status. */
    awaitIdle() {
      const readIfIdle = async () => {
        const { value } = await command<Overview & { running?: unknown[] }>('status')
        return !value.temporal && value.running?.length === 0 && value
      }
      return until(readIfIdle, { timeoutMs: 300_000, everyMs: 300, label: 'all runs to end' })
    },
  }
}
