/** Times a logical backup with Holdfast against a plain `pg_dump` shell pipeline. */
import { createArtifactSink } from '../../src/repository/stream/artifact-sink.ts'
import type { Manifest } from '../../src/core/records/schemas.ts'
import { POSTGRES_BIN } from '../toolbox/postgres.ts'
import { type BaselinePipe, openBaselinePipe } from './baseline-pipe.ts'
import type { Bench } from './bench.ts'
import { BUCKET, DATABASE } from './names.ts'
import { measureInRounds, formatCpuComparison } from './rounds.ts'
import { buildComparisonRow } from './rows.ts'
import type { BenchSource } from './source.ts'

const BASELINE_DESCRIPTION =
  'pg_dump -Fc -Z0 | zstd -3 | age | a minimal AWS SDK upload script (8 MiB parts, 4 at once, no checksums)'
const KEY = 'bare/dump.zst.age'

export async function benchLogical(bench: Bench, source: BenchSource): Promise<void> {
  const { dir, signal, cores } = bench
  const { s3, store, recipient } = source
  const dump = { program: `${POSTGRES_BIN}/pg_dump`, args: ['-Fc', '-Z0', ...connectionArgs(source)] }
  let pipe: BaselinePipe | undefined
  let manifest: Manifest | undefined
  const samples = await measureInRounds(
    [
      {
        name: 'bare pipe',
        before: async () => {
          pipe = await openBaselinePipe('put', { dir, s3, bucket: BUCKET, key: KEY, signal })
        },
        run: async () => pipe?.run(baselineDumpScript(source), { RECIPIENT: recipient }),
        cpuBefore: () => pipe?.loadCpu ?? 0,
        after: async () => {
          await pipe?.end()
          await store.delete(KEY)
        },
      },
      {
        name: 'pipeline',
        run: async () => {
          const sink = createArtifactSink({ store, prefix: 'pipeline/', attempt: 1, recipients: [recipient], signal })
          await sink.store({ part: 'database', role: 'database', required: true, stages: [dump] })
        },
        after: async () => void (await store.delete('pipeline/database.zst.age')),
      },
      {
        name: 'driver',
        run: async () => {
          manifest = await source.take(source.logical)
        },
        after: async () => {
          if (manifest) await source.forget(manifest)
        },
      },
    ],
    { ...bench, servers: source.servers },
  )
  const stored = manifest
    ? `${Math.round(manifest.storedBytes / 1e6)} MB stored of ${Math.round(manifest.sizeBytes / 1e6)} MB`
    : ''
  const { seconds } = samples
  bench.add(
    buildComparisonRow(
      {
        name: 'logical backup, without content digests',
        against: BASELINE_DESCRIPTION,
        limit: `${formatCpuComparison(samples, 'pipeline', 'bare pipe', cores)}; the server's backend, pg_dump and zstd share the cores; includes BLAKE3 and CRC32 checksums of the stored data`,
      },
      seconds['pipeline'] ?? [],
      seconds['bare pipe'] ?? [],
      { factor: 1.05 },
    ),
  )
  bench.add(
    buildComparisonRow(
      {
        name: 'logical backup',
        against: `${BASELINE_DESCRIPTION}; without table digests, globals or preflight checks`,
        limit: `${formatCpuComparison(samples, 'driver', 'bare pipe', cores)}; table digests for verification are computed from pg_dump's output; ${stored}`,
      },
      seconds['driver'] ?? [],
      seconds['bare pipe'] ?? [],
      { factor: 0.95 },
    ),
  )
}

export function connectionArgs({ cluster }: BenchSource, database = DATABASE): string[] {
  return ['-h', cluster.address, '-p', String(cluster.port), '-U', cluster.user, '-d', database]
}

export function baselineDumpScript(source: BenchSource): string {
  return `${POSTGRES_BIN}/pg_dump -Fc -Z0 ${connectionArgs(source).join(' ')} | zstd -q -3 -T1 -c | age -e -r "$RECIPIENT"`
}
