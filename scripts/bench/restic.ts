/**
 * Compares `holdfast backup` with `restic backup`: the bytes added to the repository, the bytes that the server sends,
 * and the time of the whole command. Also compares the stored bytes with a Holdfast backup without page skipping.
 *
 * It uses only the installed command and the repository's files, so it can also measure the package of another commit
 * (`--command`).
 */
import { readdir, readFile, rm, stat } from 'node:fs/promises'
import { join } from 'node:path'
import { setTimeout as delay } from 'node:timers/promises'
import type { BackupResult, RestoreReport } from '../../src/contract/results.ts'
import type { Manifest } from '../../src/core/records/schemas.ts'
import { run } from '../../src/util/process/run.ts'
import { ensureToolbox } from '../toolbox/ensure.ts'
import { findProgram } from '../toolbox/find.ts'
import { type Cluster, createPostgresDir } from '../toolbox/postgres.ts'
import { BENCH_PROGRAMS, OPTIONAL } from '../toolbox/programs.ts'
import type { Bench } from './bench.ts'
import { installPackage, type RunningHoldfast, startHoldfastUp } from './installation.ts'
import { DATABASE } from './names.ts'
import { listProcessTree, readCpuSeconds } from './processes.ts'
import { type CpuByProcess, reportComparison, type Sample, type SampleLog, type ToolName } from './restic-report.ts'
import { createDumpWorkload, createEmbeddingsWorkload, type Workload } from './restic-workloads.ts'
import { createKeys } from '../installation.ts'

/**
 * - `restic`: the dump against restic, and its restores.
 * - `pages`: the dump and the embeddings against restic.
 * - `pages-bytes`: the stored bytes of the dump and the embeddings, against `skipPages: false`.
 *
 * Parts that are selected together share their backups.
 */
export const RESTIC_PARTS = ['restic', 'pages', 'pages-bytes'] as const

/** A backup tool that is set up for one workload. */
interface Tool {
  name: ToolName
  /** The folder whose growth is measured. */
  repository: string
  /** Removes all backups of the workload. */
  clear(): Promise<unknown>
  /** Runs the backup command. Returns the CPU seconds of its child processes that are reported separately. */
  backUp(): Promise<CpuByProcess>
  /** Throws unless the last backup is the kind of delta that the benchmark is meant to measure. */
  requireDelta?(scenario: string): Promise<void>
  /** Removes the given files of the repository, or those among them that belong to backups. */
  removeBackupFiles(paths: string[]): Promise<unknown>
}

interface Fixture {
  bench: Bench
  holdfast: RunningHoldfast
  repository: string
  /** The PIDs of the PostgreSQL servers. */
  postmasters: number[]
  isSelected(part: (typeof RESTIC_PARTS)[number]): boolean
  log: SampleLog
}

export async function benchRestic(bench: Bench, selected: readonly string[]): Promise<void> {
  const { dir, say, signal } = bench
  const isSelected: Fixture['isSelected'] = (part) => selected.includes(part)
  const hasEmbeddings = isSelected('pages') || isSelected('pages-bytes')
  const pgvector = OPTIONAL.filter(({ name }) => hasEmbeddings && name === 'postgres-18-extensions')
  await ensureToolbox({ only: [...BENCH_PROGRAMS, ...pgvector], progress: say, signal })
  const workloads = [await createDumpWorkload(bench), ...(hasEmbeddings ? [await createEmbeddingsWorkload(bench)] : [])]
  const repository = join(dir, 'repository')
  const command = await installPackage(bench)
  const common = { repository: 'hot', scratchDir: await createPostgresDir(join(dir, 'scratch'), 0o755) }
  const sources = Object.assign({}, ...workloads.map((workload) => configureSources(workload, common)))
  say('starting holdfast up, and warming it up with small sources')
  const config = {
    repositories: { hot: { type: 'folder', path: repository } },
    ...(await createKeys(dir)).keys,
    sources,
  }
  const holdfast = await startHoldfastUp(bench, command, { name: 'holdfast', config, args: ['--no-schedules'] })
  for (const { source } of workloads) await holdfast.run('backup', `warm-${source}`)

  const postmasters = workloads.flatMap(({ data }) => ('cluster' in data ? [data.cluster.pid as number] : []))
  const fixture: Fixture = { bench, holdfast, repository, postmasters, isSelected, log: new Map() }
  try {
    for (let round = 0; round < bench.rounds; round++)
      for (const workload of workloads) await measureRound(fixture, workload, round)
  } finally {
    // A late failure must not discard the measurements of a long run.
    reportComparison(bench, workloads, fixture.log)
  }
}

