/** Configuration schema for Qdrant sources: a single server or the nodes of a cluster. */
import { z } from 'zod'
import {
  checkNameSchema,
  commonSourceFields,
  buildSchedulesSchema,
  buildRestoreSchema,
  buildVerifySchema,
} from '../../driver-kit/source-config.ts'
import { duration, file, secret, size } from '../../util/settings/values.ts'
import { describeDriver } from '../../driver-kit/description.ts'
import { withKind } from '../../util/settings/setting-kinds.ts'

const serverUrl = withKind('address', z.string())
  .regex(/^https?:\/\/[^@/?#]+(\/[^?#]*)?$/, 'write a server as http://host:6333 or https://host, without a key')
  .describe('URL, like https://qdrant:6333')

const userCheckSchema = z.union([
  z.strictObject({
    name: checkNameSchema,
    collection: z.string(),
    filter: z
      .record(z.string(), z.unknown())
      .optional()
      .describe('Qdrant filter, like { must: [{ key: city, match: { value: Bern } }] }'),
    atLeast: z.number().int().nonnegative().default(1).describe('minimum number of points'),
    atMost: z.number().int().nonnegative().optional(),
  }),
  z.strictObject({
    name: checkNameSchema,
    collection: z.string(),
    point: z.union([z.number().int().nonnegative(), z.string()]).describe('ID of a point'),
    payload: z.record(z.string(), z.unknown()).default({}).describe('expected payload fields and their values'),
  }),
])

const shape = z.strictObject({
  driver: z.literal('qdrant'),
  ...commonSourceFields,
  schedules: buildSchedulesSchema('scheduled'),
  verify: buildVerifySchema(userCheckSchema),
  url: serverUrl.optional().describe('address of a single server'),
  nodes: z.array(serverUrl).min(1).optional().describe('addresses of all nodes of a cluster'),
  apiKey: secret.optional().describe('API key with write access; a secret reference'),
  restore: buildRestoreSchema('apiKey=${file:/path}'),
  tls: z
    .strictObject({
      caFile: file.optional().describe('CA certificate that signed the server certificates, in PEM format'),
    })
    .prefault({}),
  collections: z
    .strictObject({
      include: z.array(z.string().min(1)).min(1).default(['*']).describe('names of collections; * matches anything'),
      exclude: z.array(z.string().min(1)).default([]),
    })
    .prefault({}),
  export: z
    .strictObject({
      enabled: z
        .boolean()
        .default(true)
        .describe('also back up every point as JSON, which any version of Qdrant can import'),
      batchSize: z.number().int().min(1).max(10_000).default(1000).describe('maximum number of points in one request'),
      optional: z.boolean().default(true).describe('only warn if the export fails'),
    })
    .prefault({}),
  compare: z
    .strictObject({
      digestUpTo: z
        .number()
        .int()
        .nonnegative()
        .default(1_000_000)
        .describe('verification compares collections completely up to this number of points'),
      sample: z
        .number()
        .int()
        .nonnegative()
        .default(100)
        .describe('number of points to sample from larger collections'),
    })
    .prefault({}),
  scratch: z
    .strictObject({
      url: serverUrl
        .optional()
        .describe('another Qdrant server for test restores; by default the source itself, under temporary names'),
      apiKey: secret.optional().describe('API key of that server; a secret reference'),
      liveLimit: size.default('10GB').describe('without url: the most data that a test restore may add to the source'),
    })
    .prefault({}),
  timeouts: z
    .strictObject({
      request: duration.default('1m').describe('timeout of one request'),
      snapshot: duration.default('2h').describe('timeout for creating or restoring one snapshot'),
      idle: duration.default('2m').describe('idle timeout of a transfer'),
    })
    .prefault({}),
})

/** Schema of a source with `driver: qdrant`. Exactly one of `url` and `nodes` must be set. */
export const qdrantSource = shape
  .refine(({ url, nodes }) => (url === undefined) !== (nodes === undefined), {
    path: ['url'],
    message: 'use either url or nodes',
  })
  .refine(({ scratch }) => scratch.apiKey === undefined || scratch.url !== undefined, {
    path: ['scratch', 'apiKey'],
    message: 'works only with scratch.url',
  })
export type QdrantSourceConfig = z.infer<typeof qdrantSource>

/** The entry of this driver in the registry. */
export const qdrant = describeDriver(qdrantSource, 'native', ({ url, nodes, restore }) => ({
  urls: url ? [url] : nodes,
  restoreLogin: restore?.connection,
}))
