/** Finds and replaces the names of roles in the statements that pg_dump writes. */
import { quoteIdentifier, unquoteIdentifier } from './sql.ts'

/** The role that replaces a role of the source. Roles without an entry keep their names. */
export type RoleMap = ReadonlyMap<string, string>

const QUOTED = `(?:"[^"]*")+|(?:'[^']*')+`
/** pg_dump quotes every name that has an upper case letter, so an unquoted word in upper case is a keyword. */
const ROLE = '(?:"[^"]*")+|[a-z_][a-z0-9_]*'
const ROLE_LIST = new RegExp(`${QUOTED}|\\b(TO|FROM|FOR ROLE|AUTHORIZATION|MAPPING FOR) ((?:${ROLE})(?:, (?:${ROLE}))*)`, 'g')
/** Matches the part of a statement that can name roles. The expressions of a policy are excluded. */
const PART_WITH_ROLES = new RegExp(
  `^(?:(?:GRANT|REVOKE|ALTER DEFAULT|SET SESSION) .*|ALTER .* OWNER TO (?:${ROLE});$|CREATE (?:POLICY|USER MAPPING) (?:${QUOTED}|[^("'])*)`,
  's',
)

/** Calls `replace` for each role that the SQL names as an owner, grantor, grantee or subject of a policy, and returns the changed SQL. */
export const replaceRoles = (sql: string, replace: (role: string) => string | undefined): string =>
  sql.replace(PART_WITH_ROLES, (part) =>
    part.replace(ROLE_LIST, (text, keyword?: string, list = '') => {
      const replaceOne = (name: string) => {
        const role = replace(unquoteIdentifier(name))
        return role === undefined ? name : quoteIdentifier(role)
      }
      return keyword ? `${keyword} ${list.replace(new RegExp(ROLE, 'g'), replaceOne)}` : text
    }),
  )

/** Returns the roles that `replaceRoles` finds. */
export function listRoles(sql: string): string[] {
  const roles: string[] = []
  replaceRoles(sql, (role) => void roles.push(role))
  return roles
}
