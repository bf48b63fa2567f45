/** An installation of `init --continuous`, on a server that has a backup role and segments of 1 MB. */
import { once } from 'node:events'
import { readFile, rm, writeFile } from 'node:fs/promises'
import { createServer, request } from 'node:http'
import { join } from 'node:path'
import { parse, stringify } from 'yaml'
import { freePort } from '../../scripts/toolbox/ports.ts'
import { type ClusterOptions, createAccessibleTempDir, createCluster } from '../../scripts/toolbox/postgres.ts'
import type { RestoreReport } from '../../src/contract/results.ts'
import type { RecoveryWindows } from '../../src/core/wal/pitr-plan.ts'
import { queryColumn, withDatabase } from '../../src/postgres/connection/client.ts'
import { until } from '../../src/util/concurrency/wait.ts'
import { holdfast } from './cli.ts'
import { postponeInitSchedules } from './postpone-schedules.ts'
import { type RunningUp, startServer } from './up.ts'
import type { Cleanup } from '../../scripts/quickstart/stack.ts'
import { startS3 } from '../../scripts/toolbox/s3.ts'
import { repositorySchema } from '../../src/repository/config.ts'
import { initRepository } from '../../src/repository/stores/open.ts'
import { createVersionedBucket } from './thief.ts'

export const SOURCE = 'whole-server'
export type ContinuousInstallation = Awaited<ReturnType<typeof openContinuous>>

export async function openContinuous({
  version,
  segmentMb = 1,
}: Pick<ClusterOptions, 'version'> & { segmentMb?: number } = {}) {
  const home = await createAccessibleTempDir('hf-home-')
  const file = join(home, 'holdfast.yaml')
  /** The temporary folder of `holdfast up`. */
  const tempDir = await createAccessibleTempDir('hf-tmp-')
  const settings = { wal_keep_size: '0', min_wal_size: `${4 * segmentMb}MB`, max_wal_size: `${16 * segmentMb}MB` }
  const cluster = await createCluster({ version, dbname: 'orders', initdb: [`--wal-segsize=${segmentMb}`], settings })
  await cluster.query('create role backup login bypassrls in role pg_read_all_data, pg_read_all_settings')
  await cluster.query('create table invoices (id int primary key, note text)', 'orders')
  let up: RunningUp | undefined

  const cli = (...args: string[]) => holdfast(['--config', file, ...args])
  const init = () =>
    cli(
      'init',
      '--continuous',
      '--restore-connection',
      'user=postgres',
      '--connection',
      `postgres://backup@127.0.0.1:${cluster.port}/`,
    )
  const editConfig = async (change: (config: ReturnType<typeof parse>) => void) => {
    const config = parse(await readFile(file, 'utf8'))
    change(config)
    await writeFile(file, stringify(config))
  }
  const start = async () =>
    (up = await startServer(['--config', file, 'up', '--port', String(await freePort())], { TMPDIR: tempDir }))

  return {
    ...{ home, tempDir, cluster, cli, init, editConfig, start },
    kill: async () => up?.stop('SIGKILL'),

    /** Prepares the server as the manual says, and waits for the first backups. Returns the output of `init`. */
    async install(adjust: Parameters<typeof editConfig>[0] = () => {}) {
      const manual = await readFile(join(import.meta.dirname, '../../docs/streaming.md'), 'utf8')
      const statements =
        /```sql\n(.*?)```/s
          .exec(manual)?.[1]
          ?.replace('10GB', `${16 * segmentMb}MB`)
          .split('\n') ?? []
      const needed = statements.filter((line) => !line.endsWith(`leave this out on PostgreSQL ${version}`))
      for (const statement of [...needed, 'select pg_reload_conf()']) await cluster.query(statement)
      const tryInit = () => init().then((result) => result.code === 0 && result)
      const initialized = await until(tryInit, { timeoutMs: 60_000, label: 'init to accept the server' })
      await postponeInitSchedules(file)
      const address = `127.0.0.1:${await freePort()}`
      await editConfig((config) => {
        config.temporal.address = address
        for (const name of [SOURCE, 'all-databases']) config.sources[name].binDir = cluster.binDir
        adjust(config)
      })
      const { waitFor, output } = await start()
      await waitFor('The first backups ')
      if (!output().includes('The first backups are done')) throw new Error(output())
      return initialized
    },

    async readStatus(): Promise<{ health: string; window?: RecoveryWindows }> {
      const { sources } = JSON.parse((await cli('status', '--json')).stdout)
      return sources.find(({ source }: { source: string }) => source === SOURCE)
    },

    /** Waits until the receiver has stored all WAL that the server has now. */
    async catchUp() {
      const [row] = await cluster.query('select pg_current_wal_flush_lsn() as lsn')
      const sql = `select from pg_stat_replication where write_lsn >= '${row?.['lsn']}'`
      await until(async () => (await cluster.query(sql)).length > 0, {
        timeoutMs: 180_000,
        everyMs: 500,
        label: 'the WAL',
      })
    },

    /** Restores to a new instance, and returns the IDs of its invoices. */
    async recover(...target: string[]): Promise<number[]> {
      const { stdout, stderr } = await cli('restore', SOURCE, '--json', ...target)
      if (stdout === '') throw new Error(stderr)
      const { connection = '', instance = '' } = JSON.parse(stdout) as RestoreReport
      const ids = await queryColumn(withDatabase(connection, 'orders'), 'select id from public.invoices order by id')
      await cli('instance', 'discard', SOURCE, instance)
      return ids.map(Number)
    },

    async discardInstances(source: string) {
      const { instances } = JSON.parse((await cli('instance', 'list', source, '--json')).stdout)
      for (const { instance } of instances) await cli('instance', 'discard', source, instance)
    },

    async close() {
      await up?.stop('SIGTERM')
      await cluster.destroy()
      for (const dir of [home, tempDir]) await rm(dir, { recursive: true, force: true })
    },
  }
}

