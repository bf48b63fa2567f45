/** Defines the schema of holdfast.yaml, from which the JSON Schema and the configuration reference are generated. */
import { z } from 'zod'
import type { DatabaseInventory, InventoryEntry } from '../repository/catalog/database-inventory.ts'
import { accessSchema } from './sections/access.ts'
import { applicationSchema, projectionSchema } from '../applications/config.ts'
import { archiveSchema, repositorySchema } from '../repository/config.ts'
import { drillSchema, scenarioSchema } from './sections/drills.ts'
import { failoverGroup } from './sections/failover-groups.ts'
import { notificationsSchema } from './sections/notifications.ts'
import { serverSchema } from './sections/servers.ts'
import { type LogicalSourceConfig, setSchema, sourceSchema } from './sections/sources.ts'
import { command, credentialFile, name, plainUrl } from '../util/settings/values.ts'

export * from '../applications/config.ts'
export * from './sections/drills.ts'
export * from './sections/failover-groups.ts'
export * from './sections/notifications.ts'
export * from '../applications/plan-steps-config.ts'
export * from '../repository/config.ts'
export * from './sections/sources.ts'
export * from '../applications/dns-config.ts'
export { duration } from '../util/settings/values.ts'

/**
 * The schema of holdfast.yaml, which validates structure and types only. validate.ts checks calendars, time zones and
 * references between sections.
 */
export const configSchema = z.strictObject({
  temporal: z
    .strictObject({
      address: z
        .string()
        .default('127.0.0.1:7233')
        .describe('host:port of the Temporal server. Set TLS and API keys with the TEMPORAL_* environment variables'),
      namespace: z.string().default('default'),
      ui: plainUrl.optional().describe('URL of the Temporal UI, for links in the web UI'),
      standby: z
        .strictObject({
          address: z.string().describe('host:port. The server needs the same namespace, TLS and authentication'),
          ui: plainUrl.optional().describe('URL of its Temporal UI'),
        })
        .optional()
        .describe('an idle Temporal server in another region, to which holdfast take-over moves the control plane'),
    })
    .refine(({ address, standby }) => address !== standby?.address, {
      path: ['standby', 'address'],
      error: 'the standby must be another server than temporal.address',
    })
    .default({ address: '127.0.0.1:7233', namespace: 'default' }),
  secretCommands: z
    .record(name, command)
    .optional()
    .describe(
      'commands that print a secret, for references like ${command:NAME}. They run in the folder of this file, without a shell',
    ),
  repositories: z.record(name, repositorySchema),
  pruneHost: name
    .optional()
    .describe('host whose worker deletes from the repositories, so that the keys of all others need only read and add'),
  hosts: z
    .record(
      name,
      z.strictObject({ site: name.describe('site or region whose loss would make this host unavailable, like east') }),
    )
    .default({})
    .describe('the site of each host. The host of a site of a failover group needs no entry'),
  repositoryCheck: z
    .strictObject({
      calendar: z
        .string()
        .describe('when to check all repositories, and read a thirteenth of their data, like "Sun 06:00" (UTC)'),
    })
    .optional(),
  encryption: z.strictObject({
    recipients: z
      .array(z.string().regex(/^age1/, 'an age recipient begins with age1'))
      .min(1)
      .describe('public age keys; each matching identity can decrypt every backup'),
    breakGlass: z
      .string()
      .regex(/^age1/)
      .optional()
      .describe('additional public key for emergencies, whose identity is stored offline'),
    identityFile: credentialFile
      .optional()
      .describe('file with the age identity of this worker, which it needs to verify and restore'),
    check: z
      .union([z.string(), z.literal(false)])
      .default('weekly')
      .describe('how often to check that the oldest backups can still be decrypted; false disables the check'),
  }),
  signing: z.strictObject({
    keyId: z.string().describe('ID of the key in publicKeys that this worker signs with'),
    privateKeyFile: credentialFile.optional().describe('file with the private signing key (ed25519, PKCS#8 PEM)'),
    publicKeys: z.record(z.string(), z.string()).describe('trusted public keys in base64, by key ID'),
  }),
  sources: z.record(
    name.refine((key) => !['sets', 'index'].includes(key), 'this name is reserved'),
    sourceSchema,
  ),
  servers: z.record(name, serverSchema).default({}),
  archives: z.record(name, archiveSchema).default({}),
  sets: z.record(name, setSchema).default({}),
  applications: z.record(name, applicationSchema).default({}),
  projections: z.record(name, projectionSchema).default({}),
  failoverGroups: z.record(name, failoverGroup).default({}),
  scenarios: z.record(name, scenarioSchema).default({}),
  drills: z.record(name, drillSchema).default({}),
  access: accessSchema.prefault({}),
  notifications: notificationsSchema.prefault({}),
})

/** An entry of `sources` that has `allDatabases`, and so stands for all databases of its server. */
export interface ServerSource {
  settings: LogicalSourceConfig
  /** The newest record of the server's databases. Absent before the first discovery, and if it was not read. */
  inventory?: DatabaseInventory
  /** The reason why no inventory could be read. The databases of the server are then unknown. */
  problem?: string
}

/**
 * A parsed configuration with defaults applied. Secret references are not resolved. Only `viewConfigAsOf` sets `asOf`
 * and `present`.
 */
export type Config = z.infer<typeof configSchema> & {
  asOf?: string
  present?: Config
  // These two are maps, which `mapSettings` does not enter. Names from a server are therefore never taken for settings.
  /** The server sources by name, if there are any. `loadConfig` removes them from `sources`. */
  serverSources?: ReadonlyMap<string, ServerSource>
  /** The database and the server source of each source that `loadInventories` has added to `sources`. */
  discovered?: ReadonlyMap<string, InventoryEntry & { server: string }>
}
