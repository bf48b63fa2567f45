/** Configuration schema for Redis sources, including FalkorDB, which is Redis with a graph module. */
import { z } from 'zod'
import {
  checkNameSchema,
  commonSourceFields,
  buildSchedulesSchema,
  buildRestoreSchema,
  buildVerifySchema,
} from '../../driver-kit/source-config.ts'
import { address, credentialFile, file, program, reference, secret, serverPath } from '../../util/settings/values.ts'
import { describeDriver } from '../../driver-kit/description.ts'
import { withKind } from '../../util/settings/setting-kinds.ts'

const db = z.number().int().nonnegative().default(0).describe('database number')

const userCheckSchema = z.union([
  z.strictObject({
    name: checkNameSchema,
    db,
    command: z
      .array(z.string())
      .min(1)
      .describe('read-only command to run on the restored server, like ["LLEN", "jobs"]'),
    equals: z.string().describe('expected reply; write a list as JSON'),
  }),
  z.strictObject({
    name: checkNameSchema,
    db,
    graph: z.string().describe('name of a graph'),
    cypher: z.string().describe('query that returns true if the data is correct'),
  }),
])

const shape = z.strictObject({
  driver: z.literal('redis'),
  ...commonSourceFields,
  schedules: buildSchedulesSchema('scheduled'),
  verify: buildVerifySchema(userCheckSchema),
  url: address.describe('redis://host:port, or rediss:// for TLS'),
  username: withKind('user', reference).optional().describe('ACL user; a secret reference'),
  password: secret.optional().describe('password of the user; a secret reference'),
  restore: buildRestoreSchema('username=admin password=${file:/path}'),
  tls: z
    .strictObject({
      caFile: file.optional().describe('CA certificate for verifying the server, in PEM format'),
      certFile: credentialFile.optional().describe('client certificate, if the server requires it, in PEM format'),
      keyFile: credentialFile.optional().describe('private key of the client certificate, in PEM format'),
    })
    .prefault({}),
  sentinel: z
    .strictObject({
      addresses: z
        .array(z.string())
        .min(1)
        .describe('host:port that each Sentinel announces. The password is sent to no other address'),
      username: withKind('user', reference).optional(),
      password: secret,
    })
    .optional()
    .describe(
      'credentials for the Sentinels that monitor the server. A restore in place uses them to check that failover is paused',
    ),
  fetch: z
    .enum(['replication', 'folder'])
    .default('replication')
    .describe(
      'replication: read the data over the network; folder: let the server save it, and read the file on its host',
    ),
  dataDir: serverPath.optional().describe('data folder of the server, if fetch is folder'),
  dbfilename: z.string().default('dump.rdb').describe('name of the RDB file that the server saves, if fetch is folder'),
  programs: z
    .strictObject({
      server: program.default('redis-server').describe('executable for temporary servers'),
      cli: program.default('redis-cli'),
      checkRdb: program.default('redis-check-rdb'),
    })
    .prefault({})
    .describe('Redis executables, which must be at least as new as the server'),
  modules: z.array(z.string()).default([]).describe('modules that temporary servers need, like /usr/lib/falkordb.so'),
  load: z
    .boolean()
    .default(true)
    .describe('test each backup by loading it into a temporary server. The worker needs as much memory as the data'),
  graphs: z
    .strictObject({
      export: z.boolean().default(true).describe('also back up each graph as Cypher; needs load'),
      optional: z.boolean().default(false).describe('only warn if a graph cannot be exported'),
    })
    .prefault({}),
  acl: z.boolean().default(true).describe('also back up the ACL users, with the hashes of their passwords'),
  address: z
    .string()
    .optional()
    .describe(
      'address of this worker that the server connects to during a restore in place. The default is the address from which the worker reaches the server',
    ),
})

/** Schema of a source with `driver: redis`. `fetch: folder` requires `host` and `dataDir`. */
export const redisSource = shape
  .refine(({ fetch, host, dataDir }) => fetch !== 'folder' || (host !== undefined && dataDir !== undefined), {
    path: ['fetch'],
    message: 'fetch: folder needs host and dataDir',
  })
  .refine(({ fetch, dataDir }) => fetch === 'folder' || dataDir === undefined, {
    path: ['dataDir'],
    message: 'works only with fetch: folder',
  })
export type RedisSourceConfig = z.infer<typeof redisSource>

/** The entry of this driver in the registry. */
export const redis = describeDriver(redisSource, 'native', ({ url, restore }) => ({
  urls: [url],
  restoreLogin: restore?.connection,
}))
