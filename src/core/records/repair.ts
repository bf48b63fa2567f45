/** The schema of a repair, which holds and manifests record. docs/format.md specifies it. */
import { z } from 'zod'

const isoTime = z.iso.datetime({ offset: true })

export const repairSchema = z.object({
  at: isoTime,
  /** The ID of the recovery point that provided the data. */
  from: z.string().optional(),
  /** The same ID, if the source was then equal to that recovery point. */
  restoredId: z.string().optional(),
  /** The repair discarded all writes between this time and `at`. Absent if it changed only a part of the source. */
  replacesAfter: isoTime.optional(),
  /** The number of the last event, if the repair rewound an event store. */
  rewoundTo: z.number().optional(),
  /** The tables of a copy-back. */
  tables: z.array(z.string()).optional(),
  /** The time of the data that a copy-back used. A state from the WAL has no ID that shows it. */
  dataTime: isoTime.optional(),
  /** The ID of the copy-back's own transaction, if the source has WAL. */
  xid: z.number().optional(),
  /** The mistake that was undone in `tables`. `xid`, `lsn` and `time` are those of its last commit. */
  undone: z
    .object({
      xid: z.number(),
      /** Absent in older records. The ID alone is ambiguous after a recovery, or a failover with loss. */
      lsn: z.string().optional(),
      time: isoTime.optional(),
      /** For several transactions: the time of the first, their number, and the values of `--undo` that select them. */
      several: z.object({ since: isoTime, transactions: z.number(), undo: z.array(z.string()) }).optional(),
      /** If set, only the values of these columns were reverted. */
      columns: z.array(z.string()).optional(),
    })
    .optional(),
})
/** A restore in place or a copy-back. */
export type Repair = z.infer<typeof repairSchema>
