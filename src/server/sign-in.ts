/** Authenticates requests by bearer token, session cookie or the headers of a trusted proxy, and serves the sign-in page. */
import { timingSafeEqual } from 'node:crypto'
import type { FastifyInstance, FastifyRequest } from 'fastify'
import { html } from 'ghtml'
import { requireRole, authenticateToken, type Principal, readTokens, TOKEN_PATTERN } from './token-roles.ts'
import type { Config } from '../config/schema.ts'
import { resolveSecret } from '../config/secrets.ts'
import type { Role } from '../contract/queues-and-roles.ts'
import { errors } from '../core/errors.ts'
import { inputField } from './pages/forms.ts'
import { renderPage, sendHtml } from './pages/layout.ts'
import '@fastify/cookie'

declare module 'fastify' {
  interface FastifyContextConfig {
    /** The role that the route requires. Defaults to `viewer`. */
    role?: Role
    /** If set, the route needs no authentication. */
    open?: true
  }
  interface FastifyRequest {
    person: Principal
  }
}

const COOKIE = 'holdfast'
const MONTH_SECONDS = 30 * 86_400
/** The read-only user that local requests are assigned to while no token or proxy is configured. */
const LOCAL_VIEWER: Principal = { name: 'somebody on this machine', role: 'viewer', by: 'local' }
const SIGN_IN_LIMIT = { max: 10, timeWindow: '1 minute' }

/** Registers the hook that authenticates and authorizes every request, and the routes for signing in and out. */
export function addAuthentication(server: FastifyInstance, { access }: Pick<Config, 'access'>): void {
  server.decorateRequest('person')
  server.addHook('onRequest', async (request, reply) => {
    refuseTokenInUrl(request)
    refuseCrossSiteRequest(request)
    const { config } = request.routeOptions
    if (config.open) return
    const person = await authenticateRequest(request, access)
    if (person) {
      request.person = person
      if (person.agent && request.routeOptions.url !== '/mcp')
        throw errors.permissionDenied(`The token of ${person.name} is for an agent, and is valid only for /mcp`, { object: person.name })
      return requireRole(person, config.role ?? 'viewer', `${request.method} ${request.url.split('?')[0]}`)
    }
    if (request.method === 'GET' && request.headers.accept?.includes('text/html'))
      return reply.redirect(`/sign-in?next=${encodeURIComponent(request.url)}`, 303)
    throw errors.unauthenticated('The request has no valid token')
  })

  const open = { config: { open: true, rateLimit: SIGN_IN_LIMIT } } as const
  server.get<{ Querystring: { next?: string } }>('/sign-in', { config: { open: true } }, async ({ query }, reply) =>
    sendHtml(reply, signInPage({ next: toLocalPath(query.next) })),
  )
  server.post<{ Body: { token?: string; next?: string } }>('/sign-in', open, async (request, reply) => {
    const { body } = request
    const token = String(body?.token ?? '').trim()
    const next = toLocalPath(body?.next)
    if (!authenticateToken(await readTokens(access.tokensFile), token))
      return sendHtml(reply.code(401), signInPage({ next, refused: true }))
    const cookie = { httpOnly: true, sameSite: 'lax', path: '/', secure: isHttpsRequest(request), maxAge: MONTH_SECONDS } as const
    return reply.setCookie(COOKIE, token, cookie).redirect(next, 303)
  })
  server.post('/sign-out', { config: { open: true } }, async (_, reply) => reply.clearCookie(COOKIE, { path: '/' }).redirect('/', 303))
}

/**
 * Returns true if the browser uses HTTPS, possibly through a proxy that terminates TLS. A forged header is harmless, because the only
 * effect is the `Secure` flag on the session cookie.
 */
const isHttpsRequest = ({ protocol, headers }: FastifyRequest): boolean =>
  [protocol, headers['x-forwarded-proto'], headers.origin].some((value) => String(value).startsWith('https'))

