/**
 * Compares the roles of a standby's server with the roles of a backup, and decides which differences an update may
 * repair. Performs no I/O.
 */
import { collectReachable } from '../postgres/restore/dependencies.ts'
import type { DatabaseSetting } from '../postgres/server/server-settings.ts'
import { quoteIdentifier, quoteLiteral } from '../postgres/sql/quote.ts'
import { formatSettingStatement, formatVisibleSetting } from '../postgres/restore/database-properties.ts'
import type { PointName } from '../postgres/load/load-problems.ts'
import { listGroups } from '../postgres/load/plan-roles.ts'
import {
  PRIVILEGED_ATTRIBUTES,
  ROLE_FLAGS,
  type RoleAttributes,
  type RoleMembership,
} from '../postgres/load/roles-and-database.ts'

/** The roles of one server. */
export interface RoleCatalog {
  roles: ReadonlyMap<string, RoleAttributes>
  /**
   * One item for each pair of roles. `grantors` is set since PostgreSQL 16, where a REVOKE removes the grant of only
   * one grantor.
   */
  memberships: readonly (RoleMembership & { grantors?: string[] | null })[]
  /** The settings of roles for all databases. Undefined if they are unknown. */
  settings: readonly DatabaseSetting[] | undefined
}

/** The roles of a recovery point. */
export interface BackupRoles extends RoleCatalog {
  point: PointName
}

/** The roles of the standby's server. */
export interface ServerRoles extends RoleCatalog {
  /** The roles that Holdfast has created for this standby, and that no other database uses. */
  managed: ReadonlySet<string>
  /** True since PostgreSQL 16, where each membership has its own INHERIT and SET options. */
  hasMembershipOptions: boolean
}

/** One difference between a role of the backup and the role of that name on the standby's server. */
export interface RoleDifference {
  role: string
  /** A phrase that follows the name of the role, like `is not a member of payroll`. */
  problem: string
  /** The SQL that repairs the difference. It can contain a secret. */
  statement: string
  /** The statement for a message, if it differs from `statement`. */
  visibleStatement?: string
  /** The name of the setting that differs, if any. */
  setting?: string
  /** True if an update may run the statement. */
  isAutomatic: boolean
}

/**
 * The attributes of a new role. A role that the source has dropped is expected to have them too, so it cannot log in.
 */
const DEFAULT_ATTRIBUTES: RoleAttributes = { flags: ['INHERIT'], connectionLimit: -1, validUntil: 'infinity' }

/** Returns the differences of the role `role`, in the order in which their statements must run. */
export function diffRole(role: string, backup: BackupRoles, server: ServerRoles): RoleDifference[] {
  const others = [diffAttributes, diffMemberships, diffSettings].flatMap((diff) => diff(role, backup, server))
  if (server.roles.has(role)) return others
  if (!backup.roles.has(role)) return []
  const statements = [
    `create role ${quoteIdentifier(role)}`,
    ...others.map((other) => other.visibleStatement ?? other.statement),
  ]
  return [{ role, problem: 'is missing', statement: statements.join('; '), isAutomatic: false }]
}

function diffAttributes(role: string, backup: RoleCatalog, server: ServerRoles): RoleDifference[] {
  const expected = backup.roles.get(role) ?? DEFAULT_ATTRIBUTES
  const actual = server.roles.get(role) ?? DEFAULT_ATTRIBUTES
  const clauses = ROLE_FLAGS.filter((flag) => expected.flags.includes(flag) !== actual.flags.includes(flag)).map(
    (flag) => (expected.flags.includes(flag) ? flag : `NO${flag}`),
  )
  if (expected.connectionLimit !== actual.connectionLimit) clauses.push(`CONNECTION LIMIT ${expected.connectionLimit}`)
  if (expected.validUntil !== actual.validUntil) clauses.push(`VALID UNTIL ${quoteLiteral(expected.validUntil)}`)
  return clauses.map((clause) => ({
    role,
    problem: backup.roles.has(role) ? `lacks the attribute ${clause}` : 'was dropped on the source',
    statement: `alter role ${quoteIdentifier(role)} ${clause.replace(/^[A-Z ]+/, (keywords) => keywords.toLowerCase())}`,
    isAutomatic: server.managed.has(role) && !PRIVILEGED_ATTRIBUTES.includes(clause),
  }))
}

