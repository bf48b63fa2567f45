/** Derives the name and the role of a user from the claims of an OIDC provider. Performs no I/O. */
import { hash } from 'node:crypto'
import type { OidcConfig } from '../config/sections/access.ts'
import { ROLES, type Role } from '../contract/queues-and-roles.ts'
import { formatOidcName } from '../core/person-names.ts'

/** The claims of an ID token or of a UserInfo response. */
export type Claims = Record<string, unknown>

/**
 * The facts from which the role of an OIDC user follows. A session stores them, so that a change of the rules applies
 * immediately.
 */
export interface OidcAccount {
  issuer: string
  /** The email address, only if the provider has verified it. */
  email?: string
  groups: string[]
}

/**
 * Returns the recorded name and the account of a user.
 *
 * @param claimSets - The claims of the ID token, followed by the claims of the UserInfo endpoint if it was queried.
 */
export function identifyOidcUser(
  { issuer, groupsClaim }: OidcConfig,
  claimSets: Claims[],
): { name: string; oidc: OidcAccount } {
  const findText = (sets: Claims[], name: string) =>
    sets.map((claims) => claims[name]).find((value) => typeof value === 'string')
  const verifiedSets = claimSets.filter((claims) => String(claims['email_verified']) === 'true')
  const email = findText(verifiedSets, 'email')
  const groups = claimSets
    .flatMap((claims) => readClaim(claims, groupsClaim))
    .filter((group) => typeof group === 'string')
  const subject = String(findText(claimSets, 'sub'))
  // Users can often choose these names, and the result appears in logs and notifications.
  const displayName = (email ?? findText(claimSets, 'preferred_username') ?? subject)
    .replace(/[^\p{L}\p{N} .+_@|'-]/gu, '_')
    .slice(0, 100)
  const accountId = hash('sha256', `${issuer} ${subject}`).slice(0, 12)
  return { name: formatOidcName(displayName, accountId), oidc: { issuer, email, groups: [...new Set(groups)] } }
}

/** Returns a claim by its exact name, which may be a URL, or else by a dotted path such as `realm_access.roles`. */
export const readClaim = (claims: Claims, name: string): unknown =>
  claims[name] ?? name.split('.').reduce<unknown>((value, key) => (value as Claims | undefined)?.[key], claims)

/** Returns the highest role that the configuration grants to an account, or undefined if it grants none. */
export function findOidcRole({ issuer, groups, emails }: OidcConfig, account: OidcAccount): Role | undefined {
  if (account.issuer !== issuer) return undefined
  const email = account.email && toAsciiLowerCase(account.email)
  const rules = [
    ...Object.entries(groups).filter(([group]) => account.groups.includes(group)),
    ...Object.entries(emails).filter(([address]) => toAsciiLowerCase(address) === email),
  ]
  return ROLES.findLast((role) => rules.some(([, granted]) => granted === role))
}

/** Unlike `toLowerCase`, never maps another character, such as the Kelvin sign, to an ASCII letter. */
const toAsciiLowerCase = (text: string): string => text.replace(/[A-Z]/g, (letter) => letter.toLowerCase())
