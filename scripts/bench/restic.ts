/**
 * Compares `holdfast backup` with `restic backup`: the bytes added to the repository, and the time of the whole command.
 *
 * It uses only the installed command and the repository's files, so it can also measure the package of an earlier commit (`--command`).
 */
import { readdir, readFile, rm, stat } from 'node:fs/promises'
import { join } from 'node:path'
import { setTimeout as delay } from 'node:timers/promises'
import type { BackupResult, RestoreReport } from '../../src/contract/results.ts'
import { run } from '../../src/process/run.ts'
import { ensureToolbox } from '../toolbox/ensure.ts'
import { findProgram } from '../toolbox/find.ts'
import { type Cluster, createPostgresDir } from '../toolbox/postgres.ts'
import { BENCH_PROGRAMS } from '../toolbox/programs.ts'
import type { Bench } from './bench.ts'
import { createKeys, installPackage, type RunningHoldfast, startHoldfastUp } from './installation.ts'
import { DATABASE } from './names.ts'
import { listProcessTree, readCpuSeconds } from './processes.ts'
import { type CpuByProcess, reportComparison, type Sample, type SampleLog } from './restic-report.ts'
import { createDumpWorkload, createFolderWorkload, type Workload } from './restic-workloads.ts'

/** A backup tool that is set up for one workload. */
interface Tool {
  name: 'Holdfast' | 'restic'
  /** The folder whose growth is measured. */
  repository: string
  /** Removes all backups of the workload. */
  clear(): Promise<unknown>
  /** Runs the backup command. Returns the CPU seconds of its child processes that are reported separately. */
  backUp(): Promise<CpuByProcess>
  /** Removes the given files of the repository, or those among them that belong to backups. */
  removeBackupFiles(paths: string[]): Promise<unknown>
}

interface Fixture {
  bench: Bench
  holdfast: RunningHoldfast
  repository: string
  cluster: Cluster
  root: string
  log: SampleLog
}

export async function benchRestic(bench: Bench): Promise<void> {
  const { dir, say, signal } = bench
  await ensureToolbox({ only: BENCH_PROGRAMS, progress: say, signal })
  // The files are written first, because a tool may read a file again if it was modified just before the previous backup.
  const folder = await createFolderWorkload(bench)
  const dump = await createDumpWorkload(bench)
  const [{ cluster }, { root }, repository] = [dump, folder, join(dir, 'repository')]
  const command = await installPackage(bench)
  const common = { repository: 'hot', scratchDir: await createPostgresDir(join(dir, 'scratch'), 0o755) }
  const sources = {
    dump: { ...common, driver: 'postgres-logical', connection: cluster.connection(DATABASE) },
    folder: { ...common, driver: 'files', root },
    'warm-dump': { ...common, driver: 'postgres-logical', connection: cluster.connection() },
    'warm-folder': { ...common, driver: 'files', root: join(root, 'directory-0') },
  }
  say('starting holdfast up, and warming it up with two small sources')
  const config = { repositories: { hot: { type: 'folder', path: repository } }, ...(await createKeys(dir)).keys, sources }
  const holdfast = await startHoldfastUp(bench, command, { name: 'holdfast', config, args: ['--no-schedules'] })
  for (const source of ['warm-dump', 'warm-folder']) await holdfast.run('backup', source)

  const fixture: Fixture = { bench, holdfast, repository, cluster, root, log: new Map() }
  for (let round = 0; round < bench.rounds; round++) for (const workload of [dump, folder]) await measureRound(fixture, workload, round)
  reportComparison(bench, [dump, folder], fixture.log)
}

/** Measures a first backup, then each change against that backup, and then restores the first and the last of Holdfast's backups. */
async function measureRound(fixture: Fixture, workload: Workload, round: number): Promise<void> {
  const ids: string[] = []
  const tools = [openHoldfast(fixture, workload, ids), openRestic(fixture, workload)]
  const measureTools = async (scenario: string) => {
    const added = new Map<Tool, string[]>()
    for (const tool of alternate(tools, round + ids.length)) {
      const before = await listFileSizes(tool.repository)
      const sample = await measureCommand(fixture, tool.backUp)
      const files = new Map([...(await listFileSizes(tool.repository))].filter(([path]) => !before.has(path)))
      record(fixture, round, [scenario, tool.name], { ...sample, bytes: [...files.values()].reduce((sum, bytes) => sum + bytes, 0) })
      added.set(tool, [...files.keys()])
    }
    return added
  }
  await workload.reset()
  for (const tool of tools) await tool.clear()
  await measureTools(workload.first.name)
  let previousDeltas = new Map<Tool, string[]>()
  for (const change of workload.changes) {
    for (const [tool, paths] of previousDeltas) await tool.removeBackupFiles(paths)
    await workload.reset()
    await change.apply()
    previousDeltas = await measureTools(change.name)
  }
  await measureRestores(fixture, workload, { full: ids[0] as string, delta: ids.at(-1) as string }, round)
}

/** Measures `holdfast restore` of both recovery points. Skips them if Holdfast stored the second one without using the first. */
async function measureRestores(fixture: Fixture, { source }: Workload, ids: { full: string; delta: string }, round: number): Promise<void> {
  const { holdfast, repository } = fixture
  const { parents } = JSON.parse(await readFile(join(repository, 'holdfast/v1', source, ids.delta, 'manifest.json'), 'utf8'))
  if (parents.length === 0) return
  for (const [kind, id] of alternate(Object.entries(ids), round)) {
    let instance = ''
    const sample = await measureCommand(fixture, async () => {
      instance = (await holdfast.run<RestoreReport>('restore', source, id)).instance
      return {}
    })
    record(fixture, round, [source, `restore from a ${kind} backup`], sample)
    await holdfast.run('instance', 'discard', source, instance)
  }
}

