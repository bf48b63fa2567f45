import { HoldfastError } from '../../core/errors.ts'
import type { Manifest } from '../../core/records.ts'
import type { ArtifactSource } from '../driver.ts'
import { type TocEntry, qualifiedEntryName } from './archive-head.ts'
import { readTocEntries, findSplitArchive, sizesByEntry } from './pieces.ts'

const DATA_KINDS = new Set(['TABLE DATA', 'BLOBS', 'BLOB METADATA', 'MATERIALIZED VIEW DATA'])
export const isDataKind = (kind: string): boolean => DATA_KINDS.has(kind)

/**
 * Resolves table names to qualified names, and adds their partitions and inheriting tables. A name is `schema.table`, or just the table if
 * that is unique.
 *
 * @throws INPUT_INVALID if a name is unknown or ambiguous.
 */
export function resolveTableNames(
  entries: readonly TocEntry[],
  names: readonly string[],
  { source, id }: Pick<Manifest, 'source' | 'id'>,
): Set<string> {
  const tables = entries.filter(({ kind }) => kind === 'TABLE')
  // For an extension's table, a dump has only the data entry.
  const known = [...tables, ...entries.filter(({ kind }) => kind === 'TABLE DATA')]
  const found = new Set<string>()
  for (const name of names) {
    const [, schema, table] = (QUALIFIED_NAME.exec(name) ?? []).map((part) => part && parseIdentifier(part))
    const called = [...new Set(known.filter((one) => one.name === table && one.schema === (schema ?? one.schema)).map(qualifiedEntryName))]
    const [one] = called
    if (!one || called.length > 1)
      throw new HoldfastError('INPUT_INVALID', `${source}/${id} has ${called.length > 1 ? 'several tables' : 'no table'} ${name}`, {
        object: name,
        next: `write it as holdfast show ${source} ${id} lists it. If it was dropped before this backup, name an older recovery point: holdfast list ${source}`,
      })
    found.add(one)
  }
  const byId = new Map(tables.map((table) => [table.id, qualifiedEntryName(table)]))
  const links = entries
    .filter(({ kind }) => kind === 'TABLE' || kind === 'TABLE ATTACH')
    .flatMap((entry) => entry.needs.map((needed) => ({ parent: byId.get(needed), child: qualifiedEntryName(entry) })))
  const children = Map.groupBy(links, ({ parent }) => parent)
  for (const table of found) for (const { child } of children.get(table) ?? []) found.add(child)
  return found
}

export const isDataOfTables = (tables: ReadonlySet<string>, entry: TocEntry): boolean =>
  entry.kind === 'TABLE DATA' && tables.has(qualifiedEntryName(entry))

/** Returns the ids of the data entries for the named tables. */
export function findDataEntryIds(entries: readonly TocEntry[], names: readonly string[], manifest: Manifest): Set<number> {
  const tables = resolveTableNames(entries, names, manifest)
  return new Set(entries.filter((entry) => isDataOfTables(tables, entry)).map(({ id }) => id))
}

/** Returns the fraction of the dump, from 0 to 1, that must be read to restore the named tables. */
export async function estimateDumpFraction(manifest: Manifest, source: ArtifactSource, names: readonly string[]): Promise<number> {
  const pieces = findSplitArchive(manifest)
  if (!pieces) return 1
  const sizes = sizesByEntry(pieces.data)
  const ids = [...findDataEntryIds(await readTocEntries(pieces, source), names, manifest)]
  return ids.flatMap((id) => sizes.get(id) ?? []).reduce((sum, bytes) => sum + bytes, 0) / manifest.sizeBytes
}

const QUALIFIED_NAME = /^(?:("(?:[^"]|"")+"|[^".]+)\.)?("(?:[^"]|"")+"|[^".]+)$/
const parseIdentifier = (part: string): string =>
  part.startsWith('"') ? part.slice(1, -1).replaceAll('""', '"') : part.replace(/[A-Z]/g, (letter) => letter.toLowerCase())
