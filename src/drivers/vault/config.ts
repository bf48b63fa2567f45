/**
 * Configuration of a Vault or OpenBao source with Raft storage, and of the scratch server that verifies its backups.
 */
import { z } from 'zod'
import {
  checkNameSchema,
  commonSourceFields,
  buildSchedulesSchema,
  buildRestoreSchema,
  buildVerifySchema,
} from '../../driver-kit/source-config.ts'
import { duration, file, secret } from '../../util/settings/values.ts'
import { describeDriver } from '../../driver-kit/description.ts'
import { withKind } from '../../util/settings/setting-kinds.ts'

const serverUrl = withKind('address', z.string())
  .regex(/^https?:\/\/[^@/?#]+$/, 'write a server as https://host:8200, without a path')
  .describe('address of the active node, like https://vault:8200')
const tls = z
  .strictObject({
    caFile: file.optional().describe('CA certificate that signed the server certificate, in PEM format'),
  })
  .prefault({})

/** Schema of a source with `driver: vault`. */
export const vaultSource = z.strictObject({
  driver: z.literal('vault'),
  ...commonSourceFields,
  schedules: buildSchedulesSchema('scheduled'),
  verify: buildVerifySchema(
    z.strictObject({
      name: checkNameSchema,
      read: z
        .string()
        .min(1)
        .describe('API path that must be readable, like secret/data/database; its value is never stored'),
      exists: z.boolean().default(true),
    }),
  ),
  url: serverUrl,
  token: secret.describe('token with the policy from docs/drivers/vault.md; a secret reference'),
  restore: buildRestoreSchema('token=${file:/path}'),
  tls,
  namespace: z
    .string()
    .optional()
    .describe('namespace that a verification compares and checks; a snapshot has all namespaces'),
  sealKeys: z
    .array(z.string().min(1))
    .default([])
    .describe(
      'note for the operator of a restore, such as the KMS key ID or the holders of the key shares. Never include a key',
    ),
  scratch: z
    .strictObject({
      url: serverUrl,
      token: secret.describe('token of the scratch server with access to sys/storage/raft/snapshot-force'),
      restoredToken: secret
        .optional()
        .describe(
          "source token that may read and seal, since a restore replaces the scratch server's tokens; by default the source's token",
        ),
      unsealKeys: z
        .array(secret)
        .min(1)
        .describe(
          'secret references to enough unseal keys of the source (recovery keys with auto-unseal), followed by former keys',
        ),
      tls,
    })
    .optional()
    .describe(
      'another Vault server to verify backups on. It must not reach your databases, because a restored Vault revokes expired leases',
    ),
  timeouts: z
    .strictObject({
      request: duration.default('1m').describe('timeout of one request'),
      snapshot: duration.default('1h').describe('idle timeout of a snapshot transfer'),
    })
    .prefault({}),
})
export type VaultSourceConfig = z.infer<typeof vaultSource>
export type ScratchServerConfig = NonNullable<VaultSourceConfig['scratch']>

/** The entry of this driver in the registry. */
export const vault = describeDriver(vaultSource, 'native', ({ url, restore }) => ({
  urls: [url],
  restoreLogin: restore?.connection,
}))
