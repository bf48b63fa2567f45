/** Registers the routes for signing in, by token, one-time link or OIDC, and for signing out. */
import type { FastifyInstance, FastifyReply, FastifyRequest } from 'fastify'
import type { Config } from '../config/schema.ts'
import type { OidcConfig } from '../config/sections/access.ts'
import { errors, type HoldfastError } from '../core/errors.ts'
import { parseDurationSeconds } from '../core/format.ts'
import { getDisplayName } from '../core/person-names.ts'
import { authenticateRequest, SESSION_COOKIE } from './authentication.ts'
import { toHttpProblem } from './errors.ts'
import { findOidcRole, identifyOidcUser, type OidcAccount } from './oidc-users.ts'
import { sendHtml } from './pages/layout.ts'
import { type SignInPageOptions, signInLinkPage, signInPage } from './pages/sign-in.ts'
import {
  endSession,
  readSignInLink,
  redeemSignInLink,
  type SessionUser,
  SIGN_IN_LINK_TERMS,
  startSession,
} from './sessions.ts'
import { authenticateToken, readTokens } from './tokens.ts'

type Access = Config['access']
type Fields = Record<string, unknown> | undefined

const MONTH_SECONDS = 30 * 86_400
const OPEN = { config: { effect: 'public' } } as const
const OPEN_AND_LIMITED = { config: { effect: 'public', rateLimit: { max: 10, timeWindow: '1 minute' } } } as const

/** Registers `/sign-in`, the routes below it, and `/sign-out`. */
export function addSignInRoutes(server: FastifyInstance, { access }: Pick<Config, 'access'>): void {
  server.get<{ Querystring: Fields }>('/sign-in', OPEN, async ({ query }, reply) =>
    sendHtml(reply, signInPage({ oidc: access.oidc, next: toLocalPath(query?.['next']) })),
  )
  server.post<{ Body: Fields }>('/sign-in', OPEN_AND_LIMITED, async ({ body }, reply) => {
    const token = String(body?.['token'] ?? '').trim()
    const next = toLocalPath(body?.['next'])
    if (!authenticateToken(await readTokens(access.tokensFile), token))
      return refuseSignIn(
        reply,
        access,
        { message: 'This token is not valid. It may have been revoked, or it has expired.' },
        next,
      )
    return setCookie(reply, SESSION_COOKIE, token, MONTH_SECONDS).redirect(next, 303)
  })
  server.post('/sign-out', OPEN, async ({ cookies }, reply) => {
    await endSession(access, cookies[SESSION_COOKIE] ?? '')
    return reply.clearCookie(SESSION_COOKIE, { path: '/' }).redirect('/', 303)
  })
  addLinkRoutes(server, access)
  if (access.oidc) addOidcRoutes(server, access, access.oidc)
}

function addLinkRoutes(server: FastifyInstance, access: Access): void {
  const problem = { message: `This link has expired or was already used. A link ${SIGN_IN_LINK_TERMS}.` }
  server.get<{ Querystring: Fields }>('/sign-in/link', OPEN, async (request, reply) => {
    const code = String(request.query?.['code'])
    const user = await readSignInLink(access, code)
    if (user) return sendHtml(reply, signInLinkPage(user.name, code))
    const hasUsedLink = (await authenticateRequest(request, access))?.by === 'link'
    return hasUsedLink ? reply.redirect('/', 303) : refuseSignIn(reply, access, problem)
  })
  server.post<{ Body: Fields }>('/sign-in/link', OPEN_AND_LIMITED, async ({ body }, reply) => {
    const user = await redeemSignInLink(access, String(body?.['code']))
    return user ? completeSignIn(reply, access, user) : refuseSignIn(reply, access, problem)
  })
}

/** The cookie that holds an `OidcAttempt` and the path to open afterwards, as a query string. */
const ATTEMPT_COOKIE = 'holdfast-oidc'
const ATTEMPT_SECONDS = 15 * 60