/** Returns the sources of a workload in Holdfast's configuration, by name. */
export function configureSources({ source, data }: Workload, common: object): Record<string, object> {
  if ('root' in data) {
    const files = { ...common, driver: 'files', root: data.root }
    return { [source]: files, [`warm-${source}`]: { ...files, root: join(data.root, 'directory-0') } }
  }
  const { binDir, connection } = data.cluster
  const dump = { ...common, driver: 'postgres-logical', binDir, connection: connection(DATABASE) }
  return {
    [source]: dump,
    [`whole-${source}`]: { ...dump, skipPages: false },
    [`warm-${source}`]: { ...dump, connection: connection() },
  }
}

/**
 * Measures a first backup, then each change against that backup, and then restores the first and the last of Holdfast's
 * backups.
 */
async function measureRound(fixture: Fixture, workload: Workload, round: number): Promise<void> {
  const { isSelected } = fixture
  const ids: string[] = []
  const isResticPart = isSelected('restic') && workload.source !== 'embeddings'
  const tools = [openHoldfast(fixture, workload, 'Holdfast', ids)]
  if (isResticPart || isSelected('pages')) tools.push(openRestic(fixture, workload))
  if (isSelected('pages-bytes') && 'cluster' in workload.data)
    tools.push(openHoldfast(fixture, workload, 'skipPages: false', []))
  const measureTools = async (scenario: string) => {
    const added = new Map<Tool, string[]>()
    for (const tool of alternate(tools, round + ids.length)) {
      const before = await listFileSizes(tool.repository)
      const sample = await measureCommand(fixture, tool.backUp)
      if (scenario !== workload.first.name) await tool.requireDelta?.(scenario)
      const files = new Map([...(await listFileSizes(tool.repository))].filter(([path]) => !before.has(path)))
      record(fixture, round, [scenario, tool.name], {
        ...sample,
        bytes: [...files.values()].reduce((sum, bytes) => sum + bytes, 0),
      })
      added.set(tool, [...files.keys()])
    }
    return added
  }
  await workload.reset()
  for (const tool of tools) await tool.clear()
  await measureTools(workload.first.name)
  let previousDeltas = new Map<Tool, string[]>()
  for (const change of workload.changes) {
    // This also keeps a large delta from making the next backup a full one (`deltas.maxSize`).
    for (const [tool, paths] of previousDeltas) await tool.removeBackupFiles(paths)
    await change.apply()
    previousDeltas = await measureTools(change.name)
    await change.undo?.()
  }
  if (isResticPart)
    await measureRestores(fixture, workload, { full: ids[0] as string, delta: ids.at(-1) as string }, round)
}

