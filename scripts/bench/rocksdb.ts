/** Times the backup, verification and restore of a RocksDB store against `tar` of a checkpoint in a shell pipeline. */
import { mkdir, rm } from 'node:fs/promises'
import { join } from 'node:path'
import type { Manifest } from '../../src/core/records/schemas.ts'
import type { Source } from '../../src/drivers/source.ts'
import { rocksdbSource } from '../../src/drivers/rocksdb/config.ts'
import { driver as rocksdbDriver } from '../../src/drivers/rocksdb/driver.ts'
import {
  createArtifactSource,
  DOWNLOAD_CONCURRENCY,
  readAndDiscardArtifact,
} from '../../src/repository/stream/artifact-source.ts'
import { mapConcurrently } from '../../src/util/concurrency/parallel.ts'
import { run } from '../../src/util/process/run.ts'
import { createFolderStore } from '../../src/repository/stores/folder/store.ts'
import type { Store } from '../../src/repository/stores/store.ts'
import { ensureToolbox } from '../toolbox/ensure.ts'
import { findProgram } from '../toolbox/find.ts'
import { ENGINES } from '../toolbox/programs.ts'
import type { Bench } from './bench.ts'
import { measureInRounds, formatBusyCores, formatCpuComparison } from './rounds.ts'
import { type BenchRow, buildComparisonRow, median, round } from './rows.ts'
import { createAgeIdentity, takeBackup, openBenchSource } from './source.ts'

const VALUE_BYTES = 1000
const KEY_BYTES = 16
/** The warm-up round is skipped for RocksDB stores of at least this many bytes, because one round takes minutes. */
const SKIP_WARM_UP_BYTES = 5e9

interface RocksdbFixture {
  driver: Source
  store: Store
  recipient: string
  identityFile: string
  /** Runs a bash script in the benchmark's directory. */
  shell(script: string): Promise<unknown>
}

export async function benchRocksdb(bench: Bench): Promise<void> {
  const { dir, signal, say, size } = bench
  await ensureToolbox({ only: ENGINES.filter(({ name }) => ['ldb', 'db_bench'].includes(name)), progress: say, signal })
  say(`filling a store of ${formatMegabytes(size)}`)
  const [path, repository] = [join(dir, 'store'), join(dir, 'repository')]
  const keys = Math.round(size / (VALUE_BYTES + KEY_BYTES))
  const fill = [
    '--benchmarks=fillseq',
    `--num=${keys}`,
    `--value_size=${VALUE_BYTES}`,
    '--compression_type=none',
    '--disable_wal=1',
  ]
  await run({ program: findProgram('db_bench'), args: [`--db=${path}`, ...fill] }, { signal })
  await mkdir(repository)
  const programs = { ldb: findProgram('ldb') }
  const config = rocksdbSource.parse({ driver: 'rocksdb', host: 'bench', repository: 'hot', path, programs })
  const identity = await createAgeIdentity(dir)
  const env = { RECIPIENT: identity.recipient, IDENTITY: identity.identityFile, LDB: programs.ldb }
  const fixture: RocksdbFixture = {
    ...identity,
    driver: openBenchSource(rocksdbDriver, config),
    store: await createFolderStore(repository),
    shell: (script) => run({ program: 'bash', args: ['-eo', 'pipefail', '-c', script], env, cwd: dir }, { signal }),
  }
  await benchRestore(bench, fixture, await benchBackup(bench, fixture))
}

const formatMegabytes = (size: number): string => `${Math.round(size / 1e6)} MB`

