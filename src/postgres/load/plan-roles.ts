/**
 * Decides which role of a live server gets the objects, privileges and policies of each role of the source. Only reads.
 */
import { formatShortList } from '../../core/format.ts'
import type { Manifest } from '../../core/records/schemas.ts'
import { quoteShellArg } from '../../core/shell.ts'
import { queryValue } from '../connection/client.ts'
import { collectReachable } from '../restore/dependencies.ts'
import { describeEntry, type TocEntry } from '../backup/dump-toc.ts'
import type { LoginRights } from '../privileges/login-rights.ts'
import { findProvider } from '../server/providers.ts'
import { listRoles, mapRoles, type RoleMap, type RoleMapping } from '../sql/role-mapping.ts'
import { quoteIdentifier, quoteLiteral } from '../sql/quote.ts'
import { readRecordedSource } from '../dump/database-info.ts'
import { findDatabaseOwner } from '../restore/restore-target.ts'
import { formatUnpackCommand } from './load-problems.ts'
import { SKIP_HINT } from './load-job.ts'
import type { LoadPlan, Obstacle, PlanRequest } from './load-plan.ts'
import { readMemberships } from './roles-and-database.ts'

/** This built-in role has no privileges of its own, and the owner of the current database is its only member. */
export const DATABASE_OWNER = 'pg_database_owner'

interface Membership {
  group: string
  member: string
}

/** The roles that the database refers to. */
interface UsedRoles {
  owners: Set<string>
  /** The roles that have a privilege, a policy, a user mapping or a setting. */
  grantees: Set<string>
  all: Set<string>
}

/**
 * Returns true for the grants that let a backup role read the server's configuration files. A copy is not backed up, so
 * their loss is not reported there.
 */
const isBackupGrant = (entry: TocEntry): boolean =>
  isCatalogGrant(entry) && /\bpg_(?:show_all_)?file_settings\b/.test(entry.name)

const isCatalogGrant = ({ kind, schema, sql }: TocEntry): boolean =>
  kind === 'ACL' && schema === 'pg_catalog' && /^(?:GRANT .*\n)+$/.test(sql)

function listUsedRoles({ job, properties, target }: PlanRequest, { entries, leftOut, optional }: LoadPlan): UsedRoles {
  const { database } = readRecordedSource(job.manifest)
  const loaded = entries.filter((entry) => !leftOut.has(entry) && !/^DATABASE/.test(entry.kind))
  const listOwners = (all: TocEntry[]) => all.flatMap(({ owner }) => owner || [])
  const isOwned = (entry: TocEntry) =>
    !optional.has(entry) && !/ACL$|^COMMENT|^POLICY|^ROW SECURITY|^USER MAPPING/.test(entry.kind)
  // An imported SQL script has no entries.
  const [scriptOwners = [], scriptRoles = []] = entries.length === 0 ? [database.owners, database.roles] : []
  const owners = new Set([properties.owner, ...scriptOwners, ...listOwners(loaded.filter(isOwned))])
  const listNamed = (all: TocEntry[]) =>
    all.flatMap(({ kind, sql }) => (/ACL$|^POLICY|^USER MAPPING/.test(kind) ? listRoles(sql) : []))
  const named = listNamed(loaded.filter((entry) => !(target.isCopy && isBackupGrant(entry))))
  const ofDatabase = [...(properties.grants ?? []), ...properties.settings].flatMap(({ role }) => role ?? [])
  const grantees = new Set([...named, ...ofDatabase, ...scriptRoles])
  const others = listOwners(loaded.filter(({ kind }) => !/^(?:ACL|COMMENT)$/.test(kind)))
  return {
    owners,
    grantees,
    all: new Set([...owners, ...others, ...grantees, ...listNamed(loaded.filter(isBackupGrant))]),
  }
}

/**
 * Fills `plan.mapping` and `plan.newRoles`, and leaves out the entries that no role can get. Returns the reasons why
 * that is not possible.
 */
