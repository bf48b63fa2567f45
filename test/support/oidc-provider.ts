/**
 * Runs oidc-provider, a certified OpenID provider, on loopback. Its sign-in form accepts the name of any account
 * without a password.
 */
import { generateKeyPairSync } from 'node:crypto'
import { once } from 'node:events'
import { createServer } from 'node:http'
import type { AddressInfo } from 'node:net'
import { text } from 'node:stream/consumers'
import Provider from 'oidc-provider'

/** The client secret. It has characters that must be encoded. */
export const CLIENT_SECRET = 'se+cr/et=%'
const FORM =
  '<!doctype html><title>Provider</title><form method="post"><label>Account <input name="login"></label><button>Log in</button>'
const KEY = generateKeyPairSync('rsa', { modulusLength: 2048 }).privateKey.export({ format: 'jwk' })

/**
 * Starts a provider with the client `holdfast`. It requires PKCE, and sends email addresses and groups only through its
 * UserInfo endpoint. Its host name is `localhost`, so that browsers treat it as another site than a page on 127.0.0.1.
 *
 * @param accounts - The claims of each account, by subject.
 */
export async function startOidcProvider(redirectUrl: string, accounts: Record<string, object>) {
  const server = createServer().listen(0, '127.0.0.1')
  await once(server, 'listening')
  const issuer = `http://localhost:${(server.address() as AddressInfo).port}`
  const provider = new Provider(issuer, {
    clients: [{ client_id: 'holdfast', client_secret: CLIENT_SECRET, redirect_uris: [redirectUrl] }],
    jwks: { keys: [KEY] },
    pkce: { required: () => true },
    claims: { email: ['email', 'email_verified'], profile: ['preferred_username', 'groups'] },
    features: { devInteractions: { enabled: false } },
    ttl: { AccessToken: 600, Grant: 600, IdToken: 600, Interaction: 600, Session: 600 },
    findAccount: (_, sub) => ({ accountId: sub, claims: () => ({ sub, ...accounts[sub] }) }),
  })
  const handle = provider.callback()
  server.on('request', async (request, response) => {
    if (!request.url?.startsWith('/interaction/')) return handle(request, response)
    if (request.method === 'GET') return response.setHeader('content-type', 'text/html').end(FORM)
    const accountId = new URLSearchParams(await text(request)).get('login')
    if (!accountId) return provider.interactionFinished(request, response, { error: 'access_denied' })
    const grant = new provider.Grant({ accountId, clientId: 'holdfast' })
    grant.addOIDCScope('openid email profile')
    await provider.interactionFinished(request, response, {
      login: { accountId },
      consent: { grantId: await grant.save() },
    })
  })
  return { issuer, stop: () => server.close().closeAllConnections() }
}
