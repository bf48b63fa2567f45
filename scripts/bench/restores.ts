/**
 * Times restores and verifications with Holdfast against a manual restore. Both end with a server that accepts queries.
 */
import { appendFile, rm } from 'node:fs/promises'
import { join } from 'node:path'
import type { Manifest } from '../../src/core/records/schemas.ts'
import type { Source } from '../../src/drivers/source.ts'
import { LOAD_SETTINGS } from '../../src/postgres/restore/restore-dump.ts'
import { run } from '../../src/util/process/run.ts'
import { until } from '../../src/util/concurrency/wait.ts'
import { freePort } from '../toolbox/ports.ts'
import {
  type Cluster,
  createCluster,
  openCluster,
  postgresCommand,
  createPostgresDir,
  formatPostgresSettings,
} from '../toolbox/postgres.ts'
import { openBaselinePipe } from './baseline-pipe.ts'
import type { Bench } from './bench.ts'
import { baselineDumpScript } from './logical.ts'
import { BUCKET, DATABASE } from './names.ts'
import { runPgbackrest } from './physical.ts'
import { measureInRounds, formatBusyCores, type Samples, type Variant } from './rounds.ts'
import { buildComparisonRow, median, round } from './rows.ts'
import type { BenchSource } from './source.ts'

export interface RestoreBenchSelection {
  /** If true, measures a restore without verification. */
  restore: boolean
  /** If true, measures a restore followed by verification, as the `verifyRestore` workflow runs them. */
  verify: boolean
}

export async function benchPhysicalRestore(
  bench: Bench,
  source: BenchSource,
  selection: RestoreBenchSelection,
): Promise<void> {
  bench.say('taking a physical backup to restore')
  const manifest = await source.take(source.physicalBarrier)
  const bare = 'pgbackrest restore, then starting a server that replays WAL to the same restore point'
  const samples = await measureRestores(bench, source, {
    driver: source.physicalBarrier,
    manifest,
    bare: physicalBaseline(bench, source, manifest),
    selection,
  })
  if (selection.restore) {
    bench.add(
      buildComparisonRow(
        {
          name: 'physical restore',
          against: bare,
          limit: `${formatBusyCores(samples, 'restore', bench.cores)}; extra work: comparing the backup with the manifest, listing the WAL archive and checking where replay stopped`,
        },
        samples.seconds['restore'] ?? [],
        samples.seconds['bare'] ?? [],
        { factor: 1.05, plusSeconds: 2 },
      ),
    )
  }
  if (!selection.verify) return
  const full = 'amcheck of all tables and indexes and the checksum of every page'
  addVerificationRows(bench, samples, 'physical', bare, `digests of all rows, ${full}`)
  const labels = {
    name: 'verifyRestore of a physical backup without barrier, depth full',
    against: bare,
    limit: `${full} read all data a second time`,
  }
  bench.add(
    buildComparisonRow(labels, samples.seconds[NO_BARRIER] ?? [], samples.seconds['bare'] ?? [], { factor: 1.5 }),
  )
}

/** Benchmarks a logical restore. */
export async function benchLogicalRestore(bench: Bench, source: BenchSource): Promise<void> {
  bench.say('taking a logical backup to restore')
  const manifest = await source.take(source.logical)
  const pipe = await openBaselinePipe('put', { ...bench, s3: source.s3, bucket: BUCKET, key: BARE_DUMP })
  await pipe.run(baselineDumpScript(source), { RECIPIENT: source.recipient }).finally(() => pipe.end())
  const local = 'initdb, a server, pg_restore -j2 from a local file'
  const selection = { restore: true, verify: true }
  const samples = await measureRestores(bench, source, {
    driver: source.logical,
    manifest,
    bare: logicalBaseline(bench, source),
    selection,
  })
  const { restore = [], bare = [], download = [] } = samples.seconds
  const limit = `${formatBusyCores(samples, 'restore', bench.cores)}; Holdfast also downloads, checks digests, restores roles and analyzes; downloading the baseline's file takes ${round(median(download), 1)} s more`
  const fromFile = bare.map((seconds, at) => seconds - (download[at] ?? 0))
  bench.add(
    buildComparisonRow({ name: 'logical restore, four equal tables', against: local, limit }, restore, fromFile, {
      factor: 1,
    }),
  )
  const full = 'content digests of all rows, the definitions, and amcheck of all tables and indexes'
  addVerificationRows(
    bench,
    samples,
    'logical',
    `a minimal AWS SDK download script | age -d | zstd -d > file, ${local}`,
    full,
  )
}

const NO_BARRIER = 'depth full, no barrier'
const BARE_DUMP = 'bare/restore.zst.age'

function addVerificationRows(bench: Bench, samples: Samples, backupType: string, against: string, full: string): void {
  for (const depth of ['full', 'restore'] as const) {
    const reads =
      depth === 'full'
        ? `${full} read all data a second time`
        : 'the restore itself, and the queries of the checks at this depth'
    bench.add(
      buildComparisonRow(
        {
          name: `verifyRestore of a ${backupType} backup, depth ${depth}`,
          against,
          limit: `${formatBusyCores(samples, `depth ${depth}`, bench.cores)}; ${reads}`,
        },
        samples.seconds[`depth ${depth}`] ?? [],
        samples.seconds['bare'] ?? [],
        { factor: backupType === 'logical' ? 1.25 : 1.5 },
      ),
    )
  }
}