/** A member can act as the role and as its groups. An administrator may have given more rights to any of them. */
function canGrant(group: string, { roles, memberships, managed }: ServerRoles): boolean {
  const isOrdinary = (role: string) =>
    managed.has(role) && !roles.get(role)?.flags.some((flag) => PRIVILEGED_ATTRIBUTES.includes(flag))
  return [...collectReachable([group], (role) => listGroups(role, memberships))].every(isOrdinary)
}

function diffMemberships(role: string, backup: RoleCatalog, server: ServerRoles): RoleDifference[] {
  const listByGroup = ({ memberships }: RoleCatalog) =>
    new Map(memberships.filter(({ member }) => member === role).map((membership) => [membership.group, membership]))
  const [expected, actual] = [listByGroup(backup), listByGroup(server)]

  // Before PostgreSQL 16, the attribute INHERIT of the member applies to all its memberships.
  const inheritsByDefault = backup.roles.get(role)?.flags.includes('INHERIT') ?? true
  const formatOptions = ({ isAdmin, inherits = inheritsByDefault, canSet }: RoleMembership): string => {
    if (!server.hasMembershipOptions) return isAdmin ? ' with admin option' : ''
    const options = [
      isAdmin && 'admin true',
      !(inherits && inheritsByDefault) && `inherit ${inherits}`,
      !canSet && 'set false',
    ]
    return options.some(Boolean) ? ` with ${options.filter(Boolean).join(', ')}` : ''
  }

  return [...new Set([...actual.keys(), ...expected.keys()])].flatMap((group) => {
    const [wanted, found] = [expected.get(group), actual.get(group)]
    if (wanted && found && formatOptions(wanted) === formatOptions(found)) return []
    const [groupName, roleName] = [quoteIdentifier(group), quoteIdentifier(role)]
    const grantors = found ? (found.grantors?.map((grantor) => ` granted by ${quoteIdentifier(grantor)}`) ?? ['']) : []
    const statements = grantors.map((grantor) => `revoke ${groupName} from ${roleName}${grantor}`)
    if (wanted) statements.push(`grant ${groupName} to ${roleName}${formatOptions(wanted)}`)

    // An older server has no way to withhold the rights of one group, so the grant would give the member more than the
    // source does.
    const isWidened =
      !server.hasMembershipOptions && wanted && (!wanted.canSet || (wanted.inherits === false && inheritsByDefault))
    const problem =
      wanted && found
        ? `has other options as a member of ${group}`
        : `is ${wanted ? 'not' : 'still'} a member of ${group}`
    const isAutomatic = server.managed.has(role) && (!wanted || (canGrant(group, server) && !isWidened))
    return { role, problem, statement: statements.join('; '), isAutomatic }
  })
}

function diffSettings(role: string, backup: BackupRoles, server: ServerRoles): RoleDifference[] {
  if (!backup.settings || !backup.roles.has(role)) return []
  const listByName = ({ settings = [] }: RoleCatalog) =>
    new Map(settings.filter((setting) => setting.role === role).map((setting) => [setting.name, setting]))
  const [expected, actual] = [listByName(backup), listByName(server)]

  return [...new Set([...expected.keys(), ...actual.keys()])].flatMap((name) => {
    const [wanted, found] = [expected.get(name), actual.get(name)]
    if (wanted?.value === found?.value) return []
    const common = { role, setting: name, isAutomatic: server.managed.has(role) }
    if (!wanted) {
      const statement = `alter role ${quoteIdentifier(role)} reset ${quoteIdentifier(name)}`
      return { ...common, problem: `has the setting ${name}, which it does not have on the source`, statement }
    }
    const problem = found ? `has another value of ${name}` : `lacks the setting ${name}`
    return {
      ...common,
      problem,
      statement: formatSettingStatement(wanted),
      visibleStatement: formatVisibleSetting(backup.point, wanted),
    }
  })
}
