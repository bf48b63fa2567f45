/** Schemas of the fields that the inputs of several workflows share. */
import { z } from 'zod'

export const source = z.string().min(1, 'use the name of a source in holdfast.yaml, like orders')
export const group = z.string().min(1, 'use the name of a group in failoverGroups of holdfast.yaml, like orders')
export const person = z.string().min(1, 'specify the name of a person, like ana').describe('who starts the run; not authenticated')
export const reason = z.string().min(1, 'specify a reason, which is stored in the audit log')
export const repository = z
  .string()
  .min(1, 'use the name of a repository in holdfast.yaml, like dr')
  .optional()
  .describe('the repository to read from; by default that of the source, or a replica if that is unavailable')
export const pointRef = z.string().min(1, 'use the id of a recovery point, like 20251018_214530_manual, or latest')
export const set = z.string().min(1, 'use the name of a set in holdfast.yaml, like everything')
export const scenario = z
  .string()
  .min(1, 'use the name of a scenario in holdfast.yaml, like region-failure')
  .optional()
  .describe('the scenario whose objectives apply; by default the source or failover group sets them')
export const retrieve = z
  .boolean()
  .default(false)
  .describe('retrieve recovery points from an archive storage class first, which takes hours')
/** The error message must not quote the value, which may be a password. See src/config/restore-credentials.ts for the allowed files. */
export const credentials = z
  .string()
  .regex(
    /^\$\{file:[\w./-]{1,255}\}$/,
    'credentials must be a file reference, because Temporal stores the input of a run. Write them to the file credentials/SOURCE next to the holdfast.yaml of the worker, and pass ${file:SOURCE}',
  )
  .optional()
  .describe("privileged login for this run instead of restore.connection: a file in the worker's credentials folder, like ${file:orders}")
/** The fields of a request that a person may have to confirm. */
export const confirmable = {
  reason: reason.optional().describe('why the run is started; shown to the person who confirms it, and stored in the audit log'),
  confirmWithinSeconds: z.number().int().min(1).max(86_400).default(3600).describe('how long the run waits for a confirmation'),
}
export const shortDuration = z.string().regex(/^\d{1,2}[sm]$/, 'write up to 99 seconds or minutes, like 15m')
export const duration = z.string().regex(/^\d+[smhd]$/, 'write a duration as a number and s, m, h or d, like 15m')
/** A version becomes part of a migration's command, so it must not be able to add an option, a shell command or SQL. */
const SCHEMA_VERSION = 'write a version with letters, digits and . _ + -, like 3 or 2026.1'
export const schemaVersion = z.union([z.string().regex(/^\w+([.+-]\w+)*$/, SCHEMA_VERSION), z.number().nonnegative(SCHEMA_VERSION)])

const TIME = 'write a time with its offset, like 2026-01-15T12:00:00+01:00'
export const TIMELINE = 'a timeline must be a whole number from 1, like 2'
const SEQUENCE = 'a sequence must be an event sequence number, like 12345'
export const time = z.iso.datetime({ offset: true, error: TIME })
export const asOf = time.optional().describe('read the repositories as they were at this time; needs S3 buckets with versioning')
export const sequence = z.number(SEQUENCE).int(SEQUENCE).nonnegative(SEQUENCE)