interface RestoreMeasurement {
  driver: Source
  manifest: Manifest
  bare: Variant
  selection: RestoreBenchSelection
}

async function measureRestores(
  bench: Bench,
  source: BenchSource,
  { driver, manifest, bare, selection }: RestoreMeasurement,
): Promise<Samples> {
  const { context, artifacts } = source
  const dir = join(bench.dir, 'scratch', 'hf')
  const destroy = () => driver.destroy({ dir })
  bench.cleanup.add(destroy)
  const verification = (depth: 'restore' | 'full', expected = manifest): Variant => ({
    name: `depth ${depth}`,
    run: async () => {
      const { target } = await driver.restore(context, manifest, artifacts, { dir })
      const failed = (await driver.verify(context, expected, target, { depth, checks: [] })).filter(({ ok }) => !ok)
      if (failed.length > 0)
        throw new Error(`the verification failed: ${failed.map(({ name, actual }) => `${name}: ${actual}`).join('; ')}`)
    },
    after: destroy,
  })
  const restore: Variant = {
    name: 'restore',
    run: () => driver.restore(context, manifest, artifacts, { dir }),
    after: destroy,
  }
  const verifications = selection.verify ? [verification('restore'), verification('full')] : []
  // By default, the recovery points of a physical source have no row digests.
  const { content: _, ...withoutDigests } = manifest
  if (selection.verify && manifest.reference)
    verifications.push({ ...verification('full', withoutDigests), name: NO_BARRIER })
  return measureInRounds([bare, ...(selection.restore ? [restore] : []), ...verifications], bench)
}

/**
 * Returns the baseline for a physical restore: plain pgBackRest restores the backup, and PostgreSQL replays WAL up to
 * the restore point.
 */
function physicalBaseline(bench: Bench, source: BenchSource, manifest: Manifest): Variant {
  const dir = join(bench.dir, 'scratch', 'bare')
  const { reference, consistency } = manifest
  let instance: Cluster | undefined
  const end = async () => {
    await instance?.destroy()
    await rm(dir, { recursive: true, force: true })
  }
  bench.cleanup.add(end)
  return {
    name: 'bare',
    before: async () => {
      await createPostgresDir(dir, 0o755)
      await createPostgresDir(join(dir, 'data'))
      await createPostgresDir(join(dir, 'socket'), 0o755)
    },
    run: async (lap) => {
      const dataDir = join(dir, 'data')
      const to = ['--type=name', `--target=${consistency.restorePoint}`, '--target-action=pause', '--archive-mode=off']
      const paths = [`--pg1-path=${dataDir}`, `--lock-path=${dir}/lock`]
      await runPgbackrest(source, [`--set=${reference?.label}`, ...to, ...paths, 'restore'], bench.signal)
      lap('bare files')
      const port = await freePort()
      const settings = { port: String(port), unix_socket_directories: join(dir, 'socket'), fsync: 'off' }
      await appendFile(join(dataDir, 'postgresql.conf'), formatPostgresSettings(settings))
      const started = openCluster({ dir, address: source.cluster.address, port })
      instance = started
      await started.start()
      await until(
        async () => (await started.query('select pg_get_wal_replay_pause_state() as state'))[0]?.['state'] === 'paused',
        {
          timeoutMs: 600_000,
          label: 'the baseline instance to reach its restore point',
          signal: bench.signal,
        },
      )
    },
    after: end,
  }
}

function logicalBaseline(bench: Bench, source: BenchSource): Variant {
  const { dir, signal } = bench
  const { s3, identityFile } = source
  const folder = join(dir, 'scratch', 'bare')
  let pipe: Awaited<ReturnType<typeof openBaselinePipe>> | undefined
  let instance: Cluster | undefined
  const end = async () => {
    await pipe?.end()
    await instance?.destroy()
    await rm(folder, { recursive: true, force: true })
  }
  bench.cleanup.add(end)
  return {
    name: 'bare',
    before: async () => {
      await createPostgresDir(folder, 0o755)
      pipe = await openBaselinePipe('get', { dir, s3, bucket: BUCKET, key: BARE_DUMP, signal })
    },
    run: async (lap) => {
      const file = join(folder, 'dump')
      await pipe?.run('age -d -i "$IDENTITY" | zstd -q -d -c > "$FILE"', { IDENTITY: identityFile, FILE: file })
      lap('download')
      instance = await createCluster({
        dir: folder,
        settings: { ...LOAD_SETTINGS, shared_buffers: '128MB', maintenance_work_mem: '128MB' },
        dbname: DATABASE,
      })
      const target = ['-h', instance.address, '-p', String(instance.port), '-U', instance.user, '-d', DATABASE]
      await run(postgresCommand('pg_restore', ['-j2', '--exit-on-error', ...target, file]), { signal })
    },
    after: end,
  }
}
