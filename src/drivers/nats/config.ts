/** Configuration schema for NATS JetStream sources. */
import { z } from 'zod'
import {
  checkNameSchema,
  commonSourceFields,
  buildSchedulesSchema,
  buildRestoreSchema,
  buildVerifySchema,
} from '../../driver-kit/source-config.ts'
import { credentialFile, file, program, secret, size } from '../../util/settings/values.ts'
import { describeDriver } from '../../driver-kit/description.ts'
import { withKind } from '../../util/settings/setting-kinds.ts'

const userCheckSchema = z.strictObject({
  name: checkNameSchema,
  stream: z.string().describe('name of a stream; key-value buckets are KV_<name>, object buckets OBJ_<name>'),
  subject: z.string().default('>').describe('count only messages with this subject; * and > as in a subscription'),
  atLeast: z.number().int().min(0).default(1).describe('minimum number of messages'),
  contains: z.string().optional().describe('text that the newest matching message must contain'),
})

/** Schema of a source with `driver: nats`. */
export const natsSource = z.strictObject({
  driver: z.literal('nats'),
  ...commonSourceFields,
  servers: z
    .array(z.string().regex(/^(nats|tls):\/\/[^@/]+$/, 'write a server as nats://host:port, without a password'))
    .min(1)
    .describe('one or more servers of the same cluster'),
  token: secret.optional(),
  user: withKind('user', z.string()).optional(),
  password: secret.optional(),
  nkeySeed: secret.optional(),
  credentials: secret.optional().describe('contents of a .creds file: ${file:/path}'),
  restore: buildRestoreSchema('user=admin password=${file:/path}'),
  tls: z
    .strictObject({
      caFile: file.optional().describe('CA certificate for verifying the server, in PEM format'),
      certFile: credentialFile.optional().describe('client certificate, if the server needs one'),
      keyFile: credentialFile.optional(),
    })
    .optional(),
  jsDomain: z.string().optional().describe('JetStream domain, if it differs from the domain of the connection'),
  streams: z
    .strictObject({
      include: z.array(z.string().min(1)).min(1).default(['*']).describe('names of streams; * matches anything'),
      exclude: z.array(z.string().min(1)).default([]),
    })
    .prefault({}),
  digestUpTo: size
    .default('256MB')
    .describe('verification compares streams up to this size message by message; 0B disables the comparison'),
  sourcing: z
    .enum(['continue', 'refuse'])
    .default('continue')
    .describe(
      'for streams that source from a replaced stream: resume at the correct message, or refuse the restore in place',
    ),
  programs: z
    .strictObject({ server: program.default('nats-server').describe('executable for temporary servers') })
    .prefault({}),
  schedules: buildSchedulesSchema('scheduled'),
  verify: buildVerifySchema(userCheckSchema),
})
export type NatsSourceConfig = z.infer<typeof natsSource>

/** The entry of this driver in the registry. */
export const nats = describeDriver(natsSource, 'native', ({ servers, restore }) => ({
  urls: servers,
  restoreLogin: restore?.connection,
}))
