/** Times `wal push` and `wal fetch` for a backlog of real segments, against asynchronous pgBackRest. */
import { once } from 'node:events'
import { readdir, rm, writeFile } from 'node:fs/promises'
import { type AddressInfo, connect, createServer } from 'node:net'
import { join } from 'node:path'
import { run } from '../../src/util/process/run.ts'
import { findProgram } from '../toolbox/find.ts'
import { type BackrestRepo, createStanza, writePgbackrestConfig } from '../toolbox/pgbackrest.ts'
import { type Cluster, createCluster, createPostgresDir, OS_USER } from '../toolbox/postgres.ts'
import { startS3 } from '../toolbox/s3.ts'
import type { Bench } from './bench.ts'
import { fillOrderTables } from './fill.ts'
import { configureHoldfast, createKeys, installPackage } from './installation.ts'
import { BUCKET, DATABASE, STANZA } from './names.ts'
import { formatBusyCores, measureInRounds, type Variant } from './rounds.ts'
import { buildComparisonRow } from './rows.ts'

const SEGMENTS = 31
const LATENCY_MS = 30

/** A store. `create` returns both tools' settings for a new repository in it. */
interface WalStore {
  label: string
  create(name: string): Promise<{ holdfast: object; pgbackrest: BackrestRepo }>
}

/** Sets up a tool with an empty archive, and returns its shell commands without their file arguments. */
type ArchiverSetup = (store: WalStore, name: string) => Promise<{ push: string; fetch: string }>

export async function benchWal(bench: Bench): Promise<void> {
  const { cluster, segments } = await createBacklog(bench)
  const tools = { holdfast: await prepareHoldfast(bench), pgbackrest: preparePgbackrest(bench, cluster) }
  // As PostgreSQL does, this starts a shell for each segment, in the data directory.
  const runForEach = (command: string) =>
    run(
      {
        program: 'sh',
        args: ['-ec', `for name; do name=$name sh -c '${command}'; done`, 'sh', ...segments],
        cwd: cluster.dataDir,
        user: OS_USER,
      },
      { signal: bench.signal },
    )

  let repositories = 0
  for (const store of [openFolderStore(bench), await openDistantS3(bench)]) {
    const variants = Object.entries(tools).map(([name, setUp]): Variant => {
      let commands: Awaited<ReturnType<ArchiverSetup>>
      return {
        name,
        async before() {
          commands = await setUp(store, `${name}-${++repositories}`)
        },
        async run(lap) {
          await runForEach(`${commands.push} pg_wal/$name`)
          lap(`${name} push`)
          await runForEach(`rm -f pg_wal/RECOVERYXLOG; ${commands.fetch} $name pg_wal/RECOVERYXLOG`)
        },
        after: () =>
          run({ program: 'cmp', args: ['RECOVERYXLOG', segments.at(-1) ?? ''], cwd: join(cluster.dataDir, 'pg_wal') }),
      }
    })
    const samples = await measureInRounds(variants, bench)

    const push = (tool: string) => samples.seconds[`${tool} push`] ?? []
    const fetch = (tool: string) => push(tool).map((seconds, round) => (samples.seconds[tool]?.[round] ?? 0) - seconds)
    for (const [command, getSeconds] of Object.entries({ push, fetch })) {
      const names = {
        name: `wal ${command} of ${segments.length} segments, ${store.label}`,
        against: 'asynchronous pgBackRest with two processes, zstd and encryption',
        limit: formatBusyCores(samples, 'holdfast', bench.cores),
      }
      bench.add(buildComparisonRow(names, getSeconds('holdfast'), getSeconds('pgbackrest'), { factor: 1 }))
    }
  }
}