export async function planRoles(request: PlanRequest, plan: LoadPlan): Promise<Obstacle[]> {
  const { job, target, rights, properties } = request
  const { database } = readRecordedSource(job.manifest)
  const { '*': wildcard, ...requested } = job.options.roles ?? {}
  const used = listUsedRoles(request, plan)
  plan.usedRoles = used.all
  const isRelevant = ([from, to]: [string, string]) =>
    used.all.has(from) || (database.roles.includes(from) && rights.roles.includes(to))
  const explicit = new Map(Object.entries(requested).filter(isRelevant))
  const obstacles = checkMapping(
    wildcard === undefined ? explicit : new Map([...explicit, ['*', wildcard]]),
    used.owners,
    rights,
  )

  const missing = database.roles.filter((role) => !rights.roles.includes(role) && !Object.hasOwn(requested, role))
  const memberships =
    target.isCopy || wildcard !== undefined || missing.length + explicit.size > 0 ? await readMemberships(job) : []
  obstacles.push(...planNewRoles(request, plan, missing, listRelatedRoles(used.all, memberships ?? [])))

  // At a provider, `postgres` is an ordinary role. Its functions must not pass to a superuser with the same name.
  const isPromoted = (role: string) =>
    target.isCopy && rights.superusers.includes(role) && role !== database.bootstrapRole
  const canKeep = (role: string) =>
    used.owners.has(role) ? rights.assignable.includes(role) && !isPromoted(role) : rights.roles.includes(role)
  const unmatched = [...used.all].filter(
    (role) => !explicit.has(role) && !plan.newRoles.includes(role) && !canKeep(role),
  )
  const { owners = [], others = [] } = Object.groupBy(unmatched, (role) =>
    used.owners.has(role) ? 'owners' : 'others',
  )

  // Every object needs an owner, so a fallback stands in for the owners.
  const databaseOwner =
    explicit.get(properties.owner) ?? (owners.includes(properties.owner) ? undefined : properties.owner)
  const fallback = wildcard ?? (target.isCopy ? await selectFallbackOwner(request, databaseOwner) : undefined)
  const roles = new Map([
    ...explicit,
    ...(fallback === undefined ? [] : owners.map((role) => [role, fallback] as const)),
  ])
  if (fallback === undefined) obstacles.push(...owners.map((role) => describeUnmatchedOwner(role, rights)))
  else if (wildcard === undefined) {
    const holder = fallback === DATABASE_OWNER ? databaseOwner : fallback
    const isTaken =
      holder !== undefined && ([...explicit.values()].includes(holder) || (used.all.has(holder) && !roles.has(holder)))
    if (isTaken) obstacles.push(...checkRowSecurity(plan.entries, owners, holder))

    // The first superuser of the source bypassed row security there too.
    const ordinary = owners.filter((role) => role !== database.bootstrapRole)
    const merged = [...used.all].filter((role) => [holder, fallback].includes(roles.get(role) ?? role))
    obstacles.push(...ordinary.flatMap((role) => checkDefinerRights(plan.entries, role, merged, holder ?? fallback)))
  }

  // No other role gets a substitute, because the substitute would gain that role's rights.
  const grantees = others.filter((role) => used.grantees.has(role))
  if (grantees.length > 0 && (target.isCopy || wildcard !== undefined || job.options.skipUnrestorable))
    reportLostPrivileges(
      target,
      plan,
      `the privileges and policies of ${grantees.join(', ')} are left out, because the server has no such role. To keep them: --role OLD=NEW${target.isCopy ? ', or --create-roles' : ''}`,
    )
  else obstacles.push(...grantees.map(describeMissingGrantee))

  const dropped = new Set(others)
  const kept = database.roles.filter((role) => !roles.has(role) && [...rights.roles, ...plan.newRoles].includes(role))
  plan.mapping = { roles, dropped, members: listMappedMembers({ roles, dropped }, kept, memberships) }
  describeMapping(plan)
  plan.notes.push(...(await describeLostMemberships(request, plan, explicit, memberships ?? [])))
  leaveOutUnassignable(request, plan)
  return obstacles
}

/**
 * Returns the used roles with their members, and the roles that those are members of. An application often logs in as
 * such a member.
 */
export function listRelatedRoles(used: ReadonlySet<string>, memberships: readonly Membership[]): Set<string> {
  const withMembers = collectReachable(used, (role) =>
    memberships.flatMap(({ group, member }) => (group === role ? member : [])),
  )
  return collectReachable(withMembers, (role) => listGroups(role, memberships))
}

/** Returns the roles of which `role` is a direct member. */
export const listGroups = (role: string, memberships: readonly Membership[]): string[] =>
  memberships.flatMap(({ group, member }) => (member === role ? group : []))

