/** Times physical backups with Holdfast against `pgbackrest backup` of the same stanza into the same repository. */
import { run } from '../../src/util/process/run.ts'
import { findProgram } from '../toolbox/find.ts'
import { OS_USER } from '../toolbox/postgres.ts'
import type { Bench } from './bench.ts'
import { STANZA } from './names.ts'
import { measureInRounds, formatCpuComparison } from './rounds.ts'
import { buildComparisonRow } from './rows.ts'
import type { BenchSource } from './source.ts'

export async function benchPhysicalBackup(bench: Bench, source: BenchSource): Promise<void> {
  const samples = await measureInRounds(
    [
      {
        name: 'pgbackrest backup',
        run: () => runPgbackrest(source, ['--type=full', '--no-expire-auto', 'backup'], bench.signal),
      },
      { name: 'physical', run: () => source.take(source.physical) },
      { name: 'physical with barrier', run: () => source.take(source.physicalBarrier) },
    ],
    { ...bench, servers: source.servers },
  )
  const { seconds } = samples
  const row = (name: string, label: string, bottleneck: string) =>
    bench.add(
      buildComparisonRow(
        {
          name: label,
          against: 'pgbackrest --type=full backup, of the same stanza into the same encrypted S3 repository',
          limit: `${formatCpuComparison(samples, name, 'pgbackrest backup', bench.cores)}; ${bottleneck}`,
        },
        seconds[name] ?? [],
        seconds['pgbackrest backup'] ?? [],
        { factor: 1.05, plusSeconds: 2 },
      ),
    )
  const calls =
    'extra work: a preflight, creating a restore point and archiving its WAL segment, and about ten pgbackrest metadata calls'
  row('physical', 'physical backup', calls)
  row(
    'physical with barrier',
    'physical backup with barrier',
    `${calls}; it also takes a short lock and computes table digests for verification`,
  )
}

export async function runPgbackrest(
  { backrestConfig }: BenchSource,
  commandArgs: string[],
  signal: AbortSignal,
): Promise<void> {
  const args = [
    `--config=${backrestConfig}`,
    `--stanza=${STANZA}`,
    '--log-level-console=warn',
    '--log-level-file=off',
    ...commandArgs,
  ]
  await run({ program: findProgram('pgbackrest'), args, cwd: '/', user: OS_USER }, { signal })
}
