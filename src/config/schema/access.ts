/** Schema of `access`: authentication and roles for the web UI and API of `holdfast serve`. */
import { z } from 'zod'
import { ROLES } from '../../contract/constants.ts'
import { secret } from './values.ts'

const proxySchema = z.strictObject({
  secret: secret.describe('secret that the proxy sends in X-Holdfast-Proxy, so that it cannot be bypassed; a secret reference'),
  userHeader: z.string().default('x-forwarded-user').describe('header with the name of the signed-in user'),
  roles: z.record(z.string(), z.enum(ROLES)).default({}).describe('role of each user'),
  otherwise: z.enum(ROLES).default('viewer').describe('role of all other signed-in users'),
})

export const accessSchema = z
  .strictObject({
    tokensFile: z.string().default('tokens.json').describe('file for the names, roles and hashes of tokens'),
    proxy: proxySchema.optional().describe('a reverse proxy that authenticates users, for example with OIDC'),
  })
  .default({ tokensFile: 'tokens.json' })
export type AccessConfig = z.infer<typeof accessSchema>
