/** Runs measure-program.ts on pg_dump's output, so that a backup gets its content statistics without reading the source twice. */
import { link, readFile, writeFile } from 'node:fs/promises'
import { json } from 'node:stream/consumers'
import { fileURLToPath } from 'node:url'
import { ignoreErrno } from '../../core/errors.ts'
import type { DatabaseContent } from '../../core/records.ts'
import { describeEntry } from '../../postgres/dump-toc.ts'
import { startChain } from '../../process/pipeline.ts'
import type { Command } from '../../process/command.ts'
import { nodeCommand } from '../../process/compile-cache.ts'
import { until } from '../../process/wait.ts'
import { pathExists } from '../../repository/stores/missing-files.ts'
import { type DumpStats, hashEntries } from './dump/measure-archive.ts'

/** Identifies the digest method in the manifest. Digests from different methods cannot be compared. */
const DIGEST_METHOD = 'copy-1'

const PROGRAM = fileURLToPath(new URL('./measure-program.ts', import.meta.url))

/** Returns the command that runs the child process measure-program.ts. See that file for the modes and their arguments. */
export const measureCommand = (mode: 'pass' | 'cut' | 'only' | 'folder' | 'rows', ...args: string[]): Command =>
  nodeCommand(PROGRAM, [mode, ...args])

/** Waits until pg_dump has written its table of contents, and so holds all table locks. Returns the OIDs of the dumped tables. */
export async function waitForToc(file: string, signal: AbortSignal): Promise<number[]> {
  const begun = `${file}.begun`
  await until(() => pathExists(begun), { timeoutMs: TOC_TIMEOUT_MS, everyMs: 5, label: 'pg_dump to write its table of contents', signal })
  return JSON.parse(await readFile(begun, 'utf8')) as number[]
}

/**
 * Tells the child process that reads pg_dump's output whether the dump should be stored. The child process waits until this function writes
 * the decision to `<file>.answer`. Only the first call takes effect.
 */
export async function sendAnswer(file: string, shouldStore: boolean): Promise<void> {
  await writeFile(`${file}.partial-answer`, shouldStore ? 'store' : 'stop')
  await link(`${file}.partial-answer`, `${file}.answer`).catch(ignoreErrno('EEXIST'))
}

/** The time limit for pg_dump to write its table of contents. The limit is long because pg_dump must first read the whole schema. */
export const TOC_TIMEOUT_MS = 24 * 3_600_000

export const readDumpStats = async (file: string): Promise<DumpStats> => JSON.parse(await readFile(file, 'utf8')) as DumpStats

/** Runs a dump, discards its output and returns its content statistics. */
export const measureDump = async (dump: Command, signal: AbortSignal, unrestorable?: readonly string[]): Promise<DatabaseContent> =>
  mergeDumpStats([await runForJson<DumpStats>([dump, measureCommand('only')], signal)], unrestorable)

/** Returns the row count and digest of a command's COPY output. */
export const measureRows = (copy: Command, signal: AbortSignal) =>
  runForJson<Pick<DatabaseContent['tables'][string], 'rows' | 'digest'>>([copy, measureCommand('rows')], signal)

async function runForJson<T>(programs: Command[], signal: AbortSignal): Promise<T> {
  const chain = startChain(programs, { signal })
  return (await json(chain.stdout).finally(() => chain.stop())) as T
}

/**
 * Merges the statistics of all archives from one snapshot, since definitions and rows may be in different archives.
 *
 * @param unrestorable - The entries to leave out of the schema hash, as `describeEntry` names them.
 */
export function mergeDumpStats(archives: readonly DumpStats[], unrestorable: readonly string[] = []): DatabaseContent {
  const skipped = new Set(unrestorable)
  const definitions = archives.find(({ schema }) => schema !== '')?.entries ?? []
  const merge = <K extends keyof DumpStats>(key: K) => Object.assign({}, ...archives.map((archive) => archive[key])) as DumpStats[K]
  const [tables, sequences, increments] = [merge('tables'), merge('sequences'), merge('increments')]
  const inheritingTables = new Set(archives.flatMap((archive) => archive.inheritingTables))
  const partitionParents = merge('partitionParents')
  return {
    digestMethod: DIGEST_METHOD,
    ...(Object.keys(partitionParents).length > 0 && { partitionParents }),
    tables: Object.fromEntries(
      Object.entries(tables).map(([name, { columns, ...table }]) => [name, inheritingTables.has(name) ? { ...table, columns } : table]),
    ),
    sequences: Object.fromEntries(
      Object.entries(sequences).map(([name, { last, called }]) => {
        const increment = increments[name] ?? '1'
        return [name, { value: String(BigInt(last) + (called ? BigInt(increment) : 0n)), increment }]
      }),
    ),
    largeObjects: archives.find(({ largeObjects }) => largeObjects.count > 0)?.largeObjects ?? { count: 0, digest: '' },
    schema: hashEntries(definitions.filter((entry) => !skipped.has(describeEntry(entry)))),
  }
}
