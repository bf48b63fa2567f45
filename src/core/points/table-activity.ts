/** Computes the rows that were inserted, updated and deleted between two dumps, from the counters in their manifests. */
import type { DatabaseContent } from '../records/schemas.ts'
import type { RowCounters } from '../records/table-activity.ts'
import { unquoteKeywords } from '../sql-lexer.ts'

/** Numbers of rows. They are approximate: PostgreSQL reports them late, and also counts writes that were rolled back. */
export interface TableActivity {
  inserted: number
  updated: number
  deleted: number
}

/** The counters of one table in one manifest. `parts` has the table itself or its partitions, by name. */
export interface TableCounters {
  epoch: string
  parts: Map<string, { digest: string; values?: RowCounters['tables'][string] }>
}

/**
 * Groups the counters of a manifest by normalized table name. A partitioned table has the counters of all its
 * partitions.
 */
export function groupCounters(
  { tables, partitionParents = {} }: DatabaseContent,
  counters: RowCounters | undefined,
): Map<string, TableCounters> {
  const groups = new Map<string, TableCounters>()
  if (!counters) return groups
  for (const [part, { digest }] of Object.entries(tables))
    for (let name: string | undefined = part; name !== undefined; name = partitionParents[name]) {
      const table = unquoteKeywords(name)
      const group = groups.get(table) ?? { epoch: counters.epoch, parts: new Map() }
      group.parts.set(part, { digest, values: counters.tables[part] })
      groups.set(table, group)
    }
  return groups
}

/**
 * Returns the writes to a table between two backups. Returns undefined if a backup has no counters, if the statistics
 * have started again, or if the table or a partition was created again.
 */
export function computeActivity(from?: TableCounters, to?: TableCounters): TableActivity | undefined {
  if (!from || !to || from.epoch !== to.epoch) return undefined
  // A partition keeps its counters if it is renamed.
  const byOid = new Map([...from.parts.values()].map(({ values }) => [values?.[0], values]))
  const total = { inserted: 0, updated: 0, deleted: 0 }
  for (const [name, { values }] of to.parts) {
    if (!values) return undefined
    const earlier = byOid.get(values[0])
    if (!earlier && from.parts.has(name)) return undefined
    const [, inserted = 0, updated = 0, deleted = 0] = values.map((value, index) => value - (earlier?.[index] ?? 0))
    if (Math.min(inserted, updated, deleted) < 0) return undefined
    total.inserted += inserted
    total.updated += updated
    total.deleted += deleted
  }
  return total
}

/** Returns true if the digests show that a table has the same rows in two backups. */
export const hasSameRows = (from: TableCounters, to: TableCounters): boolean =>
  from.parts.size === to.parts.size &&
  [...to.parts].every(([name, { digest }]) => from.parts.get(name)?.digest === digest)