/**
 * Returns the roles that belong to the source's server rather than to its applications: the first superuser, and the
 * provider's roles.
 */
export function listReservedRoles(manifest: Manifest): string[] {
  const { bootstrapRole, roles } = readRecordedSource(manifest).database
  return [bootstrapRole ?? [], findProvider(roles)?.roles ?? []].flat()
}

/** Selects which of the server's missing roles to create. */
function planNewRoles(
  { job, target, rights }: PlanRequest,
  plan: LoadPlan,
  missing: string[],
  related: ReadonlySet<string>,
): Obstacle[] {
  const createsRoles = target.isCopy
    ? job.options.createRoles
    : rights.canCreateRoles && job.options.roles?.['*'] === undefined
  const reserved = listReservedRoles(job.manifest)
  const used = plan.usedRoles
  const isWanted = (role: string) => {
    if (used.has(role) || (!target.isCopy && rights.isSuperuser)) return true
    return !reserved.includes(role) && related.has(role)
  }
  if (createsRoles) plan.newRoles = missing.filter(isWanted)

  const granted = rights.isSuperuser ? '' : `, and granted to ${rights.user}`
  if (plan.newRoles.length > 0)
    plan.notes.push(`these roles are created with their attributes${granted}: ${plan.newRoles.join(', ')}`)
  const others = missing.filter((role) => !plan.newRoles.includes(role) && !used.has(role) && !reserved.includes(role))
  if (others.length > 0 && !target.isCopy)
    plan.notes.push(
      `for this database, these missing roles of the source are not created: ${others.join(', ')}. For their definitions, read the file "globals" after: ${formatUnpackCommand(job.manifest)}`,
    )
  else if (others.length > 0 && createsRoles)
    plan.notes.push(`these roles are not created, because the database does not use them: ${formatShortList(others)}`)
  if (plan.newRoles.length === 0 || rights.canCreateRoles) return []
  return [
    {
      problem: `${rights.user} may not create the roles ${formatShortList(plan.newRoles)}`,
      next: 'leave --create-roles out',
    },
  ]
}

/**
 * Checks that the roles of a requested mapping exist, and that the login can give objects to those which replace an
 * owner.
 */
const checkMapping = (
  roles: RoleMap,
  owners: ReadonlySet<string>,
  { user, roles: existing, assignable }: LoginRights,
): Obstacle[] =>
  [...roles].flatMap(([from, to]) => {
    const role = quoteIdentifier(to)
    const login = quoteIdentifier(user)
    if (!existing.includes(to))
      return { problem: `the role ${to}, which is to replace ${from}, is missing`, next: `run: create role ${role}` }
    if ((from !== '*' && !owners.has(from)) || assignable.includes(to)) return []
    return { problem: `${user} may not give objects to ${to}`, next: `run: grant ${role} to ${login}` }
  })

/**
 * Selects the role for the objects of a copy whose own role is unavailable. It avoids roles that would give their code
 * more rights.
 */
async function selectFallbackOwner(
  { target, rights }: PlanRequest,
  databaseOwner: string | undefined,
): Promise<string> {
  const isOrdinary = (role: string) =>
    !rights.superusers.includes(role) && !(role === rights.user && rights.canCreateRoles)
  const candidates = [await findDatabaseOwner(target.server, target.live), databaseOwner, rights.user]
  const found = candidates.find((role) => role !== undefined && isOrdinary(role))
  // The built-in role exists since PostgreSQL 14.
  return found ?? DATABASE_OWNER
}

/**
 * Checks that `holder`, which already stands for a role of the source, gains no rows as the fallback for `owners`. The
 * owner of a table bypasses its policies, and a policy can name an owner.
 */
function checkRowSecurity(entries: readonly TocEntry[], owners: readonly string[], holder: string): Obstacle[] {
  return owners.flatMap((role) => {
    const entry = entries.find((candidate) => admitsRole(candidate, role))
    if (!entry) return []
    return {
      problem: `${holder} would also replace ${role}, and so gain rows despite the ${describeEntry(entry)}`,
      next: suggestMapping(role),
    }
  })
}

/**
 * Checks that the objects which run with the rights of their owner `role` show no more rows once `holder` owns them.
 *
 * @param merged - The roles of the source that `holder` stands for.
 */