const alternate = <T>(pair: T[], turn: number): T[] => (turn % 2 ? pair.toReversed() : pair)

function record({ bench, log }: Fixture, round: number, names: [string, string], sample: Sample): void {
  const key = names.join(': ')
  log.set(key, [...(log.get(key) ?? []), sample])
  const stored = sample.bytes ? `, ${(sample.bytes / 1e6).toFixed(3)} MB` : ''
  bench.say(`round ${round + 1} of ${bench.rounds}: ${key} ${sample.seconds.toFixed(2)} s${stored}`)
}

/** @param ids - Receives the ID of each new recovery point. */
function openHoldfast({ holdfast, repository }: Fixture, { source }: Workload, ids: string[]): Tool {
  const points = join(repository, 'holdfast/v1', source)
  return {
    name: 'Holdfast',
    repository,
    clear: () => rm(points, { recursive: true, force: true }),
    async backUp() {
      ids.push((await holdfast.run<BackupResult>('backup', source)).id)
      return {}
    },
    // Audit records must stay, because they form a chain.
    removeBackupFiles: (paths) => Promise.all(paths.filter((path) => path.startsWith(`${points}/`)).map((path) => rm(path))),
  }
}

function openRestic({ bench: { dir, signal }, cluster, root }: Fixture, { source }: Workload): Tool {
  const [repository, cache, program] = [join(dir, `restic-${source}`), join(dir, `restic-${source}-cache`), findProgram('restic')]
  const env = { RESTIC_REPOSITORY: repository, RESTIC_CACHE_DIR: cache, RESTIC_PASSWORD: 'a passphrase of the benchmarks' }
  const restic = (...args: string[]) => run({ program, args: ['--quiet', ...args], env }, { signal })
  const backUpDump = async () => {
    const script = 'TIMEFORMAT="pg_dump %U %S"; { time "$1/pg_dump" -Fc -Z0 -d "$2"; } | "$3" --quiet backup --stdin'
    const args = ['-o', 'pipefail', '-c', script, 'bash', cluster.binDir, cluster.connection(DATABASE), program]
    const { stderr } = await run({ program: 'bash', args, env: { ...env, LC_ALL: 'C' } }, { signal })
    const [, user, system] = /^pg_dump (\S+) (\S+)$/m.exec(stderr) ?? []
    return { pg_dump: Number(user) + Number(system) }
  }
  return {
    name: 'restic',
    repository,
    // Each repository has a random chunker polynomial, so each round gets other chunk boundaries.
    async clear() {
      for (const path of [repository, cache]) await rm(path, { recursive: true, force: true })
      await restic('init')
    },
    backUp: source === 'dump' ? backUpDump : () => restic('backup', root).then(() => ({})),
    removeBackupFiles: (paths) => Promise.all(paths.map((path) => rm(path))),
  }
}

/** The time after a command in which the servers' CPU time is still counted. PostgreSQL's is visible only after a session has ended. */
const SETTLE_MS = 300

/** Measures the wall time of a command, and the CPU time of the command and of the servers. */
async function measureCommand(fixture: Fixture, command: () => Promise<CpuByProcess>): Promise<Sample> {
  const { dir, signal } = fixture.bench
  // Otherwise the command's first fsync could wait for the writes of the preparation.
  await run({ program: 'sync', args: ['--file-system', dir] }, { signal })
  const before = await readCpuByProcess(fixture)
  const from = performance.now()
  const separate = await command()
  const seconds = (performance.now() - from) / 1000
  await delay(SETTLE_MS, undefined, { signal })
  const after = await readCpuByProcess(fixture)
  const cpu = Object.fromEntries(Object.entries(after).map(([name, total]) => [name, total - (before[name] ?? 0)]))
  const commandCpu = Object.values(separate).reduce((rest, part) => rest - part, cpu['command'] ?? 0)
  return { seconds, bytes: 0, cpu: { ...cpu, ...separate, command: commandCpu } }
}

/** Returns the CPU seconds that each group of processes has used since its start. */
async function readCpuByProcess({ holdfast, cluster }: Fixture): Promise<CpuByProcess> {
  const sum = (processes: { pid: number }[] = []) =>
    processes.map(({ pid }) => readCpuSeconds(pid)).reduce((total, { own, children }) => total + own + children, 0)
  const descendants = (await listProcessTree(holdfast.pid)).slice(1)
  const { temporal, other } = Object.groupBy(descendants, ({ name }) => (name === 'temporal' ? 'temporal' : 'other'))
  const worker = readCpuSeconds(holdfast.pid)
  return {
    command: readCpuSeconds('self').children,
    worker: worker.own,
    "the worker's children": worker.children + sum(other),
    Temporal: sum(temporal),
    PostgreSQL: sum(await listProcessTree(cluster.pid as number)),
  }
}

/** Returns the size in bytes of each file below `dir`, by path. */
async function listFileSizes(dir: string): Promise<Map<string, number>> {
  const entries = await readdir(dir, { recursive: true, withFileTypes: true })
  const paths = entries.filter((entry) => entry.isFile()).map(({ parentPath, name }) => join(parentPath, name))
  return new Map(await Promise.all(paths.map(async (path) => [path, (await stat(path)).size] as const)))
}