/** Starts a server that keeps its segments, because its `archive_command` is empty. */
async function createBacklog(bench: Bench): Promise<{ cluster: Cluster; segments: string[] }> {
  const settings = { autovacuum: 'off', max_wal_size: '4GB', checkpoint_timeout: '1h', archive_mode: 'on' }
  const cluster = await createCluster({ dir: join(bench.dir, 'cluster'), dbname: DATABASE, settings })
  bench.cleanup.add(() => cluster.destroy())
  await fillOrderTables(cluster, { ...bench, size: 5e8 }, 4)
  const statusDir = join(cluster.dataDir, 'pg_wal', 'archive_status')
  const ready = (await readdir(statusDir)).sort()
  for (const surplus of ready.slice(SEGMENTS)) await rm(join(statusDir, surplus))
  return { cluster, segments: ready.slice(0, SEGMENTS).map((entry) => entry.replace('.ready', '')) }
}

async function prepareHoldfast(bench: Bench): Promise<ArchiverSetup> {
  const program = await installPackage(bench)
  const home = await createPostgresDir(join(bench.dir, 'home'))
  const { keys } = await createKeys(home)
  return async (store, name) => {
    const repositories = { hot: (await store.create(name)).holdfast }
    const archives = { shop: { repository: 'hot' } }
    await configureHoldfast(bench, program, name, { repositories, ...keys, sources: {}, archives })
    if (OS_USER) await run({ program: 'chown', args: ['-R', OS_USER, home, join(bench.dir, name)] })
    const command = `HOME=${home} ${program} --config ${join(bench.dir, name, 'holdfast.yaml')} wal`
    return { push: `${command} push shop`, fetch: `${command} fetch shop` }
  }
}

function preparePgbackrest({ dir }: Bench, { dataDir, port, socketDir }: Cluster): ArchiverSetup {
  return async (store, name) => {
    const config = await writePgbackrestConfig({
      dir: join(dir, name),
      stanza: STANZA,
      pg: { path: dataDir, port, socketDir },
      repo: (await store.create(name)).pgbackrest,
      cipherPass: 'a passphrase of the benchmarks',
      settings: { 'archive-async': 'y', 'process-max': '2', 'compress-type': 'zst' },
    })
    await createStanza(config, STANZA)
    const command = `${findProgram('pgbackrest')} --config=${config} --stanza=${STANZA}`
    return { push: `${command} archive-push`, fetch: `${command} archive-get` }
  }
}

const openFolderStore = ({ dir }: Bench): WalStore => ({
  label: 'folder',
  async create(name) {
    const path = await createPostgresDir(join(dir, `${name}-store`))
    return { holdfast: { type: 'folder', path }, pgbackrest: { type: 'posix', path } }
  },
})

async function openDistantS3(bench: Bench): Promise<WalStore> {
  const s3 = await startS3({ program: 'versitygw', dir: join(bench.dir, 's3') })
  bench.cleanup.add(() => s3.stop())
  await s3.createBucket(BUCKET)
  const secretFile = join(bench.dir, 's3-secret')
  await writeFile(secretFile, s3.secretAccessKey)
  const endpoint = `https://127.0.0.1:${await startDelayingProxy(bench, s3.port)}`
  const shared = { type: 's3', bucket: BUCKET, endpoint, caFile: s3.caFile, accessKeyId: s3.accessKeyId } as const
  return {
    label: `S3 with ${LATENCY_MS} ms of latency`,
    create: async (name) => ({
      holdfast: { ...shared, prefix: `${name}/`, secretAccessKey: `\${file:${secretFile}}` },
      pgbackrest: { ...shared, path: `/${name}`, secretAccessKey: s3.secretAccessKey },
    }),
  }
}

/** Starts a TCP proxy that delays the server's bytes without limiting their rate. Returns its port. */
async function startDelayingProxy({ cleanup }: Bench, port: number): Promise<number> {
  const proxy = createServer({ noDelay: true }, (client) => {
    const server = connect({ host: '127.0.0.1', port, noDelay: true })
    client.on('error', () => server.destroy()).pipe(server)
    server.on('data', (chunk) => setTimeout(() => client.write(chunk), LATENCY_MS))
    server.on('end', () => setTimeout(() => client.end(), LATENCY_MS))
    server.on('error', () => client.destroy())
  })
  await once(proxy.listen(0, '127.0.0.1'), 'listening')
  cleanup.add(async () => void proxy.close())
  return (proxy.address() as AddressInfo).port
}
