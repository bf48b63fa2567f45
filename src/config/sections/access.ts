/**
 * The schema of `access`: authentication and roles for the web UI and the API, and the folders that requests may name.
 */
import { z } from 'zod'
import { ROLES } from '../../contract/queues-and-roles.ts'
import { duration, localPath, plainUrl, secret } from '../../util/settings/values.ts'

const proxySchema = z.strictObject({
  secret: secret.describe(
    'secret that the proxy sends in X-Holdfast-Proxy, so that it cannot be bypassed; a secret reference',
  ),
  userHeader: z.string().default('x-forwarded-user').describe('header with the name of the signed-in user'),
  roles: z.record(z.string(), z.enum(ROLES)).default({}).describe('role of each user'),
  defaultRole: z.enum(ROLES).default('viewer').describe('role of all other signed-in users'),
})

const SECURE_URL = /^(https:\/\/|http:\/\/(localhost|127(\.\d+){3}|\[::1\])(:\d+)?(\/|$))/
const secureUrl = plainUrl.regex(SECURE_URL, 'use https://, or http:// with localhost or 127.0.0.1')

const oidcSchema = z.strictObject({
  issuer: secureUrl.describe('URL of the provider, without /.well-known/openid-configuration'),
  clientId: z.string().min(1).describe('ID of the client that you registered at the provider'),
  clientSecret: secret
    .optional()
    .describe('secret of the client; a secret reference. Leave it out for a public client'),
  authMethod: z
    .enum(['client_secret_post', 'client_secret_basic'])
    .default('client_secret_post')
    .describe('how the secret is sent'),
  redirectUrl: secureUrl
    .regex(
      /^\w+:\/\/[^/]+\/sign-in\/oidc\/callback$/,
      'write the address of the page, followed by /sign-in/oidc/callback',
    )
    .describe('public address of the page, followed by /sign-in/oidc/callback; register the same URL at the provider'),
  label: z.string().min(1).default('single sign-on').describe('name of the provider on the sign-in button'),
  scopes: z.array(z.string()).default(['email', 'profile']).describe('scopes to request in addition to openid'),
  groupsClaim: z
    .string()
    .default('groups')
    .describe('claim with the groups or roles of a user; may be a path like realm_access.roles'),
  groups: z.record(z.string(), z.enum(ROLES)).default({}).describe('role for each value of groupsClaim'),
  emails: z
    .record(z.string(), z.enum(ROLES))
    .default({})
    .describe('role for each email address, if the provider has verified it'),
})
/** The settings for sign-in by OpenID Connect. */
export type OidcConfig = z.infer<typeof oidcSchema>

/** The `access` section of holdfast.yaml. */
export const accessSchema = z.strictObject({
  tokensFile: localPath.default('tokens.json').describe('file for the names, roles and hashes of tokens'),
  sessionsDir: localPath
    .default('sessions')
    .describe('folder for the hashes of sessions and sign-in links; the server writes to it'),
  sessionLifetime: duration.default('12h').describe('how long a sign-in by link or OIDC lasts'),
  credentialsDir: localPath
    .default('credentials')
    .describe('folder on the workers with the files that a restore may name as credentials'),
  importDirs: z
    .array(localPath.min(1))
    .default(['to-import'])
    .describe('folders on the workers from which backups may be imported'),
  restoreDirs: z
    .array(localPath.min(1))
    .default(['restored-data'])
    .describe(
      'folders on the workers below which a restore with --into may write; the offline restore is not restricted',
    ),
  oidc: oidcSchema
    .optional()
    .describe('sign-in by OpenID Connect; users who match no entry of groups or emails are refused'),
  proxy: proxySchema.optional().describe('a reverse proxy that authenticates users'),
})
