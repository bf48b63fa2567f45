/**
 * Keeps the roles of a standby's server equal to the roles of the backup, as far as that affects nothing but the
 * standby.
 */
import pg from 'pg'
import type { StandbyDifference } from '../contract/warm-standby.ts'
import { type Client, queryColumn, queryRows, queryValue, withClient } from '../postgres/connection/client.ts'
import { collectReachable } from '../postgres/restore/dependencies.ts'
import { quoteIdentifier } from '../postgres/sql/quote.ts'
import { formatLoginName } from '../postgres/privileges/temporary-login.ts'
import { readDatabaseProperties } from '../postgres/restore/database-properties.ts'
import { listGroups, listRelatedRoles, listReservedRoles } from '../postgres/load/plan-roles.ts'
import { type RoleAttributes, readMemberships, readRoleAttributes } from '../postgres/load/roles-and-database.ts'
import { type BackupRoles, type RoleCatalog, type RoleDifference, type ServerRoles, diffRole } from './diff-roles.ts'
import { ensureMarker } from './marker-role.ts'
import type { PlannedStandbyLoad } from './standby-load.ts'
import {
  MARKER_PREFIX,
  type StandbyContext,
  formatMarkerName,
  formatStandbyName,
  formatTemporaryPrefix,
} from './standby-server.ts'

const ROLES_SQL = `select rolname::text as name, rolconnlimit as "connectionLimit", coalesce(rolvaliduntil, 'infinity')::text as "validUntil",
    array(select flag from (values ('SUPERUSER', rolsuper), ('INHERIT', rolinherit), ('CREATEROLE', rolcreaterole), ('CREATEDB', rolcreatedb),
      ('LOGIN', rolcanlogin), ('REPLICATION', rolreplication), ('BYPASSRLS', rolbypassrls)) flags (flag, is_set) where is_set) as flags
  from pg_roles`

const formatMembershipsSql = (hasOptions: boolean): string => `select pg_get_userbyid(roleid)::text as group,
    pg_get_userbyid(member)::text as member, bool_or(admin_option) as "isAdmin", ${
      hasOptions
        ? `bool_or(inherit_option) as inherits, bool_or(set_option) as "canSet", array_agg(pg_get_userbyid(grantor)::text) as grantors`
        : 'true as "canSet"'
    } from pg_auth_members group by roleid, member`

/**
 * Lists the roles that have an object, a privilege, a setting or a session in a database other than `$1` and those with
 * the prefix `$2`.
 */
const USED_ELSEWHERE_SQL = `select distinct pg_get_userbyid(role)::text from (
    select refobjid, case classid when 'pg_database'::regclass then objid else dbid end from pg_shdepend where refclassid = 'pg_authid'::regclass
    union select setrole, setdatabase from pg_db_role_setting union select usesysid, datid from pg_stat_activity
  ) reference (role, database) join pg_database d on d.oid = database where role <> 0 and datname <> $1 and not starts_with(datname, $2)`

interface MarkedRoles extends ServerRoles {
  /** The members of this standby's marker role. */
  own: ReadonlySet<string>
  /** The members of the marker roles of other standbys. */
  foreign: ReadonlySet<string>
}

async function readServerRoles(client: Client, source: string, versionNumber: number): Promise<MarkedRoles> {
  const hasMembershipOptions = versionNumber >= 160_000
  const rows = await queryRows<RoleAttributes & { name: string }>(client, ROLES_SQL)
  const all = await queryRows<RoleCatalog['memberships'][number]>(client, formatMembershipsSql(hasMembershipOptions))
  const { marks = [], memberships = [] } = Object.groupBy(all, ({ group }) =>
    group.startsWith(MARKER_PREFIX) ? 'marks' : 'memberships',
  )

  // Since PostgreSQL 16, the login that creates a marker role becomes its member, with the admin option.
  const listMarked = (isOwn: boolean) =>
    new Set(
      marks.flatMap(({ group, member, isAdmin }) =>
        !isAdmin && (group === formatMarkerName(source)) === isOwn ? member : [],
      ),
    )
  const [own, foreign] = [listMarked(true), listMarked(false)]

  // A role also uses a database through its groups.
  const used = new Set(
    await queryColumn(client, USED_ELSEWHERE_SQL, formatStandbyName(source), formatTemporaryPrefix(source)),
  )
  const isShared = (role: string) =>
    foreign.has(role) ||
    [...collectReachable([role], (member) => listGroups(member, memberships))].some((other) => used.has(other))
  const managed = new Set([...own].filter((role) => !isShared(role)))

  const roles = new Map(rows.map(({ name, ...attributes }) => [name, attributes]))
  const { roleSettings: settings } = await readDatabaseProperties(client)
  return { roles, memberships, settings, managed, hasMembershipOptions, own, foreign }
}

/** Returns undefined if the server rejects the statement. Its message can quote a secret, so it is not kept. */
const ignoreRejection = (error: unknown): undefined => {
  if (!(error instanceof pg.DatabaseError)) throw error
}

/**
 * Reads the roles of the backup, with the names of the server for its groups. Returns undefined if the backup has no
 * roles.
 */
async function readBackupRoles(
  client: Client,
  { job, plan, recorded }: PlannedStandbyLoad,
): Promise<BackupRoles | undefined> {
  const [roles, memberships] = [await readRoleAttributes(job), await readMemberships(job)]
  if (!memberships) return undefined

  // The two servers print a time in their own zones.
  for (const role of roles.values())
    if (role.validUntil !== 'infinity')
      role.validUntil =
        (await queryValue(client, 'select $1::timestamptz::text', role.validUntil).catch(ignoreRejection)) ??
        role.validUntil

  // The source's server may have had warm standbys of its own.
  const mapped = memberships
    .filter(({ group }) => !group.startsWith(MARKER_PREFIX))
    .map((membership) => ({ ...membership, group: plan.mapping.roles.get(membership.group) ?? membership.group }))
  return {
    point: job.manifest,
    roles,
    memberships: mapped.filter(({ group, member }) => group !== member),
    settings: recorded.database?.roleSettings,
  }
}

