/** Finds a requested table that no recovery point has, and suggests the name that was meant. */
import { errors } from '../../core/errors.ts'
import { newestFirst } from '../../core/points/selection-rules.ts'
import { countTableRows, matchTables } from '../../core/points/table-history.ts'
import type { PointSummary } from '../../core/records/schemas.ts'
import { quoteShellArg } from '../../core/shell.ts'
import { suggestName } from '../../core/spelling.ts'
import { mapConcurrently } from '../../util/concurrency/parallel.ts'
import type { Catalog, CatalogProvider } from './catalog.ts'

/** A name as it was typed. `quoted` is a known name that differs only in its capitals. */
interface UnknownTable {
  table: string
  quoted?: string
  known: string[]
}

type StoredPoint = PointSummary & { catalog: Catalog }

/**
 * Lists the recovery points, newest first. Returns undefined if a record is untrusted, because the run explains that
 * better.
 */
export async function listStoredPoints(
  { catalog: open }: CatalogProvider,
  repositories: readonly string[],
  source: string,
) {
  const listings = await mapConcurrently(repositories, async (repository) => {
    const catalog = await open(repository)
    const { points, problems } = await catalog.scan(source)
    return { problems, points: points.map((point): StoredPoint => ({ ...point, catalog })) }
  })
  return listings.some(({ problems }) => problems.length > 0)
    ? undefined
    : listings.flatMap(({ points }) => points).sort(newestFirst)
}

/**
 * Returns the first of `tables` that none of the recovery points has, with their table names. Undefined if a manifest
 * lists no tables.
 */
export async function findUnknownTable(
  points: readonly StoredPoint[],
  tables: readonly string[],
  signal: AbortSignal,
): Promise<UnknownTable | undefined> {
  const known = new Set<string>()
  let missing = tables
  for (const { catalog, source, id } of points) {
    signal.throwIfAborted()
    const { manifest } = await catalog.readManifest(source, id)
    if (!manifest.content) return undefined
    for (const name of countTableRows(manifest.content).keys()) known.add(name)
    const omitted = (manifest.omissions ?? []).flatMap(({ names }) => names)
    missing = missing.filter(
      (table) => matchTables(table, known).length === 0 && !omitted.some((name) => isSimilar(table, name)),
    )
    if (missing.length === 0) return undefined
  }

  // A name without a schema is compared with the names without theirs.
  const [table = ''] = missing
  const quoted = [...known].find((name) => isSimilar(table, name))
  return {
    table,
    quoted,
    known: [...known].map((name) => (table.includes('.') ? name : stripSchema(name))),
  }
}

/** Returns true if two names of tables differ only in quotes, case or a missing schema. */
function isSimilar(typed: string, name: string): boolean {
  const simplify = (text: string) => `.${text.replace(/["\s]/g, '').toLowerCase()}`
  return simplify(name).endsWith(simplify(typed))
}

const stripSchema = (name: string): string => name.slice(name.indexOf('.') + 1)

/**
 * Returns a NOT_FOUND error.
 *
 * @param subject - The start of the message, which continues with `table "NAME"`.
 * @param advice - What to do if no similar name was meant.
 */
export const unknownTableError = ({ table, quoted, known }: UnknownTable, subject: string, advice: string) =>
  errors.notFound(`${subject} table "${table}"`, {
    object: table,
    next: quoted
      ? `write capitals in double quotes: --table ${quoteShellArg(quoted)}`
      : suggestName(table, known, advice),
    details: { isUnknownName: true },
  })
