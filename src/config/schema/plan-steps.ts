/** Schema of a failover group's `steps`: the user's own steps before the fence and after the promotion. */
import { z } from 'zod'
import { duration, name, secret, taskHost } from './values.ts'

const BUILT_IN_STEP_NAMES = ['backup', 'checks', 'unfence']

const common = {
  name: name
    .refine((value) => !BUILT_IN_STEP_NAMES.includes(value), 'this name belongs to a built-in step')
    .describe('name of the step in the plan, the timeline and holdfast run retry-step'),
  to: name.optional().describe('run the step only in a switch to this site'),
  mode: z.enum(['planned', 'unplanned']).optional().describe('run the step only in this kind of switch; a failback is planned'),
  host: taskHost.optional(),
  timeout: duration.default('2m').describe('timeout of one attempt'),
}

const pgbouncer = z.strictObject({
  type: z.literal('pgbouncer'),
  ...common,
  connection: secret.describe('libpq connection string of the admin console, like host=pool port=6432 user=admin password=${env:NAME}'),
  database: z
    .string()
    .regex(/^[\w.-]+$/, 'a database name may have letters, digits, ".", "-" and "_"')
    .describe('name of the database in PgBouncer'),
  drainTimeout: duration.default('10s').describe('time that a planned switch waits for open transactions, while it holds other clients'),
  maxPause: duration.default('90s').describe('time after which clients are released even if the switch has not finished'),
  waitForTtl: z
    .boolean()
    .default(true)
    .describe("hold clients until the TTL of the group's DNS record has passed. Disable it only if no resolver caches the record"),
})
export type PgBouncerStepConfig = z.infer<typeof pgbouncer>

const stepTypes = [pgbouncer] as const
/** One of the user's steps. */
export type StepConfig = z.infer<(typeof stepTypes)[number]>

const parallel = z.strictObject({
  type: z.literal('parallel'),
  steps: z.array(z.discriminatedUnion('type', stepTypes)).min(1).describe('steps that run at the same time'),
})
const stepList = z.array(z.discriminatedUnion('type', [...stepTypes, parallel])).default([])

/** The user's steps of one failover group. See docs/plan-steps.md. */
export const planStepsSchema = z.strictObject({
  before: stepList.describe('steps before the old primary is fenced. A rollback undoes them in reverse order'),
  after: stepList.describe('steps after the promotion and the DNS change, before the checks'),
})