/**
 * Selects the roles to compare: the roles that the database uses, their members on either server, and the groups of all
 * these roles.
 */
function selectComparedRoles(
  { job, plan, rights }: PlannedStandbyLoad,
  backup: RoleCatalog,
  server: MarkedRoles,
  earlier: readonly string[],
) {
  // The administrators and the replaced roles differ between the servers on purpose.
  const { '*': wildcard, ...replaced } = job.options.roles ?? {}
  const excluded = new Set([
    rights.user,
    ...listReservedRoles(job.manifest),
    ...Object.keys(replaced),
    ...plan.mapping.roles.keys(),
  ])
  const isComparable = (role: string) => {
    if (excluded.has(role) || ['pg_', MARKER_PREFIX, formatLoginName('')].some((prefix) => role.startsWith(prefix)))
      return false
    if (!server.roles.has(role))
      return backup.roles.has(role) && wildcard === undefined && !plan.mapping.dropped.has(role)
    // A role that the source never had belongs to the standby's server.
    return backup.roles.has(role) || earlier.includes(role) || server.own.has(role)
  }
  const memberships = [...backup.memberships, ...server.memberships].filter(({ member }) => isComparable(member))
  const used = new Set([...plan.usedRoles].map((role) => plan.mapping.roles.get(role) ?? role))
  const related = new Set([...listRelatedRoles(used, memberships), ...earlier.filter((role) => server.roles.has(role))])
  return { compared: [...related].filter(isComparable), isComparable }
}

/** The result of {@link syncRoles}. */
export interface RoleSync {
  /** The names of the compared roles. The next call needs them, to recognize a role that the source has dropped. */
  compared: string[]
  /** The differences that remain. Differences in roles that the database does not use are accepted. */
  differences: StandbyDifference[]
}

/**
 * Compares the attributes, memberships and settings of the roles that the database uses with the backup, and repairs
 * the differences of roles that Holdfast has created for this standby and that no other database uses. Never adds
 * SUPERUSER, CREATEROLE, REPLICATION, BYPASSRLS, or a membership in any other role. Passwords are not compared.
 * Idempotent.
 *
 * @param earlier - The roles that the previous call has compared.
 * @throws SOURCE_UNREACHABLE if the connection fails.
 */
export function syncRoles(
  context: StandbyContext,
  planned: PlannedStandbyLoad,
  earlier: readonly string[] = [],
): Promise<RoleSync> {
  const { connection, source, signal } = context
  const { plan, rights } = planned
  return withClient(connection, { signal }, async (client) => {
    await client.query(`set role none; set default_transaction_read_only = off; set lock_timeout = '5s'`)
    const backup = await readBackupRoles(client, planned)
    if (!backup) {
      const message = `the roles are not compared, because the backup has none. To compare them, add globals to sources.${source}.parts`
      return { compared: [...earlier], differences: [{ id: 'not-checked', message, isAccepted: true }] }
    }
    let server = await readServerRoles(client, source, rights.versionNumber)
    const { compared, isComparable } = selectComparedRoles(planned, backup, server, earlier)

    // A standby has no privileges until its promotion, so only this membership tells another standby that its role is
    // shared.
    for (const role of compared.filter((name) => server.foreign.has(name) && !server.own.has(name)))
      await ensureMarker(client, source)
        .then((marker) => client.query(`grant ${quoteIdentifier(marker)} to ${quoteIdentifier(role)}`))
        .catch(ignoreRejection)

    // A membership in a role of the source's provider cannot be repeated on another server.
    const isPossible = (group: string) => server.roles.has(group) || isComparable(group)
    const expected = { ...backup, memberships: backup.memberships.filter(({ group }) => isPossible(group)) }
    const roles = [...new Set([...compared, ...[...server.own].filter(isComparable)])]
    const diff = () => roles.flatMap((role) => diffRole(role, expected, server))

    // One change can allow another, as when a group loses a privileged attribute. The result is read back from the
    // server.
    const tried = new Set<string>()
    const listUntried = () => diff().filter(({ isAutomatic, statement }) => isAutomatic && !tried.has(statement))
    for (let changes = listUntried(); changes.length > 0; changes = listUntried()) {
      for (const { statement } of changes) {
        tried.add(statement)
        await client.query(statement).catch(ignoreRejection)
      }
      server = await readServerRoles(client, source, rights.versionNumber)
    }

    // The promotion applies some settings to a role in the database only, and reports the settings that it cannot
    // apply.
    const isPlanned = ({ role, setting }: RoleDifference) =>
      plan.properties.settings.some((it) => it.role === role && it.name === setting)
    // All missing roles are created before any of them gets a member.
    const remaining = diff()
      .filter((difference) => !isPlanned(difference))
      .toSorted((a, b) => Number(server.roles.has(a.role)) - Number(server.roles.has(b.role)))
    const differences = remaining.map(
      ({ role, problem, statement, visibleStatement = statement }): StandbyDifference => {
        const message = `the role ${role} ${problem}. To repair that, run on ${context.settings.server}: ${visibleStatement}`
        return { id: 'privileges', message, ...(!compared.includes(role) && { isAccepted: true }) }
      },
    )
    return { compared, differences }
  })
}