function checkDefinerRights(
  entries: readonly TocEntry[],
  role: string,
  merged: readonly string[],
  holder: string,
): Obstacle[] {
  const gained = entries.filter((entry) => !admitsRole(entry, role) && merged.some((other) => admitsRole(entry, other)))
  for (const entry of entries.filter(({ owner }) => owner === role)) {
    // A view uses its owner's rights only for the tables that it names. A function can read any table.
    const isView = /^(?:VIEW|RULE)$/.test(entry.kind) && !/security_invoker='?(?:true|on)/.test(entry.sql)
    const isDefiner =
      entry.kind === 'MATERIALIZED VIEW' ||
      (/^(?:FUNCTION|PROCEDURE)$/.test(entry.kind) && /\bSECURITY DEFINER\b/.test(entry.sql))
    const bypassed = gained.find(({ needs }) => isDefiner || (isView && needs.some((id) => entry.needs.includes(id))))
    if (!bypassed) continue
    const problem = `the ${describeEntry(entry)} of ${role} would run as ${holder}, and so gain rows despite the ${describeEntry(bypassed)}`
    return [{ problem, next: suggestMapping(role) }]
  }
  return []
}

/** Returns true if the entry enables row security on a table of `role`, or is a policy that names `role`. */
const admitsRole = ({ kind, owner, sql }: TocEntry, role: string): boolean =>
  kind === 'ROW SECURITY' ? owner === role : kind === 'POLICY' && listRoles(sql).includes(role)

const suggestMapping = (role: string): string =>
  `choose the role that may have the rights of ${role}: --role ${quoteShellArg(`${role}=NEW`)}`

function describeUnmatchedOwner(role: string, { user, roles, superusers }: LoginRights): Obstacle {
  const name = quoteIdentifier(role)
  const login = quoteIdentifier(user)
  const map = `choose a role whose rights its functions may have, like --role ${quoteShellArg(`${role}=${user}`)}`
  if (!roles.includes(role))
    return { problem: `the role ${role} is missing`, next: `run "create role ${name} role ${login}", or ${map}` }
  const isGrantable = !superusers.includes(role) && !findProvider(roles)?.roles.includes(role)
  return {
    problem: `${user} may not give objects to their owner ${role}`,
    next: isGrantable ? `run: grant ${name} to ${login}; or ${map}` : map,
  }
}

const describeMissingGrantee = (role: string): Obstacle => ({
  problem: `the role ${role} is missing`,
  next: `run "create role ${quoteIdentifier(role)}", give its privileges to another role with --role ${quoteShellArg(`${role}=NEW`)}, or ${SKIP_HINT}`,
})

/**
 * Returns, for each role of the source, the roles that stand for its members, unless both keep their names.
 *
 * @param kept - The roles that keep their names.
 * @param memberships - If they are unknown, any role may be a member of a dropped one.
 */
function listMappedMembers(
  { roles, dropped }: Omit<RoleMapping, 'members'>,
  kept: readonly string[],
  memberships: Membership[] | undefined,
) {
  const members = new Map<string, string[]>()
  for (const member of [...roles.keys(), ...kept]) {
    const groups = memberships
      ? collectReachable(listGroups(member, memberships), (role) => listGroups(role, memberships))
      : dropped
    for (const group of groups)
      if (roles.has(member) || roles.has(group) || dropped.has(group))
        members.set(group, [...(members.get(group) ?? []), roles.get(member) ?? member])
  }
  return members
}

/** Reports privileges that are left out. A copy is expected to lack them, so it gets only a note. */
function reportLostPrivileges({ isCopy }: PlanRequest['target'], plan: LoadPlan, message: string): void {
  if (isCopy) plan.notes.push(message)
  else plan.warnings.push({ id: 'privileges', message })
}

/** Says which role replaces which, and warns of policies that compare with the name of a replaced or missing role. */
function describeMapping({ mapping: { roles, dropped }, entries, notes, warnings }: LoadPlan): void {
  for (const [to, pairs] of Map.groupBy(roles, ([, to]) => to)) {
    const from = pairs.map(([role]) => role).join(', ')
    const hint =
      to === DATABASE_OWNER
        ? ', which stands for the owner of the database. To choose another role: --role OLD=NEW'
        : ''
    notes.push(`the objects and privileges of ${from} go to ${to}${hint}`)
  }
  const policies = entries.filter(
    ({ kind, sql }) => kind === 'POLICY' && /CURRENT_(?:USER|ROLE)|SESSION_USER|pg_has_role/.test(sql),
  )
  for (const from of [...roles.keys(), ...dropped]) {
    const to = roles.get(from)
    const problem = to === undefined ? 'although the server has no such role' : `which is not replaced with ${to}`
    const names = policies.filter(({ sql }) => from !== to && sql.includes(quoteLiteral(from))).map(describeEntry)
    if (names.length > 0)
      warnings.push({
        id: 'privileges',
        message: `${formatShortList(names)} has the name ${from} in a string, ${problem}. To change it: alter policy`,
      })
  }
}

