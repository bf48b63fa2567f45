/** The schema of the record that a verification writes. docs/format.md specifies it. */
import { z } from 'zod'
import { VERIFICATION_DEPTHS } from '../points/verification-depths.ts'
import { checkResultSchema, defineRecord, hex, isoTime } from './schemas.ts'

/** The record of one verification of a recovery point. */
export const verificationRecordSchema = defineRecord('verification', {
  source: z.string(),
  id: z.string(),
  depth: z.enum(VERIFICATION_DEPTHS),
  /**
   * Set if the recovery point was applied to a warm standby. The depth is then `list`, because most objects were not
   * read.
   */
  method: z.literal('warm-standby').optional(),
  /**
   * With `method`: a recovery point that has the same schema, and was verified from scratch. Only then does the record
   * count.
   */
  schemaVerifiedIn: z.string().optional(),
  ok: z.boolean(),
  startedAt: isoTime,
  completedAt: isoTime,
  seconds: z.number(),
  location: z.string(),
  /** BLAKE3 of the verified manifest. */
  manifestDigest: hex,
  checks: z.array(checkResultSchema),
  /** Set if the record is about the archived WAL, and not about the recovery point. It then has no checks. */
  walReplay: z
    .object({
      ok: z.boolean(),
      at: isoTime,
      since: isoTime,
      until: isoTime.optional(),
      seconds: z.number(),
      damagedAfter: isoTime.optional(),
      problem: z.string().optional(),
    })
    .optional(),
  workflowId: z.string(),
  runId: z.string(),
})
/** The record of one verification of a recovery point. */
export type VerificationRecord = z.infer<typeof verificationRecordSchema>