/** Returns the path if it is a URL-encoded path on this server, and `/` otherwise. This prevents open redirects. */
const toLocalPath = (path: string | undefined): string => (path && /^\/(?![/\\])[!-~]*$/.test(path) ? path : '/')

async function authenticateRequest(request: FastifyRequest, { tokensFile, proxy }: Config['access']): Promise<Principal | undefined> {
  const { headers, cookies } = request
  const tokens = await readTokens(tokensFile)
  if (tokens.length === 0 && !proxy) return isLocalRequest(request) ? LOCAL_VIEWER : undefined
  const token = /^Bearer (.+)$/i.exec(headers.authorization ?? '')?.[1] ?? cookies[COOKIE]
  const holder = token === undefined ? undefined : authenticateToken(tokens, token)
  if (holder || !proxy) return holder
  const proxySecret = headers['x-holdfast-proxy']
  const name = headers[proxy.userHeader.toLowerCase()]
  if (typeof proxySecret !== 'string' || typeof name !== 'string' || name === '') return undefined
  if (!isEqualInConstantTime(proxySecret, await resolveSecret(proxy.secret))) return undefined
  return { name, role: proxy.roles[name] ?? proxy.defaultRole, by: 'proxy' }
}

function isEqualInConstantTime(actual: string, expected: string): boolean {
  const [actualBytes, expectedBytes] = [Buffer.from(actual), Buffer.from(expected)]
  return actualBytes.length === expectedBytes.length && timingSafeEqual(actualBytes, expectedBytes)
}

const LOCAL_NAME = /^(localhost|127\.\d+\.\d+\.\d+|\[::1\])(:\d+)?$/
const LOCAL_ADDRESS = /^(::ffff:)?127\.|^::1$/

/**
 * Returns true for a direct local request. Checks the Host header to prevent DNS rebinding, and rejects proxied requests, which could come
 * from anywhere.
 */
function isLocalRequest({ headers, socket }: FastifyRequest): boolean {
  const proxied = headers.forwarded ?? headers['x-forwarded-for'] ?? headers.via
  return proxied === undefined && LOCAL_NAME.test(headers.host ?? '') && LOCAL_ADDRESS.test(socket.remoteAddress ?? '')
}

/** Rejects tokens in URLs, because URLs end up in logs, browser histories and messages. */
function refuseTokenInUrl({ url }: FastifyRequest): void {
  if (!TOKEN_PATTERN.test(url)) return
  throw errors.inputInvalid('There is a token in the URL, where others can read it', {
    next: 'revoke it (holdfast token revoke <name>), and send the new one as "Authorization: Bearer <token>"',
  })
}

/** Prevents cross-site request forgery: state-changing requests must come from the same origin or from a non-browser client. */
function refuseCrossSiteRequest({ method, headers }: FastifyRequest): void {
  if (method === 'GET' || method === 'HEAD') return
  const site = headers['sec-fetch-site']
  const isCrossSite =
    site === undefined
      ? headers.origin !== undefined && URL.parse(headers.origin)?.host !== headers.host
      : site !== 'same-origin' && site !== 'none'
  if (isCrossSite) throw errors.permissionDenied('Cross-site requests are not allowed', { next: 'use the Holdfast web UI directly' })
}

/** Renders the sign-in form. `next` is the path to open after a successful sign-in. */
function signInPage({ next, refused = false }: { next: string; refused?: boolean }): string {
  const main = html`<h1>Sign in</h1>!${refused ? html`<p class="problem" role="alert">This token is not valid. It may have been revoked, or it has expired.</p>` : ''}
<form class="panel" method="post" action="/sign-in"><input type="hidden" name="next" value="${next}">
!${inputField('token', 'Token', { type: 'password', required: true, hint: 'An administrator creates one with: holdfast token create --name ana --role operator' })}
<button>Sign in</button></form>`
  return renderPage({ title: 'Sign in' }, main)
}