/**
 * Names the memberships that a replaced role had, and that its replacement lacks. A restore does not change existing
 * roles.
 */
async function describeLostMemberships(
  { target }: PlanRequest,
  { mapping, newRoles, usedRoles }: LoadPlan,
  explicit: RoleMap,
  memberships: readonly Membership[],
): Promise<string[]> {
  const sql = `select exists (select from pg_roles where rolname = $2 and pg_has_role((select oid from pg_roles where rolname = $1), oid, 'member'))`
  const notes: string[] = []
  for (const { group, member } of memberships) {
    const to = explicit.get(member)
    const newGroup = mapping.roles.get(group) ?? group
    if (to === undefined || !(usedRoles.has(group) || group.startsWith('pg_'))) continue
    if (!newRoles.includes(newGroup) && (await queryValue<boolean>(target.server, sql, to, newGroup))) continue
    const repair = mapping.dropped.has(group)
      ? `restore with --role ${quoteShellArg(`${group}=${to}`)}`
      : `grant ${quoteIdentifier(newGroup)} to ${quoteIdentifier(to)}`
    notes.push(`${to} lacks the rights that ${member} had as a member of ${group}. If it needs them: ${repair}`)
  }
  return notes
}

/** Leaves out the policies and user mappings of dropped roles, and the privileges that the login cannot grant. */
function leaveOutUnassignable({ target, rights }: PlanRequest, plan: LoadPlan): void {
  const { mapping, entries, leftOut } = plan
  const mapSql = (sql: string) =>
    Buffer.from(mapRoles(Buffer.from(sql).toString('latin1'), mapping), 'latin1').toString()
  const voided = entries.filter(({ kind, sql }) => /^(?:POLICY|USER MAPPING)$/.test(kind) && mapSql(sql) === '')
  const voidedIds = new Set(voided.map(({ id }) => id))
  for (const entry of [...voided, ...entries.filter(({ needs }) => needs.some((id) => voidedIds.has(id)))])
    leftOut.add(entry)

  const isForeign = (role: string) =>
    ![...rights.assignable, ...plan.newRoles].includes(mapping.roles.get(role) ?? role)
  const defaults = entries.filter(
    ({ kind, owner }) => kind === 'DEFAULT ACL' && (isForeign(owner) || mapping.roles.get(owner) === DATABASE_OWNER),
  )
  for (const entry of defaults) leftOut.add(entry)
  const names = [...new Set(defaults.map(({ owner }) => owner))].join(', ')
  if (names) reportLostPrivileges(target, plan, `the default privileges for new objects of ${names} are left out`)

  const grantors = entries.flatMap(({ sql }) => sql.match(/^SET SESSION AUTHORIZATION .*/gm) ?? []).flatMap(listRoles)
  const lost = [...new Set(grantors.filter((role) => isForeign(role) && !mapping.dropped.has(role)))].join(', ')
  if (lost)
    plan.warnings.push({
      id: 'privileges',
      message: `the privileges that ${lost} granted get another grantor, because ${rights.user} lacks the rights of that role`,
    })

  // Such grants serve tools, like the backup role's on pg_file_settings. A lost REVOKE would widen access, and stays a
  // warning.
  const catalogGrants = rights.isSuperuser ? [] : entries.filter(isCatalogGrant)
  for (const entry of catalogGrants) leftOut.add(entry)
  const grants = catalogGrants
    .filter((entry) => !(target.isCopy && isBackupGrant(entry)))
    .flatMap(({ sql }) => sql.trim().split('\n').map(mapSql))
    .filter(Boolean)
  if (grants.length > 0)
    plan.notes.push(`only a superuser can repeat these grants on system objects, in the database: ${grants.join(' ')}`)
}
