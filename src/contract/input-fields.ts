/** Schemas of the fields that the inputs of several workflows share. */
import { z } from 'zod'
import { didYouMean } from '../core/spelling.ts'
import { parseTime } from '../core/time/parse-time.ts'
import { FALLBACK_TAG, IMPORTED_TAG } from '../core/points/ids.ts'

export const source = z.string().min(1, 'use the name of a source in holdfast.yaml, like orders')
export const group = z.string().min(1, 'use the name of a group in failoverGroups of holdfast.yaml, like orders')
export const person = z
  .string()
  .min(1, 'specify the name of a person, like ana')
  .describe('who starts the run; not authenticated')
/** The requester in a run whose input has no name. Its audit record has the identity of the Temporal client. */
export const UNKNOWN_REQUESTER = 'unknown'
export const optionalPerson = person.default(UNKNOWN_REQUESTER)
export const reason = z.string().min(1, 'specify a reason, which is stored in the audit log')
/** Every public workflow accepts these fields. The page, the API and MCP set `requestedBy` from the login. */
export const requester = {
  requestedBy: person.optional(),
  reason: reason.optional().describe('why the run is started'),
}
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
/**
 * The error message must not quote the value, which may be a password. See src/config/restore-credentials.ts for the
 * allowed files.
 */
export const credentials = z
  .string()
  .regex(
    /^\$\{file:[\w./-]{1,255}\}$/,
    'credentials must be a file reference, because Temporal stores the input of a run. Write them to the file credentials/SOURCE next to the holdfast.yaml of the worker, and pass ${file:SOURCE}',
  )
  .optional()
  .describe(
    "privileged login for this run instead of restore.connection: a file in the worker's credentials folder, like ${file:orders}",
  )
export const confirm = z
  .string()
  .optional()
  .describe('do not wait for a confirmation: the fingerprint that the preview prints')
/** The fields of a request that a person may have to confirm. */
export const confirmable = {
  reason: reason
    .optional()
    .describe('why the run is started; shown to the person who confirms it, and stored in the audit log'),
  confirmWithinSeconds: z
    .number()
    .int()
    .min(1)
    .max(86_400)
    .default(3600)
    .describe('how long the run waits for a confirmation'),
}
export const shortDuration = z.string().regex(/^\d{1,2}[sm]$/, 'write up to 99 seconds or minutes, like 15m')
export const duration = z.string().regex(/^\d+[smhd]$/, 'write a duration as a number and s, m, h or d, like 15m')
/** A version becomes part of a migration's command, so it must not be able to add an option, a shell command or SQL. */
const SCHEMA_VERSION = 'write a version with letters, digits and . _ + -, like 3 or 2026.1'
export const schemaVersion = z.union([
  z.string().regex(/^\w+([.+-]\w+)*$/, SCHEMA_VERSION),
  z.number().nonnegative(SCHEMA_VERSION),
])

export const TIMELINE = 'a timeline must be a whole number from 1, like 2'
const SEQUENCE = 'a sequence must be an event sequence number, like 12345'
/** A time in any form that {@link parseTime} accepts. The parsed value is in ISO 8601, with its offset. */
export const time = z
  .string('write a time as a text, like 2026-01-15T12:00:00+01:00')
  .overwrite((text) => parseTime(text).time ?? text)
  .superRefine((text, context) => {
    const { problem } = parseTime(text)
    if (problem) context.addIssue(problem)
  })
export const asOf = time
  .optional()
  .describe('read the repositories as they were at this time; needs S3 buckets with versioning')
export const sequence = z.number(SEQUENCE).int(SEQUENCE).nonnegative(SEQUENCE)

/** The target of a point-in-time recovery. Exactly one field must be set, apart from the optional `timeline`. */
export const pitrTarget = z
  .strictObject({
    time: time.optional(),
    lsn: z
      .string()
      .regex(/^[0-9A-F]+\/[0-9A-F]+$/i, 'an lsn must be a position in the WAL, like 16/B374D848')
      .optional(),
    xid: z.string().regex(/^\d+$/, 'an xid must be the number of a transaction, like 7431').optional(),
    name: z.string().optional(),
    sequence: sequence.optional(),
    endOfLog: z.literal(true).optional(),
    timeline: z.number(TIMELINE).int(TIMELINE).positive(TIMELINE).optional(),
  })
  .refine(
    ({ timeline: _, ...targets }) => Object.values(targets).filter((value) => value !== undefined).length === 1,
    'specify exactly one of time, lsn, xid, name, sequence, endOfLog',
  )

/**
 * The input values that only a parent workflow may set, by field. They discard a standby's data, lift the quota and the
 * queue order of a backup, or change how it is replicated, verified and pruned.
 */
const INTERNAL_VALUES: Record<string, unknown[]> = {
  isReadBack: [true],
  discardOldData: [true],
  kind: ['pre_restore', 'recovered', 'post_restore', 'post_failover'],
  tags: [FALLBACK_TAG, IMPORTED_TAG],
}

/**
 * Returns the reason to refuse a valid input that comes from a client or a schedule, or undefined if it has no internal
 * value.
 */
export function findInternalValue(input: Record<string, unknown>): string | undefined {
  for (const [field, internal] of Object.entries(INTERNAL_VALUES))
    for (const value of [input[field]].flat())
      if (internal.includes(value))
        return `the value ${value} of ${field} is internal: only Holdfast's own workflows may set it`
  return undefined
}

/**
 * Validates the input of a workflow or an update. `problem` lists the invalid fields, and suggests the nearest field for
 * each unknown one.
 */
export function parseFields<Schema extends z.ZodType>(
  schema: Schema,
  input: unknown,
): { data?: z.output<Schema>; problem?: string } {
  const { data, error } = schema.safeParse(input, { error: describeUnknownFields })
  return { data, problem: error && z.prettifyError(error) }
}

function describeUnknownFields(issue: z.core.$ZodRawIssue): string | undefined {
  if (issue.code !== 'unrecognized_keys' || !(issue.inst instanceof z.ZodObject)) return undefined
  const known = Object.keys(issue.inst.shape)
  const describe = (key: string) => [`Unrecognized key: "${key}"`, didYouMean(key, known)].filter(Boolean).join(';')
  return issue.keys.map(describe).join('\n✖ ')
}