async function benchBackup(bench: Bench, { driver, store, recipient, shell }: RocksdbFixture): Promise<Manifest> {
  const context = { signal: bench.signal, onProgress: () => {} }
  let manifest: Manifest | undefined
  const samples = await measureInRounds(
    [
      {
        name: 'bare backup',
        before: () => rm(join(bench.dir, 'checkpoint'), { recursive: true, force: true }),
        run: () =>
          shell(`"$LDB" --db=store checkpoint --checkpoint_dir=checkpoint > ldb.log
            tar -C checkpoint -c . | zstd -q -3 -T1 -c | age -e -r "$RECIPIENT" > bare; sync bare`),
      },
      {
        name: 'backup',
        async before() {
          for (const { key } of manifest?.artifacts ?? []) await store.delete(key)
        },
        async run() {
          manifest = await takeBackup({ store, recipient, context }, driver, 'manual')
        },
      },
    ],
    { ...bench, warm: bench.size < SKIP_WARM_UP_BYTES },
  )
  const limit = `${formatCpuComparison(samples, 'backup', 'bare backup', bench.cores)}; each file is synced, and the store is opened once`
  const names = { name: `backup of a RocksDB store of ${formatMegabytes(bench.size)}`, limit }
  const against = 'ldb checkpoint, and tar | zstd -3 | age into a file'
  const { backup = [], 'bare backup': bare = [] } = samples.seconds
  bench.add(buildComparisonRow({ ...names, against }, backup, bare, { factor: 0.8 }))
  bench.add(buildSecondsRow(bench, { ...names, name: 'backup' }, backup, 5))
  return manifest as Manifest
}

/** Builds a row for a goal of the Meridian plan, which states its times in seconds per GB. */
function buildSecondsRow(
  { size }: Bench,
  { name, limit }: { name: string; limit: string },
  seconds: number[],
  goal: number,
): BenchRow {
  return {
    name: `seconds per GB for the ${name} of a RocksDB store of ${formatMegabytes(size)}`,
    against: 'the time in the Meridian plan',
    value: round((median(seconds) * 1e9) / size, 2),
    goal,
    goalText: String(goal),
    limit,
  }
}

async function benchRestore(
  bench: Bench,
  { driver, store, identityFile, shell }: RocksdbFixture,
  manifest: Manifest,
): Promise<void> {
  const { signal, cores, size } = bench
  const context = { signal, onProgress: () => {} }
  const artifacts = createArtifactSource({ store, identityFile, signal })
  const [dir, copy] = [join(bench.dir, 'scratch'), join(bench.dir, 'copy')]
  const restore = async () => (await driver.restore(context, manifest, artifacts, { dir })).target
  const verify = async () => {
    const checks = await driver.verify(context, manifest, await restore(), { depth: 'full', checks: [] })
    const failed = checks.filter(({ ok }) => !ok)
    if (failed.length > 0)
      throw new Error(`the verification failed: ${failed.map(({ name, actual }) => `${name}: ${actual}`).join('; ')}`)
  }
  const readObjects = () =>
    mapConcurrently(
      manifest.artifacts,
      (object) => readAndDiscardArtifact(store, object, { identityFile, signal }),
      DOWNLOAD_CONCURRENCY,
    )
  const after = () => driver.destroy({ dir })
  const samples = await measureInRounds(
    [
      {
        name: 'bare',
        before: () => mkdir(copy),
        run: () => shell('age -d -i "$IDENTITY" bare | zstd -q -d -c | tar -C copy -x'),
        after: () => rm(copy, { recursive: true }),
      },
      { name: 'restore', run: restore, after },
      { name: 'verification', run: verify, after },
      { name: 'checksums', run: readObjects },
    ],
    { ...bench, warm: bench.size < SKIP_WARM_UP_BYTES },
  )
  const limit = `${formatBusyCores(samples, 'checksums', cores)}; depth read: every object is hashed, decrypted and decompressed`
  bench.add(buildSecondsRow(bench, { name: 'checksum verification', limit }, samples.seconds['checksums'] ?? [], 2))
  for (const [operation, reads] of [
    ['restore', 'the digest of each file is checked during the download'],
    ['verification', 'the restore, a second digest of each file, and reading every key'],
  ] as const) {
    const names = {
      name: `${operation} of a RocksDB store of ${formatMegabytes(size)}`,
      limit: `${formatBusyCores(samples, operation, cores)}; ${reads}`,
    }
    const { [operation]: measured = [], bare = [] } = samples.seconds
    bench.add(
      buildComparisonRow({ ...names, against: 'age -d | zstd -d | tar -x' }, measured, bare, {
        factor: 1.05,
        plusSeconds: 2,
      }),
    )
  }
}
