/** Registers the routes for signing in, by token or one-time link, and for signing out. */
import type { FastifyInstance, FastifyReply, FastifyRequest } from 'fastify'
import type { Config } from '../config/schema.ts'
import { parseDurationSeconds } from '../core/format.ts'
import { authenticateRequest, SESSION_COOKIE } from './authentication.ts'
import { sendHtml } from './pages/layout.ts'
import { signInLinkPage, signInPage } from './pages/sign-in.ts'
import { endSession, readSignInLink, redeemSignInLink, type SessionUser, SIGN_IN_LINK_TERMS, startSession } from './sessions.ts'
import { authenticateToken, readTokens } from './tokens.ts'

type Access = Config['access']
type Fields = Record<string, unknown> | undefined

const MONTH_SECONDS = 30 * 86_400
const OPEN = { config: { open: true } } as const
const OPEN_AND_LIMITED = { config: { open: true, rateLimit: { max: 10, timeWindow: '1 minute' } } } as const

/** Registers `/sign-in`, the routes below it, and `/sign-out`. */
export function addSignInRoutes(server: FastifyInstance, { access }: Pick<Config, 'access'>): void {
  server.get<{ Querystring: Fields }>('/sign-in', OPEN, async ({ query }, reply) =>
    sendHtml(reply, signInPage({ next: toLocalPath(query?.['next']) })),
  )
  server.post<{ Body: Fields }>('/sign-in', OPEN_AND_LIMITED, async ({ body }, reply) => {
    const token = String(body?.['token'] ?? '').trim()
    const next = toLocalPath(body?.['next'])
    if (!authenticateToken(await readTokens(access.tokensFile), token))
      return refuseSignIn(reply, 'This token is not valid. It may have been revoked, or it has expired.', next)
    return setCookie(reply, SESSION_COOKIE, token, MONTH_SECONDS).redirect(next, 303)
  })
  server.post('/sign-out', OPEN, async ({ cookies }, reply) => {
    await endSession(access, cookies[SESSION_COOKIE] ?? '')
    return reply.clearCookie(SESSION_COOKIE, { path: '/' }).redirect('/', 303)
  })
  addLinkRoutes(server, access)
}

function addLinkRoutes(server: FastifyInstance, access: Access): void {
  const problem = `This link has expired or was already used. A link ${SIGN_IN_LINK_TERMS}.`
  server.get<{ Querystring: Fields }>('/sign-in/link', OPEN, async (request, reply) => {
    const code = String(request.query?.['code'])
    const user = await readSignInLink(access, code)
    if (user) return sendHtml(reply, signInLinkPage(user.name, code))
    const hasUsedLink = (await authenticateRequest(request, access))?.by === 'link'
    return hasUsedLink ? reply.redirect('/', 303) : refuseSignIn(reply, problem)
  })
  server.post<{ Body: Fields }>('/sign-in/link', OPEN_AND_LIMITED, async ({ body }, reply) => {
    const user = await redeemSignInLink(access, String(body?.['code']))
    return user ? completeSignIn(reply, access, user) : refuseSignIn(reply, problem)
  })
}

async function completeSignIn(reply: FastifyReply, access: Access, user: SessionUser, next = '/') {
  const id = await startSession(access, user)
  return setCookie(reply, SESSION_COOKIE, id, parseDurationSeconds(access.sessionLifetime)).redirect(next, 303)
}

const refuseSignIn = (reply: FastifyReply, problem: string, next = '/') => sendHtml(reply.code(401), signInPage({ next, problem }))

const setCookie = (reply: FastifyReply, name: string, value: string, maxAge: number): FastifyReply =>
  reply.setCookie(name, value, { httpOnly: true, sameSite: 'lax', path: '/', secure: isHttpsRequest(reply.request), maxAge })

/**
 * Returns true if the browser uses HTTPS, possibly through a proxy that terminates TLS. A forged header is harmless, because the only
 * effect is the `Secure` flag on the cookie.
 */
const isHttpsRequest = ({ protocol, headers }: FastifyRequest): boolean =>
  [protocol, headers['x-forwarded-proto'], headers.origin].some((value) => String(value).startsWith('https'))

/** Returns the path if it is a URL-encoded path on this server, and `/` otherwise. This prevents open redirects. */
const toLocalPath = (path: unknown): string => (typeof path === 'string' && /^\/(?![/\\])[!-~]*$/.test(path) ? path : '/')
