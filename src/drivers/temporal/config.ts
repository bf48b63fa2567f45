/** The configuration schema of a Temporal namespace source. */
import { z } from 'zod'
import {
  checkNameSchema,
  commonSourceFields,
  buildSchedulesSchema,
  buildRestoreSchema,
  buildVerifySchema,
} from '../../driver-kit/source-config.ts'
import { credential, duration, program, reference, secret } from '../../util/settings/values.ts'
import { describeDriver } from '../../driver-kit/description.ts'

const WORKFLOW_STATUS = [
  'Running',
  'Completed',
  'Failed',
  'Canceled',
  'Terminated',
  'ContinuedAsNew',
  'TimedOut',
] as const

const replayCheck = z.strictObject({
  name: checkNameSchema,
  replay: z
    .strictObject({
      workflowsPath: z.string().startsWith('/').describe('workflow module, as its worker loads it'),
      sample: z
        .number()
        .int()
        .min(1)
        .default(20)
        .describe('number of histories to replay, starting with the newest of each type'),
      types: z.array(z.string()).min(1).optional().describe('replay only these workflow types'),
    })
    .describe('replay backed-up histories with this code, to find changes that break running workflows'),
})
const runCountCheck = z.strictObject({
  name: checkNameSchema,
  runs: z.string().describe('workflow type to count'),
  status: z.enum(WORKFLOW_STATUS).optional().describe('count only runs with this status'),
  atLeast: z.number().int().min(0).default(1).describe('minimum number of runs'),
})
const scheduleCheck = z.strictObject({
  name: checkNameSchema,
  schedule: z.string().describe('ID of a schedule that must exist'),
})

/** Schema of a source with `driver: temporal`. */
export const temporalSource = z.strictObject({
  driver: z.literal('temporal'),
  ...commonSourceFields,
  address: z
    .string()
    .regex(/^[^/@\s]+:\d+$/, 'write the address as host:port')
    .describe('address of the Temporal frontend'),
  tls: z
    .strictObject({
      ca: reference.optional().describe('CA certificate for verifying the server, in PEM format'),
      certificate: credential.optional().describe('client certificate, if the server requires it'),
      key: secret.optional(),
      serverName: z.string().optional().describe('name in the certificate, if it is not the host of the address'),
    })
    .optional()
    .describe('use TLS; may be empty: {}'),
  apiKey: secret.optional(),
  restore: buildRestoreSchema('apiKey=${file:/path}'),
  namespace: z.string().min(1).default('default'),
  histories: z
    .strictObject({ open: z.boolean().default(true), closed: z.boolean().default(true) })
    .prefault({})
    .describe('which histories to back up'),
  concurrency: z
    .number()
    .int()
    .min(1)
    .max(64)
    .default(16)
    .describe('number of histories to read concurrently; each needs up to 50 MB of memory'),
  visibilityDelay: duration.default('1m').describe("maximum delay until a finished run appears in Temporal's listings"),
  programs: z.strictObject({ temporal: program.default('temporal') }).prefault({}),
  schedules: buildSchedulesSchema('scheduled', 'incremental'),
  verify: buildVerifySchema(z.union([replayCheck, runCountCheck, scheduleCheck])),
})
export type TemporalSourceConfig = z.infer<typeof temporalSource> & {
  /** For tests: overrides the maximum number of histories and bytes per bundle file. */
  bundleLimits?: { histories: number; bytes: number }
}
/** The settings needed to connect to a namespace. */
export type ClusterConfig = Pick<TemporalSourceConfig, 'address' | 'tls' | 'apiKey' | 'namespace'>

/** The entry of this driver in the registry. */
export const temporal = describeDriver(temporalSource, 'native', ({ address, restore }) => ({
  urls: [`grpc://${address}`],
  restoreLogin: restore?.connection,
}))