/** Measures `holdfast restore` of both recovery points. */
async function measureRestores(
  fixture: Fixture,
  { source }: Workload,
  ids: { full: string; delta: string },
  round: number,
): Promise<void> {
  const { holdfast } = fixture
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

const alternate = <T>(items: T[], turn: number): T[] => (turn % 2 ? items.toReversed() : items)

function record({ bench, log }: Fixture, round: number, names: [string, string], sample: Sample): void {
  const key = names.join(': ')
  log.set(key, [...(log.get(key) ?? []), sample])
  const stored = sample.bytes ? `, ${(sample.bytes / 1e6).toFixed(3)} MB` : ''
  bench.say(`round ${round + 1} of ${bench.rounds}: ${key} ${sample.seconds.toFixed(2)} s${stored}`)
}

/** @param ids - Receives the ID of each new recovery point. */
function openHoldfast(
  { bench, holdfast, repository }: Fixture,
  workload: Workload,
  name: Exclude<ToolName, 'restic'>,
  ids: string[],
): Tool {
  const source = name === 'Holdfast' ? workload.source : `whole-${workload.source}`
  const points = join(repository, 'holdfast/v1', source)
  return {
    name,
    repository,
    clear: () => rm(points, { recursive: true, force: true }),
    async backUp() {
      ids.push((await holdfast.run<BackupResult>('backup', source)).id)
      return {}
    },
    async requireDelta(scenario) {
      const { parents, consistency }: Manifest = JSON.parse(
        await readFile(join(points, ids.at(-1) as string, 'manifest.json'), 'utf8'),
      )
      const fail = (reason: string) => new Error(`Cannot measure "${scenario}": the backup of ${source} ${reason}`)
      if (parents.length === 0)
        throw fail('is a full backup instead of a delta. See src/core/points/delta-policy.ts for the possible causes')
      if (name !== 'Holdfast' || 'root' in workload.data) return
      const { skippedPages = 0, readPages = 0, readWhole = {} } = consistency.pages ?? {}
      const reasons = Object.entries(readWhole).map(([table, reason]) => `read all of ${table}, because ${reason}`)
      if (reasons.length > 0) throw fail(reasons.join(', and '))
      if (skippedPages === 0) throw fail('skipped no pages. Small tables are always read whole, so try a larger --size')
      bench.say(`${scenario}: read ${readPages} pages, and skipped ${skippedPages}`)
    },
    // Audit records must stay, because they form a chain.
    removeBackupFiles: (paths) =>
      Promise.all(paths.filter((path) => path.startsWith(`${points}/`)).map((path) => rm(path))),
  }
}

export function openRestic({ bench: { dir, signal } }: Pick<Fixture, 'bench'>, { source, data }: Workload): Tool {
  const [repository, cache, program] = [
    join(dir, `restic-${source}`),
    join(dir, `restic-${source}-cache`),
    findProgram('restic'),
  ]
  const env = {
    RESTIC_REPOSITORY: repository,
    RESTIC_CACHE_DIR: cache,
    RESTIC_PASSWORD: 'a passphrase of the benchmarks',
  }
  const restic = (...args: string[]) => run({ program, args: ['--quiet', ...args], env }, { signal })
  const backUpDump = async (cluster: Cluster) => {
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
    backUp: () => ('cluster' in data ? backUpDump(data.cluster) : restic('backup', data.root).then(() => ({}))),
    removeBackupFiles: (paths) => Promise.all(paths.map((path) => rm(path))),
  }
}

/**
 * The time after a command in which the servers' CPU time is still counted. PostgreSQL's is visible only after a
 * session has ended.
 */
const SETTLE_MS = 300

/** Measures the wall time of a command, its loopback traffic, and the CPU time of the command and of the servers. */
async function measureCommand(fixture: Fixture, command: () => Promise<CpuByProcess>): Promise<Sample> {
  const { dir, signal } = fixture.bench
  // Otherwise the command's first fsync could wait for the writes of the preparation.
  await run({ program: 'sync', args: ['--file-system', dir] }, { signal })
  const before = await readCpuByProcess(fixture)
  const sentBefore = await readLoopbackBytes()
  const from = performance.now()
  const separate = await command()
  const seconds = (performance.now() - from) / 1000
  const sentBytes = (await readLoopbackBytes()) - sentBefore
  await delay(SETTLE_MS, undefined, { signal })
  const after = await readCpuByProcess(fixture)
  const cpu = Object.fromEntries(Object.entries(after).map(([name, total]) => [name, total - (before[name] ?? 0)]))
  const commandCpu = Object.values(separate).reduce((rest, part) => rest - part, cpu['command'] ?? 0)
  return { seconds, bytes: 0, sentBytes, cpu: { ...cpu, ...separate, command: commandCpu } }
}

/**
 * Returns the bytes that the loopback interface has carried. Both tools reach PostgreSQL over TCP on this interface, so
 * the growth during a command is an upper bound of the bytes that the server sent. It also includes the queries, the
 * packet headers, Holdfast's traffic with Temporal, and the loopback traffic of unrelated processes. Pipes and the
 * repository are not counted.
 */
async function readLoopbackBytes(): Promise<number> {
  const [, bytes] = /^\s*lo:\s*(\d+)/m.exec(await readFile('/proc/net/dev', 'utf8')) ?? []
  if (!bytes)
    throw new Error('Cannot count the bytes that the server sends: /proc/net/dev does not list the interface lo')
  return Number(bytes)
}

/** Returns the CPU seconds that each group of processes has used since its start. */
async function readCpuByProcess({ holdfast, postmasters }: Fixture): Promise<CpuByProcess> {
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
    PostgreSQL: sum((await Promise.all(postmasters.map(listProcessTree))).flat()),
  }
}

/** Returns the size in bytes of each file below `dir`, by path. */
export async function listFileSizes(dir: string): Promise<Map<string, number>> {
  const entries = await readdir(dir, { recursive: true, withFileTypes: true })
  const paths = entries.filter((entry) => entry.isFile()).map(({ parentPath, name }) => join(parentPath, name))
  return new Map(await Promise.all(paths.map(async (path) => [path, (await stat(path)).size] as const)))
}
