/** Runs measure-program.ts on pg_dump's output, and converts the statistics of dumps to the manifest's format. */
import { json } from 'node:stream/consumers'
import { fileURLToPath } from 'node:url'
import type { DatabaseContent } from '../../core/records/schemas.ts'
import { describeEntry } from '../backup/dump-toc.ts'
import { startChain } from '../../util/process/pipeline.ts'
import type { Command } from '../../util/process/command.ts'
import { nodeCommand } from '../../util/process/compile-cache.ts'
import { hashDefinitions, listDefinitions } from '../definitions/list-definitions.ts'
import type { DumpStats } from './measure-archive.ts'
import { unquoteIdentifier } from '../../core/sql-lexer.ts'

/** Identifies the digest method in the manifest. Digests from different methods cannot be compared. */
const DIGEST_METHOD = 'copy-1'

const PROGRAM = fileURLToPath(new URL('./measure-program.ts', import.meta.url))

const measureCommand = (mode: 'archive' | 'rows'): Command => nodeCommand(PROGRAM, [mode])

/** Runs a dump, discards its output and returns its statistics. */
export const measureDump = (dump: Command, signal: AbortSignal): Promise<DumpStats> =>
  runForJson<DumpStats>([dump, measureCommand('archive')], signal)

/** Returns the row count and digest of a command's COPY output. */
export const measureRows = (copy: Command, signal: AbortSignal) =>
  runForJson<Pick<DatabaseContent['tables'][string], 'rows' | 'digest'>>([copy, measureCommand('rows')], signal)

async function runForJson<T>(programs: Command[], signal: AbortSignal): Promise<T> {
  const chain = startChain(programs, { signal })
  return (await json(chain.stdout).finally(() => chain.stop())) as T
}

/**
 * Converts the statistics of a dump to the manifest's format.
 *
 * @param unrestorable - The entries to leave out of the statistics, as `describeEntry` names them.
 */
export function toDatabaseContent(stats: DumpStats, unrestorable: readonly string[] = []): DatabaseContent {
  const { entries, increments, partitionParents, largeObjects } = stats
  const skipped = new Set(unrestorable)
  const omitSkipped = <T>(kind: string, byName: Record<string, T>) =>
    Object.fromEntries(
      Object.entries(byName).filter(
        ([name]) => !skipped.has(describeEntry({ kind, schema: '', name: unquoteIdentifier(name) })),
      ),
    )
  const tables = omitSkipped('TABLE DATA', stats.tables)
  const sequences = omitSkipped('SEQUENCE SET', stats.sequences)
  const inheritingTables = new Set(stats.inheritingTables)
  return {
    digestMethod: DIGEST_METHOD,
    ...(Object.keys(partitionParents).length > 0 && { partitionParents }),
    tables: Object.fromEntries(
      Object.entries(tables).map(([name, { columns, ...table }]) => [
        name,
        inheritingTables.has(name) ? { ...table, columns } : table,
      ]),
    ),
    sequences: Object.fromEntries(
      Object.entries(sequences).map(([name, { last, called }]) => {
        const increment = increments[name] ?? '1'
        return [name, { value: String(BigInt(last) + (called ? BigInt(increment) : 0n)), increment }]
      }),
    ),
    largeObjects,
    schema: hashDefinitions(listDefinitions(entries.filter((entry) => !skipped.has(describeEntry(entry))))),
  }
}
