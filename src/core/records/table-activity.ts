/** Schemas of the manifest fields that record the writes to tables. docs/format.md specifies them. */
import { z } from 'zod'

const isoTime = z.iso.datetime({ offset: true })

export const rowCountersSchema = z.object({
  /** Changes whenever the statistics start again. Only counters of the same epoch are comparable. */
  epoch: z.string(),
  /** The OID of each table in `content.tables`, and its numbers of inserted, updated and deleted rows. */
  tables: z.record(z.string(), z.tuple([z.number(), z.number(), z.number(), z.number()])),
})
/** PostgreSQL's cumulative statistics just before the snapshot of a dump. */
export type RowCounters = z.infer<typeof rowCountersSchema>

export const tableFilesSchema = z.record(z.string(), z.tuple([z.number(), z.number(), z.number()]))
/** The OID of each table, its file node and the OID of its parent. 0 stands for no file, or for no parent. */
export type TableFiles = z.infer<typeof tableFilesSchema>

const writeSampleSchema = z.object({
  table: z.string(),
  kind: z.enum(['deleted', 'updated']),
  /** The approximate number of deleted or updated rows. */
  rows: z.number(),
  /** The times of the two backups. */
  since: isoTime,
  at: isoTime,
})
/** The deletions or the updates in one table between two consecutive backups. */
export type WriteSample = z.infer<typeof writeSampleSchema>

const tableChangeSchema = writeSampleSchema.extend({
  /** The first recovery point with the change, and the last one without it. */
  id: z.string(),
  heldId: z.string(),
  /** The rows of the table before the change. */
  before: z.number(),
})
/** Deletions or updates that are far outside the history of their table. */
export type TableChange = z.infer<typeof tableChangeSchema>
/** An unusual change in a listing. `isHeld` is false if the limits on holds leave no room for its recovery point. */
export type ListedTableChange = TableChange & { isHeld: boolean }

export const writeHistorySchema = z.object({
  /** The time of the first backup in this history. */
  since: isoTime,
  /** The largest recent writes of each table. */
  samples: z.array(writeSampleSchema),
  /** The unusual changes that are neither repaired, accepted nor expired, in the order of their claim to a hold. */
  changes: z.array(tableChangeSchema),
})
/** The history of the deletions and updates in the tables of a database. See table-changes.ts. */
export type WriteHistory = z.infer<typeof writeHistorySchema>
