/** The schema of `access`: authentication and roles for the web UI and the API. */
import { z } from 'zod'
import { ROLES } from '../../contract/queues-and-roles.ts'
import { duration, secret } from './values.ts'

const proxySchema = z.strictObject({
  secret: secret.describe('secret that the proxy sends in X-Holdfast-Proxy, so that it cannot be bypassed; a secret reference'),
  userHeader: z.string().default('x-forwarded-user').describe('header with the name of the signed-in user'),
  roles: z.record(z.string(), z.enum(ROLES)).default({}).describe('role of each user'),
  defaultRole: z.enum(ROLES).default('viewer').describe('role of all other signed-in users'),
})

/** The `access` section of holdfast.yaml. */
export const accessSchema = z.strictObject({
  tokensFile: z.string().default('tokens.json').describe('file for the names, roles and hashes of tokens'),
  sessionsDir: z.string().default('sessions').describe('folder for the hashes of sessions and sign-in links; the server writes to it'),
  sessionLifetime: duration.default('12h').describe('how long a sign-in by link or OIDC lasts'),
  credentialsDir: z.string().default('credentials').describe('folder on the workers with the files that a restore may name as credentials'),
  proxy: proxySchema.optional().describe('a reverse proxy that authenticates users'),
})
