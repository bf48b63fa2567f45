/** Finds and replaces the names of roles in the statements that pg_dump writes. */
import { quoteIdentifier } from './quote.ts'
import { splitNames, sqlPattern, unquoteIdentifier } from '../../core/sql-lexer.ts'

/** The role that replaces a role of the source. Roles without an entry keep their names. */
export type RoleMap = ReadonlyMap<string, string>

/** Describes how one restore treats the roles of the source. */
export interface RoleMapping {
  roles: RoleMap
  /** The roles whose privileges and policies are left out. */
  dropped: ReadonlySet<string>
  /** For each role of the source, the roles that replace its members. They may not be its members on the new server. */
  members: ReadonlyMap<string, readonly string[]>
}

/** pg_dump quotes every name that has an upper case letter, so an unquoted word in upper case is a keyword. */
const ROLE_LIST = sqlPattern(
  /<quoted>|<string>|\b(TO|FROM|FOR ROLE|AUTHORIZATION|MAPPING FOR) ((?![A-Z\d])<name>(?:, (?![A-Z\d])<name>)*)/g,
)
/** Matches the part of a statement that can name roles. The expressions of a policy are excluded. */
const PART_WITH_ROLES = sqlPattern(
  /^(?:(?:GRANT|REVOKE|ALTER DEFAULT|SET SESSION) .*|ALTER .* OWNER TO (?![A-Z\d])<name>;$|CREATE (?:POLICY|USER MAPPING) (?:<quoted>|<string>|[^("'])*)/s,
)

/**
 * Calls `replace` for each role that a statement names as an owner, grantor, grantee or subject of a policy, and
 * returns the changed SQL. Returns an empty string if a list of roles becomes empty.
 *
 * @param replace - Returns the roles that take the place of a role, or undefined to keep it.
 */
export function replaceRoles(sql: string, replace: (role: string) => string | readonly string[] | undefined): string {
  let isVoid = false
  const replaceList = (text: string, keyword?: string, list = '') => {
    if (!keyword) return text
    const roles = splitNames(list).flatMap((name) => {
      const replacement = replace(unquoteIdentifier(name))
      return replacement === undefined ? name : [replacement].flat().map(quoteIdentifier)
    })
    isVoid ||= roles.length === 0
    return `${keyword} ${[...new Set(roles)].join(', ')}`
  }
  const replaced = sql.replace(PART_WITH_ROLES, (part) => part.replace(ROLE_LIST, replaceList))
  return isVoid ? '' : replaced
}

const IS_RESTRICTIVE = sqlPattern(/^CREATE POLICY (?:<quoted>|<string>|[^("'])* AS RESTRICTIVE /)

/**
 * Applies a mapping to one statement, and returns an empty string if the statement is only about dropped roles. A
 * restrictive policy keeps applying to the members of its roles, because they would otherwise gain rows.
 *
 * @param statement - One character per byte, as in latin1. The result has the same form.
 */
export function mapRoles(statement: string, { roles, dropped, members }: RoleMapping): string {
  const isRestrictive = IS_RESTRICTIVE.test(statement)
  return replaceRoles(statement, (encoded) => {
    const role = Buffer.from(encoded, 'latin1').toString()
    const added = (isRestrictive && members.get(role)) || []
    if (!dropped.has(role) && !roles.has(role) && added.length === 0) return undefined
    const own = dropped.has(role) ? [] : [roles.get(role) ?? role]
    return [...own, ...added].map((name) => Buffer.from(name).toString('latin1'))
  })
}

/** Returns the roles that `replaceRoles` finds. */
export function listRoles(sql: string): string[] {
  const roles: string[] = []
  replaceRoles(sql, (role) => void roles.push(role))
  return roles
}