function addOidcRoutes(server: FastifyInstance, access: Access, oidc: OidcConfig): void {
  // Each request contacts the provider. The limit is higher than for tokens, because all users behind a proxy share one
  // address.
  const options = { config: { effect: 'public', rateLimit: { max: 60, timeWindow: '1 minute' } } } as const
  server.get<{ Querystring: Fields }>('/sign-in/oidc', options, async ({ query }, reply) => {
    const next = toLocalPath(query?.['next'])
    try {
      const { url, attempt } = await (await import('./oidc-client.ts')).beginOidcSignIn(oidc)
      return setCookie(
        reply,
        ATTEMPT_COOKIE,
        String(new URLSearchParams({ ...attempt, next })),
        ATTEMPT_SECONDS,
      ).redirect(url, 303)
    } catch (error) {
      return refuseSignIn(reply, access, toHttpProblem(error), next)
    }
  })
  server.get('/sign-in/oidc/callback', options, async ({ cookies, url }, reply) => {
    const { state, nonce, verifier, ...rest } = Object.fromEntries(new URLSearchParams(cookies[ATTEMPT_COOKIE]))
    const next = toLocalPath(rest['next'])
    if (!state || !nonce || !verifier)
      return refuseSignIn(reply, access, {
        message: 'This sign-in has expired, or it was started in another browser. Try again.',
      })
    reply.clearCookie(ATTEMPT_COOKIE, { path: '/' })
    try {
      const claims = await (await import('./oidc-client.ts')).finishOidcSignIn(oidc, url, { state, nonce, verifier })
      const user = identifyOidcUser(oidc, claims)
      if (!findOidcRole(oidc, user.oidc)) throw noRoleError(oidc, user.name, user.oidc)
      return await completeSignIn(reply, access, user, next)
    } catch (error) {
      return refuseSignIn(reply, access, toHttpProblem(error), next)
    }
  })
}

function noRoleError({ groupsClaim }: OidcConfig, name: string, { email, groups }: OidcAccount): HoldfastError {
  const address = email ? `the address ${email}` : 'no verified email address'
  const membership = groups.length > 0 ? `the groups ${groups.join(', ')}` : `no groups in the claim "${groupsClaim}"`
  return errors.permissionDenied(
    `${getDisplayName(name)} has no role in Holdfast. The provider reported ${address} and ${membership}.`,
    {
      object: name,
      next: 'ask an administrator to add your group to access.oidc.groups, or your address to access.oidc.emails',
    },
  )
}

async function completeSignIn(reply: FastifyReply, access: Access, user: SessionUser, next = '/') {
  const id = await startSession(access, user)
  return setCookie(reply, SESSION_COOKIE, id, parseDurationSeconds(access.sessionLifetime)).redirect(next, 303)
}

const refuseSignIn = (
  reply: FastifyReply,
  { oidc }: Access,
  problem: SignInPageOptions['problem'] & { status?: number },
  next = '/',
) => sendHtml(reply.code(problem.status ?? 401), signInPage({ oidc, next, problem }))

const setCookie = (reply: FastifyReply, name: string, value: string, maxAge: number): FastifyReply =>
  reply.setCookie(name, value, {
    httpOnly: true,
    sameSite: 'lax',
    path: '/',
    secure: isHttpsRequest(reply.request),
    maxAge,
  })

/**
 * Returns true if the browser uses HTTPS, possibly through a proxy that terminates TLS. A forged header is harmless,
 * because the only effect is the `Secure` flag on the cookie.
 */
const isHttpsRequest = ({ protocol, headers }: FastifyRequest): boolean =>
  [protocol, headers['x-forwarded-proto'], headers.origin].some((value) => String(value).startsWith('https'))

/** Returns the path if it is a URL-encoded path on this server, and `/` otherwise. This prevents open redirects. */
const toLocalPath = (path: unknown): string =>
  typeof path === 'string' && /^\/(?![/\\])[!-~]*$/.test(path) ? path : '/'
