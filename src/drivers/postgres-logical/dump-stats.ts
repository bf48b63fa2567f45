/** Runs measure-program.ts on pg_dump's output, and converts the statistics of dumps to those of a manifest. */
import { json } from 'node:stream/consumers'
import { fileURLToPath } from 'node:url'
import type { DatabaseContent } from '../../core/records.ts'
import { describeEntry } from '../../postgres/dump-toc.ts'
import { startChain } from '../../process/pipeline.ts'
import type { Command } from '../../process/command.ts'
import { nodeCommand } from '../../process/compile-cache.ts'
import { type DumpStats, hashEntries } from './dump/measure-archive.ts'

/** Identifies the digest method in the manifest. Digests from different methods cannot be compared. */
const DIGEST_METHOD = 'copy-1'

const PROGRAM = fileURLToPath(new URL('./measure-program.ts', import.meta.url))

const measureCommand = (mode: 'archive' | 'rows'): Command => nodeCommand(PROGRAM, [mode])

/** Runs a dump, discards its output and returns its content statistics. */
export const measureDump = async (dump: Command, signal: AbortSignal, unrestorable?: readonly string[]): Promise<DatabaseContent> =>
  mergeDumpStats([await runForJson<DumpStats>([dump, measureCommand('archive')], signal)], unrestorable)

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
