/**
 * Signs users in at an OIDC provider, by the authorization code flow with PKCE, state and nonce. Import this module
 * lazily. The provider is contacted only during a sign-in, so its outage affects neither the start of the server nor
 * existing sessions.
 *
 * @see https://openid.net/specs/openid-connect-core-1_0.html#CodeFlowAuth
 */
import * as client from 'openid-client'
import type { OidcConfig } from '../config/sections/access.ts'
import { resolveSecret } from '../util/settings/secrets.ts'
import { errors, type HoldfastError, messageOf } from '../core/errors.ts'
import { fetchWithProxy } from '../util/network/http.ts'
import { explainNetworkError } from '../util/network/network-errors.ts'
import { type Claims, readClaim } from './oidc-users.ts'

const TIMEOUT_SECONDS = 10

/**
 * The random values of one sign-in. The browser keeps them in a cookie, which ties the provider's response to that
 * browser.
 */
interface OidcAttempt {
  state: string
  nonce: string
  verifier: string
}

/**
 * Returns the provider's URL at which the user signs in, and the values that {@link finishOidcSignIn} needs.
 *
 * @throws PROVIDER_UNREACHABLE, UNAUTHENTICATED or SECRET_MISSING.
 */
export async function beginOidcSignIn(settings: OidcConfig): Promise<{ url: string; attempt: OidcAttempt }> {
  const attempt = {
    state: client.randomState(),
    nonce: client.randomNonce(),
    verifier: client.randomPKCECodeVerifier(),
  }
  const url = client.buildAuthorizationUrl(await discoverProvider(settings), {
    redirect_uri: settings.redirectUrl,
    scope: [...new Set(['openid', ...settings.scopes])].join(' '),
    state: attempt.state,
    nonce: attempt.nonce,
    code_challenge: await client.calculatePKCECodeChallenge(attempt.verifier),
    code_challenge_method: 'S256',
  })
  return { url: url.href, attempt }
}

/**
 * Exchanges the provider's response for a validated ID token. The provider's tokens are not kept.
 *
 * @param requestUrl - The path and query of the request with which the provider sent the browser back.
 * @returns The claims of the ID token, and the claims of the UserInfo endpoint if the token lacks a claim that the role
 *   depends on.
 * @throws PROVIDER_UNREACHABLE, UNAUTHENTICATED or SECRET_MISSING.
 */
export async function finishOidcSignIn(
  settings: OidcConfig,
  requestUrl: string,
  attempt: OidcAttempt,
): Promise<Claims[]> {
  const provider = await discoverProvider(settings)
  const response = new URL(settings.redirectUrl)
  response.search = new URL(requestUrl, response).search
  try {
    const checks = { expectedState: attempt.state, expectedNonce: attempt.nonce, pkceCodeVerifier: attempt.verifier }
    const tokens = await client.authorizationCodeGrant(provider, response, checks)
    // With `expectedNonce`, a response without an ID token is rejected.
    const claims = tokens.claims() as client.IDToken
    const lacksGroups = Object.keys(settings.groups).length > 0 && readClaim(claims, settings.groupsClaim) === undefined
    const lacksEmail = Object.keys(settings.emails).length > 0 && claims['email_verified'] === undefined
    if (!(lacksGroups || lacksEmail) || !provider.serverMetadata().userinfo_endpoint) return [claims]
    return [claims, await client.fetchUserInfo(provider, tokens.access_token, claims.sub)]
  } catch (error) {
    throw explainFailure(
      settings,
      error,
      'try again; if it still fails, compare access.oidc with the settings at the provider',
    )
  }
}

async function discoverProvider(settings: OidcConfig): Promise<client.Configuration> {
  const { issuer, clientId, clientSecret, authMethod } = settings
  const sendSecret = authMethod === 'client_secret_basic' ? client.ClientSecretBasic : client.ClientSecretPost
  const authentication = clientSecret === undefined ? client.None() : sendSecret(await resolveSecret(clientSecret))
  // The schema of the configuration allows HTTP only on the loopback interface.
  const execute = [
    client.enableNonRepudiationChecks,
    ...(issuer.startsWith('http:') ? [client.allowInsecureRequests] : []),
  ]
  try {
    return await client.discovery(new URL(issuer), clientId, undefined, authentication, {
      execute,
      [client.customFetch]: fetchWithProxy,
      timeout: TIMEOUT_SECONDS,
    })
  } catch (error) {
    throw explainFailure(
      settings,
      error,
      'set access.oidc.issuer to the "issuer" in the provider\'s /.well-known/openid-configuration',
    )
  }
}

/** The fields that the errors of openid-client and of `fetch` may have. */
interface ProviderFailure {
  code?: string
  status?: number
  error?: string
  error_description?: string
  cause?: ProviderFailure
}

function explainFailure({ issuer }: OidcConfig, thrown: unknown, next: string): HoldfastError {
  const { code, error, error_description: description, cause, status = cause?.status } = thrown as ProviderFailure
  const details = [error ?? messageOf(cause instanceof Error ? cause : thrown), description, status && `HTTP ${status}`]
  const reason = details.filter(Boolean).join(', ')
  const isNetworkError = thrown instanceof TypeError && cause !== undefined
  if (!isNetworkError && code !== 'OAUTH_TIMEOUT' && (status ?? 0) < 500)
    return errors.unauthenticated(`The sign-in at ${issuer} failed: ${reason}`, { object: issuer, next, cause: thrown })
  const advice = explainNetworkError(cause?.code, 'NODE_EXTRA_CA_CERTS')?.next ?? 'try again later'
  return errors.providerUnreachable(`The identity provider ${issuer} is not available: ${reason}`, {
    object: issuer,
    next: `${advice}. Tokens and one-time links still work`,
    cause: thrown,
  })
}
