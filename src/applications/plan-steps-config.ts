/** Schema of a failover group's `steps`: the user's own steps before the fence and after the promotion. */
import { z } from 'zod'
import { trafficSchema } from './dns-config.ts'
import {
  address,
  credentialFile,
  duration,
  file,
  name,
  reference,
  requestBody,
  secret,
  taskHost,
} from '../util/settings/values.ts'
import { withKind } from '../util/settings/setting-kinds.ts'

const BUILT_IN_STEP_NAMES = ['backup', 'checks', 'unfence']

const common = {
  name: name
    .refine((value) => !BUILT_IN_STEP_NAMES.includes(value), 'this name belongs to a built-in step')
    .describe('name of the step in the plan, the timeline and holdfast run retry-step'),
  to: name.optional().describe('run the step only in a switch to this site'),
  mode: z
    .enum(['planned', 'unplanned'])
    .optional()
    .describe('run the step only in this kind of switch; a failback is planned'),
  host: taskHost.optional(),
  timeout: duration.default('5m').describe('timeout of one attempt'),
}

const pgbouncer = z.strictObject({
  type: z.literal('pgbouncer'),
  ...common,
  connection: address.describe(
    'libpq connection string of the admin console, like host=pool port=6432 user=admin password=${env:NAME}',
  ),
  database: z
    .string()
    .regex(/^[\w.-]+$/, 'a database name may have letters, digits, ".", "-" and "_"')
    .describe('name of the database in PgBouncer'),
  drainTimeout: duration
    .default('10s')
    .describe('time that a planned switch waits for open transactions, while it holds other clients'),
  maxPause: duration
    .default('90s')
    .describe('time after which clients are released even if the switch has not finished'),
  waitForTtl: z
    .boolean()
    .default(true)
    .describe(
      "hold clients until the TTL of the group's DNS record has passed. Disable it only if no resolver caches the record",
    ),
})
export type PgBouncerStepConfig = z.infer<typeof pgbouncer>

const application = z.strictObject({
  type: z.literal('application'),
  ...common,
  application: name.describe('entry of applications; the step runs on its host by default'),
  action: z.enum(['stop', 'start']),
  replicas: z
    .number()
    .int()
    .min(1)
    .default(1)
    .describe('minimum number of replicas of a Kubernetes workload after a start'),
})
export type ApplicationStepConfig = z.infer<typeof application>

/**
 * True if the name of an HTTP header suggests a credential. The user's server defines the headers, so the schema cannot
 * list them.
 */
export const isSecretHeader = (header: string): boolean =>
  /auth|token|key|secret|cookie|password|signature/i.test(header)
const headerValue = withKind((header) => (isSecretHeader(header) ? 'secret' : 'address'), reference)

const httpRequest = z.strictObject({
  url: address.describe('URL to call; it may be or contain a secret reference'),
  method: z.enum(['GET', 'POST', 'PUT', 'PATCH', 'DELETE']).default('POST'),
  body: requestBody.optional().describe('JSON request body, without secrets'),
  status: z.number().int().optional().describe('expected HTTP status; by default any 2xx'),
})
export type HttpStepRequest = z.infer<typeof httpRequest>
const http = z.strictObject({
  type: z.literal('http'),
  ...common,
  ...httpRequest.shape,
  headers: z
    .record(z.string(), headerValue)
    .default({})
    .describe('headers of all requests of the step; values may contain secret references'),
  precheck: address
    .optional()
    .describe('URL that must answer a GET request with 2xx; by default, only the port of url is tested'),
  undo: httpRequest.optional().describe('request that reverts the step in a rollback'),
})
export type HttpStepConfig = z.infer<typeof http>

const redis = z.strictObject({
  type: z.literal('redis'),
  ...common,
  addresses: z
    .record(name, z.string().regex(/^\S+:\d+$/, 'write an address as host:port'))
    .describe('host:port of the Redis server of each site, as INFO replication on the master lists it'),
  username: z.string().optional().describe('ACL user'),
  password: secret.optional(),
  tls: z
    .strictObject({ caFile: file.optional(), certFile: credentialFile.optional(), keyFile: credentialFile.optional() })
    .optional()
    .describe('enables TLS; the files are in PEM format'),
})
export type RedisStepConfig = z.infer<typeof redis>

const dns = z.strictObject({
  type: z.literal('dns'),
  ...common,
  traffic: trafficSchema.describe("the record and its provider, like an entry of the group's traffic"),
  addresses: z
    .record(name, z.string())
    .optional()
    .describe('value of the record for each site; by default the address of the site'),
})
export type DnsStepConfig = z.infer<typeof dns>

const manual = z.strictObject({
  type: z.literal('manual'),
  ...common,
  timeout: duration.default('1h').describe('time after which the step fails unless an operator has completed it'),
  instructions: z.string().min(1).describe('the task of the person, who then runs holdfast run complete-step'),
  undo: z.string().optional().describe('instructions that a rollback shows'),
})
export type ManualStepConfig = z.infer<typeof manual>

const stepTypes = [application, http, pgbouncer, redis, dns, manual] as const
/** The settings of one of the user's steps. */
export const stepSchema = z.discriminatedUnion('type', stepTypes)
/** One of the user's steps. */
export type StepConfig = z.infer<(typeof stepTypes)[number]>

const parallel = z.strictObject({
  type: z.literal('parallel'),
  steps: z.array(stepSchema).min(1).describe('steps that run at the same time'),
})
const stepList = z.array(z.discriminatedUnion('type', [...stepTypes, parallel])).default([])

/** The user's steps of one failover group. See docs/plan-steps.md. */
export const planStepsSchema = z.strictObject({
  before: stepList.describe('steps before the old primary is fenced. A rollback undoes them in reverse order'),
  after: stepList.describe('steps after the promotion and the DNS change, before the checks'),
})

const SWITCH_KEYS = { to: true, mode: true } as const
const standbyDns = dns.omit({ ...SWITCH_KEYS, addresses: true }).extend({
  address: z.string().min(1).describe("new value of the record: the address or host name of the standby's server"),
})

/** The user's steps after the promotion of a warm standby. */
export const standbyStepsSchema = z
  .array(
    z.discriminatedUnion('type', [
      application.omit(SWITCH_KEYS),
      http.omit({ ...SWITCH_KEYS, undo: true, precheck: true }),
      standbyDns,
      manual.omit({ ...SWITCH_KEYS, undo: true }),
    ]),
  )
  .default([])
  .describe('steps that run in this order when the promoted database is open, such as a DNS change')
