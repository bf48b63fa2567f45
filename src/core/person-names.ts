/**
 * Builds and compares the names of people, as the workflow history and the audit log record them.
 *
 * The name of an OIDC user ends with the ID of the account, like `ana@example.com (oidc:3f9a1c2b7d4e)`. The name of a
 * token cannot have parentheses, so the two are never mistaken for each other.
 */

/** How the server identified a person. `declared` means that the name was not authenticated, as on the command line. */
export const AUTHENTICATIONS = ['token', 'link', 'oidc', 'proxy', 'declared'] as const
export type Authentication = (typeof AUTHENTICATIONS)[number]

const OIDC_NAME = /^(.*) \(oidc:([0-9a-f]+)\)$/

/**
 * Returns the recorded name of an OIDC user. `accountId` is in hex, and must not change when the user renames the
 * account.
 */
export const formatOidcName = (displayName: string, accountId: string): string => `${displayName} (oidc:${accountId})`

/** Returns the name of a Temporal client that has named no person. The client chooses its own identity. */
export const formatClientName = (identity?: string | null): string =>
  identity ? `the Temporal client ${identity}` : 'a Temporal client'

/** Returns a recorded name for display, with a remark if it was not authenticated. */
export const formatRecordedName = (name: string, authentication = 'declared'): string =>
  authentication === 'declared' ? `${name} (not authenticated)` : name

/** Returns a name without the ID of an OIDC account. */
export const getDisplayName = (name: string): string => OIDC_NAME.exec(name)?.[1] ?? name

/** Removes the differences in case, accents, character width, spaces, punctuation and invisible characters. */
const normalizeName = (name: string): string =>
  getDisplayName(name.replace(/ \(agent\)$/, ''))
    .normalize('NFKD')
    .toLowerCase()
    // Maps the remaining variants of a letter, such as ß and the final sigma.
    .toUpperCase()
    .replace(/[\u0300-\u036f]|[\p{P}\p{Z}\p{Cc}\p{Default_Ignorable_Code_Point}]/gu, '')

/**
 * Returns true if two names may belong to one person, for the rules that need two people. Neither a renamed OIDC
 * account nor a token with the display name of that account counts as a second person. Nor does another spelling of a
 * name, or the agent of a person.
 */
export function isSamePerson(first: string, second: string): boolean {
  const accountId = OIDC_NAME.exec(first)?.[2]
  return (
    normalizeName(first) === normalizeName(second) ||
    (accountId !== undefined && accountId === OIDC_NAME.exec(second)?.[2])
  )
}
