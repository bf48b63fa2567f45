/** The parts of records that locate a backup or an event in the history of a PostgreSQL cluster. */
import { z } from 'zod'

const isoTime = z.iso.datetime({ offset: true })
const lsn = z.string().regex(/^[0-9A-F]{1,8}\/[0-9A-F]{1,8}$/i)

/** See {@link TimelinePosition}. */
export const timelinePositionSchema = z.object({
  systemId: z.string(),
  timeline: z.number().int(),
  lsn,
  /** The ancestors of the timeline, oldest first, as in its history file. Absent if they are unknown. */
  forks: z.array(z.object({ timeline: z.number().int(), lsn })).optional(),
  /** True if the server was a standby. The position is then its last restartpoint, and its data can be later. */
  isStandby: z.literal(true).optional(),
})
/** A position in the history of a PostgreSQL cluster. */
export type TimelinePosition = z.infer<typeof timelinePositionSchema>

const lostWritesSchema = z.object({
  /** The failover group, its old primary, and the timeline of that primary. */
  group: z.string(),
  site: z.string(),
  timeline: z.number().int(),
  /** The period in which it may have committed them. A rebuild narrows that to the first and the last commit. */
  from: isoTime,
  to: isoTime,
  /** Set once the site was rebuilt. Without `transactions`, its writes could not be counted. */
  rebuild: z
    .object({
      transactions: z.number().int().optional(),
      /** The repository and the key prefix of the exported rows. */
      exported: z.object({ repository: z.string(), prefix: z.string() }).optional(),
    })
    .optional(),
})
/** The writes of an old primary that a failover has discarded, or may have. */
export type LostWritesRecord = z.infer<typeof lostWritesSchema>

/** See {@link TimelineSighting}. */
export const timelineSightingSchema = timelinePositionSchema.extend({
  at: isoTime,
  /**
   * True if the timeline was seen in the WAL archive and not on a server. `at` is then the time of its last segment.
   */
  isArchived: z.literal(true).optional(),
  lostWrites: lostWritesSchema.optional(),
})
/** Evidence that a timeline was in use at the time `at`. */
export type TimelineSighting = z.infer<typeof timelineSightingSchema>
