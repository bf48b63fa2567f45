/** Times `wal push` and `wal fetch` for a backlog of real segments, against asynchronous pgBackRest. */
import { readdir, rm } from 'node:fs/promises'
import { join } from 'node:path'
import { run } from '../../src/util/process/run.ts'
import { findProgram } from '../toolbox/find.ts'
import { createStanza, writePgbackrestConfig } from '../toolbox/pgbackrest.ts'
import { type Cluster, createCluster, createPostgresDir, OS_USER } from '../toolbox/postgres.ts'
import type { Bench } from './bench.ts'
import { type BenchStore, openDistantS3 } from './distant-s3.ts'
import { fillOrderTables } from './fill.ts'
import { configureHoldfast, installPackage } from './installation.ts'
import { DATABASE, STANZA } from './names.ts'
import { formatBusyCores, measureInRounds, type Variant } from './rounds.ts'
import { buildComparisonRow } from './rows.ts'
import { createKeys } from '../installation.ts'

const SEGMENTS = 31

/** Sets up a tool with an empty archive, and returns its shell commands without their file arguments. */
type ArchiverSetup = (store: BenchStore, name: string) => Promise<{ push: string; fetch: string }>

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

const openFolderStore = ({ dir }: Bench): BenchStore => ({
  label: 'folder',
  async create(name) {
    const path = await createPostgresDir(join(dir, `${name}-store`))
    return { holdfast: { type: 'folder', path }, pgbackrest: { type: 'posix', path } }
  },
})