/** Starts an S3 server with a versioned bucket that is a repository. `settings` is its entry in holdfast.yaml. */
export async function startBucket(cleanup: Cleanup, { isLocked }: { isLocked: boolean }) {
  const server = await startS3({ program: 'versitygw', tls: false })
  cleanup.add(() => server.stop())
  const bucket = await createVersionedBucket(server, 'backups', isLocked)
  cleanup.add(async () => bucket.close())
  const { endpoint, accessKeyId, secretAccessKey } = server
  const location = { type: 's3', bucket: 'backups', region: 'us-east-1', endpoint, accessKeyId, secretAccessKey }
  return { ...bucket, settings: { ...location, id: await initRepository(repositorySchema.parse(location)) } }
}

/**
 * Starts a proxy for an S3 server. After `setReadOnly(true)`, it refuses every write. It is a stand-in for a key that
 * may only read.
 */
export async function startReadOnlySwitch(cleanup: Cleanup, endpoint: string) {
  let isReadOnly = false
  const { hostname, port } = new URL(endpoint)
  const server = createServer((incoming, reply) => {
    const { method = '', url: path, headers } = incoming
    if (isReadOnly && !['GET', 'HEAD'].includes(method))
      return void incoming
        .resume()
        .on('end', () => reply.writeHead(403).end('<Error><Code>AccessDenied</Code><Message>Denied</Message></Error>'))
    const forwarded = request({ hostname, port, method, path, headers }, (answer) =>
      answer.pipe(reply.writeHead(answer.statusCode ?? 502, answer.headers)),
    )
    incoming.pipe(forwarded.on('error', () => reply.destroy()))
  })
  const ownPort = await freePort()
  await once(server.listen(ownPort, '127.0.0.1'), 'listening')
  cleanup.add(async () => void server.close().closeAllConnections())
  const setReadOnly = (value: boolean) => {
    isReadOnly = value
  }
  return { endpoint: `http://127.0.0.1:${ownPort}`, setReadOnly }
}
