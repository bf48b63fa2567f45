import { HoldfastError } from '../../core/errors.ts'
import type { Manifest } from '../../core/records.ts'
import type { ArtifactSource } from '../driver.ts'
import { type Entry, sqlNameOf } from './archive-head.ts'
import { entriesOf, piecesOf, sizesByEntry } from './pieces.ts'

const ROWS = new Set(['TABLE DATA', 'BLOBS', 'BLOB METADATA', 'MATERIALIZED VIEW DATA'])
export const isRows = (kind: string): boolean => ROWS.has(kind)

/**
 * Resolves table names to qualified names, and adds their partitions and inheriting tables. A name is `schema.table`, or just the table if
 * that is unique.
 *
 * @throws INPUT_INVALID if a name is unknown or ambiguous.
 */
export function tablesCalled(
  entries: readonly Entry[],
  names: readonly string[],
  { source, id }: Pick<Manifest, 'source' | 'id'>,
): Set<string> {
  const tables = entries.filter(({ kind }) => kind === 'TABLE')
  // For an extension's table, a dump has only the data entry.
  const known = [...tables, ...entries.filter(({ kind }) => kind === 'TABLE DATA')]
  const found = new Set<string>()
  for (const name of names) {
    const [, schema, table] = (NAME.exec(name) ?? []).map((part) => part && bare(part))
    const called = [...new Set(known.filter((one) => one.name === table && one.schema === (schema ?? one.schema)).map(sqlNameOf))]
    const [one] = called
    if (!one || called.length > 1)
      throw new HoldfastError('INPUT_INVALID', `${source}/${id} has ${called.length > 1 ? 'several tables' : 'no table'} ${name}`, {
        object: name,
        next: `write it as holdfast show ${source} ${id} lists it. If it was dropped before this backup, name an older recovery point: holdfast list ${source}`,
      })
    found.add(one)
  }
  const byId = new Map(tables.map((table) => [table.id, sqlNameOf(table)]))
  const links = entries
    .filter(({ kind }) => kind === 'TABLE' || kind === 'TABLE ATTACH')
    .flatMap((entry) => entry.needs.map((needed) => ({ parent: byId.get(needed), child: sqlNameOf(entry) })))
  const children = Map.groupBy(links, ({ parent }) => parent)
  for (const table of found) for (const { child } of children.get(table) ?? []) found.add(child)
  return found
}

export const holdsRowsOf = (tables: ReadonlySet<string>, entry: Entry): boolean =>
  entry.kind === 'TABLE DATA' && tables.has(sqlNameOf(entry))

/** Returns the ids of the data entries for the named tables. */
export function rowsOf(entries: readonly Entry[], names: readonly string[], manifest: Manifest): Set<number> {
  const tables = tablesCalled(entries, names, manifest)
  return new Set(entries.filter((entry) => holdsRowsOf(tables, entry)).map(({ id }) => id))
}

/** Returns the fraction of the dump, from 0 to 1, that must be read to restore the named tables. */
export async function shareOf(manifest: Manifest, source: ArtifactSource, names: readonly string[]): Promise<number> {
  const pieces = piecesOf(manifest)
  if (!pieces) return 1
  const sizes = sizesByEntry(pieces.data)
  const ids = [...rowsOf(await entriesOf(pieces, source), names, manifest)]
  return ids.flatMap((id) => sizes.get(id) ?? []).reduce((sum, bytes) => sum + bytes, 0) / manifest.sizeBytes
}

const NAME = /^(?:("(?:[^"]|"")+"|[^".]+)\.)?("(?:[^"]|"")+"|[^".]+)$/
const bare = (part: string): string =>
  part.startsWith('"') ? part.slice(1, -1).replaceAll('""', '"') : part.replace(/[A-Z]/g, (letter) => letter.toLowerCase())
