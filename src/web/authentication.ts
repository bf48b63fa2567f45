/**
 * Authenticates requests by bearer token, cookie or the headers of a trusted proxy, and checks the role that the route
 * requires.
 */
import { timingSafeEqual } from 'node:crypto'
import { Socket } from 'node:net'
import type { FastifyInstance, FastifyRequest, RouteOptions } from 'fastify'
import type { Config } from '../config/schema.ts'
import { resolveSecret } from '../util/settings/secrets.ts'
import { errors } from '../core/errors.ts'
import { isFromOwner } from '../util/process/socket-owner.mjs'
import { EFFECT_RULES, type RequestEffect } from './effects.ts'
import { findOidcRole } from './oidc-users.ts'
import { type Principal, requireRole } from './roles.ts'
import { readSession } from './sessions.ts'
import { authenticateToken, readTokens, TOKEN_PATTERN } from './tokens.ts'
import '@fastify/cookie'

declare module 'fastify' {
  interface FastifyContextConfig {
    /** What the route does, which determines its role. The server does not start if a route lacks it. */
    effect?: RequestEffect
  }
  interface FastifyRequest {
    person: Principal
  }
}

/** The name of the cookie with the session ID, or with the token of a user who signed in by token. */
export const SESSION_COOKIE = 'holdfast'
/** The read-only user that local requests are assigned to while no token, OIDC provider or proxy is configured. */
const LOCAL_VIEWER: Principal = { name: 'somebody on this machine', role: 'viewer', by: 'declared' }

/** Registers the hook that authenticates and authorizes every request. */
export function addAuthentication(
  server: FastifyInstance,
  { access, failoverGroups }: Pick<Config, 'access' | 'failoverGroups'>,
): void {
  const hasGroups = Object.keys(failoverGroups).length > 0
  requireDeclaredEffects(server)
  server.decorateRequest('person')
  server.addHook('onRequest', async (request, reply) => {
    refuseTokenInUrl(request)
    // Only the handler of unknown paths declares no effect.
    const { role, hasSideEffects } = EFFECT_RULES[request.routeOptions.config.effect ?? 'reads']
    refuseCrossSiteRequest(request, hasSideEffects)
    if (role === undefined) return
    const person = await authenticateRequest(request, access)
    if (person) {
      request.person = { ...person, hasGroups }
      if (person.agent && request.routeOptions.url !== '/mcp')
        throw errors.permissionDenied(`The token of ${person.name} is for an agent, and is valid only for /mcp`, {
          object: person.name,
        })
      return requireRole(person, role, `${request.method} ${request.url.split('?')[0]}`)
    }
    // Some HTTP libraries accept HTML by default, and would take the sign-in page for a successful response of the API.
    if (
      request.method === 'GET' &&
      request.headers.accept?.includes('text/html') &&
      !request.url.startsWith('/api/v1/')
    )
      return reply.redirect(`/sign-in?next=${encodeURIComponent(request.url)}`, 303)
    throw errors.unauthenticated('The request has no valid token')
  })
}

/** Fails the start of the server if a route declares no effect, or claims to only read although it is no GET. */
function requireDeclaredEffects(server: FastifyInstance): void {
  const routes: RouteOptions[] = []
  server.addHook('onRoute', (route) => void routes.push(route))
  server.addHook('onReady', async () => {
    const isDeclared = ({ method, config: { effect } = {} }: RouteOptions) =>
      effect === 'reads' ? [method].flat().every((name) => name === 'GET' || name === 'HEAD') : effect !== undefined
    const route = routes.find((route) => !isDeclared(route))
    if (route)
      throw errors.unexpected(`The route ${route.method} ${route.url} must declare its effect in config.effect`, {
        object: route.url,
      })
  })
}

/** Returns the user who sent the request, or undefined if the request has no valid credentials. */
export async function authenticateRequest(
  request: FastifyRequest,
  access: Config['access'],
): Promise<Principal | undefined> {
  const tokens = await readTokens(access.tokensFile)
  const credential = /^Bearer (.+)$/i.exec(request.headers.authorization ?? '')?.[1] ?? request.cookies[SESSION_COOKIE]
  const person =
    credential && (authenticateToken(tokens, credential) ?? (await authenticateSession(access, credential)))
  if (person) return person
  if (access.proxy) return authenticateProxyUser(request, access.proxy)
  return tokens.length === 0 && !access.oidc && isLocalRequest(request) ? LOCAL_VIEWER : undefined
}

async function authenticateSession(access: Config['access'], id: string): Promise<Principal | undefined> {
  const user = await readSession(access, id)
  if (!user?.oidc) return user && { name: user.name, role: 'admin', by: 'link' }
  const role = access.oidc && findOidcRole(access.oidc, user.oidc)
  return role && { name: user.name, role, by: 'oidc' }
}

async function authenticateProxyUser(
  { headers }: FastifyRequest,
  proxy: NonNullable<Config['access']['proxy']>,
): Promise<Principal | undefined> {
  const proxySecret = headers['x-holdfast-proxy']
  const name = headers[proxy.userHeader.toLowerCase()]
  if (typeof proxySecret !== 'string' || typeof name !== 'string' || name === '') return undefined
  if (!isEqualInConstantTime(proxySecret, await resolveSecret(proxy.secret))) return undefined
  return { name, role: proxy.roles[name] ?? proxy.defaultRole, by: 'proxy' }
}

function isEqualInConstantTime(actual: string, expected: string): boolean {
  const actualBytes = Buffer.from(actual)
  const expectedBytes = Buffer.from(expected)
  return actualBytes.length === expectedBytes.length && timingSafeEqual(actualBytes, expectedBytes)
}

const LOCAL_NAME = /^(localhost|127\.\d+\.\d+\.\d+|\[::1\])(:\d+)?$/
const LOCAL_ADDRESS = /^(::ffff:)?127\.|^::1$/

/**
 * Returns true for a direct local request of the server's user or root. Checks the Host header to prevent DNS
 * rebinding, and rejects proxied requests, which could come from anywhere.
 */
function isLocalRequest({ headers, socket }: FastifyRequest): boolean {
  const proxied = headers.forwarded ?? headers['x-forwarded-for'] ?? headers.via
  const isDirect =
    proxied === undefined && LOCAL_NAME.test(headers.host ?? '') && LOCAL_ADDRESS.test(socket.remoteAddress ?? '')
  // A request that this process injects has no real socket.
  return isDirect && (!(socket instanceof Socket) || isFromOwner(socket))
}

/** Rejects tokens in URLs, because URLs end up in logs, browser histories and messages. */
function refuseTokenInUrl({ url }: FastifyRequest): void {
  if (!TOKEN_PATTERN.test(url)) return
  throw errors.inputInvalid('There is a token in the URL, where others can read it', {
    next: 'revoke it (holdfast token revoke <name>), and send the new one as "Authorization: Bearer <token>"',
  })
}

/**
 * Prevents cross-site request forgery: state-changing requests must come from the same origin or from a non-browser
 * client.
 */
function refuseCrossSiteRequest({ method, headers }: FastifyRequest, hasSideEffects: boolean): void {
  if ((method === 'GET' || method === 'HEAD') && !hasSideEffects) return
  const site = headers['sec-fetch-site']
  const isCrossSite =
    site === undefined
      ? headers.origin !== undefined && URL.parse(headers.origin)?.host !== headers.host
      : site !== 'same-origin' && site !== 'none'
  if (isCrossSite)
    throw errors.permissionDenied('Cross-site requests are not allowed', { next: 'use the Holdfast web UI directly' })
}
