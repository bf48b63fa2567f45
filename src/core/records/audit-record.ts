/** The schema of the audit log's records. docs/format.md specifies it. */
import { z } from 'zod'
import { defineRecord, hex, isoTime } from './schemas.ts'

/** An entry of the audit log. The entries of each writer are numbered and form a hash chain. */
export const auditRecordSchema = defineRecord('audit', {
  writer: z.string(),
  number: z.number().int().positive(),
  /** BLAKE3 of the previous record. Absent in the first record. */
  previous: hex.optional(),
  at: isoTime,
  /** The workflow type of the recorded run. */
  workflow: z.string(),
  /** The source or failover group that the run worked on, if any. */
  subject: z.string().optional(),
  workflowId: z.string(),
  runId: z.string(),
  outcome: z.string(),
  report: z.unknown(),
})
export type AuditRecord = z.infer<typeof auditRecordSchema>
