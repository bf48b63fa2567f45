/**
 * Measures the installed package: its start-up time, the backup of a tiny database, its memory at rest, and its
 * requests to S3.
 */
import { globSync } from 'node:fs'
import { join } from 'node:path'
import { setTimeout as delay } from 'node:timers/promises'
import { run } from '../../src/util/process/run.ts'
import { createCluster } from '../toolbox/postgres.ts'
import type { Bench } from './bench.ts'
import { type Installation, type InstalledPackage, installPackage, startInstallation } from './installation.ts'
import { DATABASE } from './names.ts'
import { listProcessTree, readResidentMb } from './processes.ts'
import { measureInRounds } from './rounds.ts'
import { buildComparisonRow, median, round } from './rows.ts'
import { benchS3Requests } from './s3-requests.ts'
import { createKeys } from '../installation.ts'

/** These commands are short, so they are measured more often than other benchmarks. */
const SAMPLES_PER_ROUND = 3
/** A third of the first result, which was 2.1 s, or 19 times the baseline of 0.11 s. */
const TINY_BACKUP_GOAL_FACTOR = 6.3
const REST_MS = 90_000

export async function benchCost(bench: Bench): Promise<void> {
  const { dir, say, cleanup } = bench
  const holdfast = await installPackage(bench)
  await benchVersion(
    bench,
    holdfast,
    globSync(join(holdfast, '../../lib/node_modules/holdfast/node_modules/node-linux-*/bin/node'))[0],
  )

  const cluster = await createCluster({ dbname: DATABASE })
  cleanup.add(() => cluster.destroy())
  await cluster.query('create table orders as select generate_series(1, 100) id', DATABASE)
  const { keys, signer } = await createKeys(dir)
  const installed: InstalledPackage = { holdfast, connection: cluster.connection(DATABASE), keys }

  say('starting holdfast up with a folder repository')
  const small = await startInstallation(bench, installed, {
    name: 'small',
    repository: { type: 'folder', path: join(dir, 'folder') },
  })
  await benchTinyBackup(bench, installed, small, cluster.binDir)
  await benchMemoryAtRest(bench, small)
  await small.stop({ graceMs: 60_000 })
  await benchS3Requests(bench, installed, signer)
}

async function benchVersion(bench: Bench, holdfast: string, node = process.execPath): Promise<void> {
  const { signal } = bench
  const { seconds } = await measureInRounds(
    [
      { name: 'node', run: () => run({ program: node, args: ['-e', '0'] }, { signal }) },
      { name: 'version', run: () => run({ program: holdfast, args: ['--version'] }, { signal }) },
    ],
    { ...bench, rounds: bench.rounds * SAMPLES_PER_ROUND },
  )
  const names = {
    name: 'holdfast --version',
    against: 'node -e 0, with the same Node',
    limit: 'the start of Node, and the launcher script',
  }
  bench.add(buildComparisonRow(names, seconds['version'] ?? [], seconds['node'] ?? [], { factor: 2.5 }))
}

async function benchTinyBackup(
  bench: Bench,
  { connection, keys }: InstalledPackage,
  installation: Installation,
  binDir: string,
) {
  const { signal, dir } = bench
  const encode = `zstd -q -3 | age -r ${keys.encryption.recipients[0]} > "$3"`
  const script = `"$1/pg_dump" -Fc -Z0 -d "$2" | ${encode}; "$1/pg_dumpall" --globals-only -d "$2" | ${encode}`
  const bare = {
    program: 'bash',
    args: ['-e', '-o', 'pipefail', '-c', script, 'bash', binDir, connection, join(dir, 'bare.zst.age')],
  }
  const { seconds } = await measureInRounds(
    [
      { name: 'bare', run: () => run(bare, { signal }) },
      { name: 'tiny', run: () => installation.backUp('tiny') },
      { name: 'pruned', run: () => installation.backUp('pruned') },
    ],
    { ...bench, rounds: bench.rounds * SAMPLES_PER_ROUND },
  )
  const names = {
    name: 'backup of a tiny source, whole command',
    against: 'pg_dump and pg_dumpall through zstd and age into a file',
    limit: `CPU of the command line, the worker and Temporal; ${round(median(seconds['pruned'] ?? []), 2)} s if retention deletes a recovery point`,
  }
  bench.add(
    buildComparisonRow(names, seconds['tiny'] ?? [], seconds['bare'] ?? [], { factor: TINY_BACKUP_GOAL_FACTOR }),
  )
}

async function benchMemoryAtRest({ say, signal, add }: Bench, { pid, pageUrl }: Installation): Promise<void> {
  say(`leaving holdfast up at rest for ${REST_MS / 1000} s`)
  await (await fetch(pageUrl, { signal })).text()
  await delay(REST_MS, undefined, { signal })
  const processes = (await listProcessTree(pid)).map((member) => ({
    ...member,
    mb: readResidentMb(member.pid, 'VmRSS'),
  }))
  add({
    name: 'resident memory of everything that holdfast up runs, at rest, in MB',
    against: `none; measured ${REST_MS / 1000} s after the last backup`,
    limit: processes.map(({ name, mb }) => `${name} ${mb} MB`).join(', '),
    value: processes.reduce((sum, { mb }) => sum + mb, 0),
    goal: 450,
    goalText: '450',
  })
}
