/**
 * Compares a recovery point with a live server and its login before anything is loaded. Decides which role gets which objects, and lists
 * what the server lacks and what the login may not create. Only reads.
 */
import { errors } from '../../../core/errors.ts'
import { formatShortList } from '../../../core/format.ts'
import { quoteShellArg } from '../../../core/shell.ts'
import { queryColumn, queryRows, queryValue } from '../../../postgres/client.ts'
import { describeConnection, withDatabase } from '../../../postgres/conninfo.ts'
import { collectReachable } from '../../../postgres/dependencies.ts'
import { describeEntry, readLeadingToc, type TocEntry } from '../../../postgres/dump-toc.ts'
import type { LoginRights } from '../../../postgres/login-rights.ts'
import { findProvider } from '../../../postgres/providers.ts'
import { listRoles, type RoleMap } from '../../../postgres/role-mapping.ts'
import type { DatabaseProperties } from '../../../postgres/server-settings.ts'
import { quoteIdentifier } from '../../../postgres/sql.ts'
import { readRecordedSource } from '../database-info.ts'
import { findSplitArchive, readTocEntries } from '../dump/split-archive.ts'
import { type DatabaseTarget, findDatabaseOwner, type TargetJob } from '../restore-target.ts'
import { listOmittedExtensions } from './extension-steps.ts'
import { listExtensionData } from './load-archive.ts'

export interface LoadPlan {
  /** The table of contents, whose SQL must not be run: its checksum may be unchecked. Empty for an imported SQL script. */
  entries: readonly TocEntry[]
  roles: RoleMap
  /** The roles of the source that the restore creates. */
  newRoles: string[]
  /** The entries that are not loaded. */
  leftOut: Set<TocEntry>
  /** The entries that the server may refuse without failing the restore. */
  optional: Set<TocEntry>
  ignoresTablespaces: boolean
  /** Sentences about the data that the restored database will lack. */
  warnings: string[]
  /** Sentences about the entries that the server may refuse. */
  risks: string[]
  /** Sentences about intended differences from the source. */
  notes: string[]
}

interface PlanRequest {
  job: TargetJob
  target: DatabaseTarget
  rights: LoginRights
  properties: DatabaseProperties
}

/** A reason why the restore cannot succeed, and its remedy. */
interface Obstacle {
  problem: string
  next: string
}

/** @throws SOURCE_UNFIT with every reason why a table could not be restored, or could not get its owner. */
export async function planLoad(request: PlanRequest): Promise<LoadPlan> {
  const { job, target } = request
  const omitted = listOmittedExtensions(job.manifest)
  const entries = await readEntries(job)
  const plan: LoadPlan = {
    ...{ entries, roles: new Map(), newRoles: [], optional: new Set(), ignoresTablespaces: false, warnings: [], risks: [], notes: [] },
    leftOut: new Set(entries.filter((entry) => omitted.some(({ hasEntry }) => hasEntry(entry)))),
  }
  const obstacles = [...(await planObjects(request, plan)), ...(await planRoles(request, plan))]
  if (obstacles.length === 0) return plan
  const object = describeConnection(withDatabase(target.server, target.live))
  throw errors.sourceUnfit(`Cannot restore ${object}, and nothing was loaded: ${obstacles.map(({ problem }) => problem).join('; ')}`, {
    object,
    next: [...new Set(obstacles.map(({ next }) => next))].join('. Also, '),
  })
}

async function readEntries({ manifest, artifacts }: TargetJob): Promise<TocEntry[]> {
  const split = findSplitArchive(manifest)
  if (split) return readTocEntries(split, artifacts)
  const whole = manifest.artifacts.find(({ role }) => role === 'database')
  return whole ? readLeadingToc(await artifacts.read(whole)) : []
}

/** The kinds of entry that need a superuser. The administrator at a provider may create some of them. */
const PRIVILEGED_KINDS =
  /^(?:ACCESS METHOD|EVENT TRIGGER|FOREIGN DATA WRAPPER|OPERATOR (?:CLASS|FAMILY)|PROCEDURAL LANGUAGE|PUBLICATION TABLES IN SCHEMA|SECURITY LABEL|SERVER|SHELL TYPE|SUBSCRIPTION(?: TABLE)?|TEXT SEARCH (?:PARSER|TEMPLATE)|TRANSFORM)$/
const PRIVILEGED_SQL =
  /^CREATE (?:PUBLICATION .* FOR ALL TABLES|CAST .* WITHOUT FUNCTION|(?:FUNCTION|PROCEDURE) .*\n {4}LANGUAGE (?:c|internal|pl\w+u|\w+ .*LEAKPROOF)\b)/
/** A subscription shares its slot with the source's, and a user mapping has the source's password for another server. */
const PRODUCTION_KINDS = /^(?:SUBSCRIPTION|USER MAPPING)$/
const METADATA_KINDS = /^(?:ACL|COMMENT)$/

const EXTENSIONS_SQL = `select name::text, superuser and not trusted as "isPrivileged" from pg_available_extensions
  join pg_available_extension_versions using (name) where version = default_version`

async function planObjects({ job, target, rights }: PlanRequest, plan: LoadPlan): Promise<Obstacle[]> {
  const { entries, leftOut, optional } = plan
  const rows = await queryRows<{ name: string; isPrivileged: boolean }>(target.server, EXTENSIONS_SQL)
  const extensions = new Map(rows.map(({ name, isPrivileged }) => [name, isPrivileged]))
  const { database, providerOnly = [] } = readRecordedSource(job.manifest)
  const providerExtensions = findProvider(database.roles)?.extensions ?? []
  // Providers let their administrator own an event trigger. Elsewhere, it would run that role's code for every superuser.
  const hasSuperuserOwner = ({ owner }: TocEntry) =>
    rights.superusers.includes(job.options.roles?.[owner] ?? (target.isCopy && owner !== database.bootstrapRole ? '' : owner))
  const isManaged = findProvider(rights.roles) !== undefined
  const dependents = Map.groupBy(
    entries.flatMap((entry) => entry.needs.map((id) => ({ id, entry }))),
    ({ id }) => id,
  )
  const obstacles: Obstacle[] = []
  let lacksExtension = false
  for (const entry of entries) {
    const { kind, name, sql } = entry
    const isUnavailable = kind === 'EXTENSION' && !extensions.has(name)
    const isPrivileged = kind === 'EXTENSION' ? extensions.get(name) : PRIVILEGED_KINDS.test(kind) || PRIVILEGED_SQL.test(sql)
    const isProduction = target.isCopy && PRODUCTION_KINDS.test(kind)
    const isDisowned = kind === 'EVENT TRIGGER' && rights.isSuperuser && !job.manifest.imported && !hasSuperuserOwner(entry)
    const isForbidden = isDisowned || (isPrivileged && !rights.isSuperuser)
    if (leftOut.has(entry) || optional.has(entry) || !(isUnavailable || isProduction || isForbidden)) continue
    const affected = [...collectReachable([entry], ({ id }) => dependents.get(id)?.map((item) => item.entry) ?? [])]
    const names = affected.filter((other) => other !== entry && !METADATA_KINDS.test(other.kind)).map(describeEntry)
    const subject = `${describeEntry(entry)}${names.length > 0 ? ` (needed by ${formatShortList(names)})` : ''}`
    const hasTables = affected.some((other) => other.kind === 'TABLE')
    const problem = isUnavailable
      ? `the server lacks the ${subject}`
      : `only a superuser can ${isDisowned ? 'own' : 'create'} the ${subject}`
    const isTried = !isUnavailable && !isProduction && !isDisowned && isManaged
    if (isProduction) plan.notes.push(describeProductionObject(entry, job))
    else if (isTried)
      plan.risks.push(`${problem}, unless the provider allows it. Otherwise ${hasTables ? 'the restore fails' : 'it is left out'}`)
    else if (hasTables || (isUnavailable && !target.isCopy && !providerExtensions.includes(name)))
      obstacles.push({ problem, next: isUnavailable ? `install ${name} on the server` : 'restore with the login of a superuser' })
    else (target.isCopy && providerExtensions.includes(name) ? plan.notes : plan.warnings).push(`${problem}, so it is left out`)
    if (!hasTables) for (const other of affected) (isTried ? optional : leftOut).add(other)
    lacksExtension ||= kind === 'EXTENSION'
  }
  const lostRows = providerOnly.filter((name) => name.startsWith('rows of '))
  if (
    lostRows.length > 0 &&
    entries.some((entry) => entry.kind === 'EXTENSION' && leftOut.has(entry) && providerOnly.includes(describeEntry(entry)))
  )
    plan.warnings.push(`left out with their extension: ${lostRows.join(', ')}`)
  // Only a superuser may own a wrapper, so it may stay with the login.
  for (const entry of entries) if (entry.kind === 'FOREIGN DATA WRAPPER' && !hasSuperuserOwner(entry)) optional.add(entry)
  // The dump does not link the members of an extension to it. The comparison shows whether their rows have arrived.
  if (lacksExtension || !rights.isSuperuser) for (const entry of listForeignEntries(entries)) optional.add(entry)
  await planPlacement(job, target, plan)
  return obstacles
}

/** Lists the entries that change objects which the dump does not create, such as the members of extensions and the schema `public`. */
function listForeignEntries(entries: readonly TocEntry[]): TocEntry[] {
  const isPublic = ({ kind, name }: TocEntry) => kind === 'SCHEMA' && name === 'public'
  const own = new Set(entries.filter((entry) => entry.kind !== 'EXTENSION' && !isPublic(entry)).map(({ id }) => id))
  const isForeign = (entry: TocEntry) => /^(?:ACL|COMMENT|SEQUENCE SET)$/.test(entry.kind) && !entry.needs.some((id) => own.has(id))
  return [...listExtensionData(entries), ...entries.filter((entry) => isPublic(entry) || isForeign(entry))]
}

const describeProductionObject = ({ kind, name }: TocEntry, { manifest }: TargetJob): string =>
  kind === 'SUBSCRIPTION'
    ? `the subscription ${name} is off: it is not created, because it would use the replication slot of ${manifest.source}. To turn it on, empty its tables, then: create subscription ${quoteIdentifier(name)} connection '…' publication … with (slot_name = 'NEW_SLOT')`
    : `the ${name.replace(/^USER MAPPING (.*) SERVER (.*)/s, 'user mapping of $1 for the foreign server $2')} is not created, so that the copy cannot reach that server. To allow it, run: create user mapping`

/** Checks the tablespaces and the locale. */
async function planPlacement({ manifest }: TargetJob, { server }: DatabaseTarget, plan: LoadPlan): Promise<void> {
  const usable = await queryColumn(server, `select spcname::text from pg_tablespace where has_tablespace_privilege(oid, 'create')`)
  const unusable = [...new Set(plan.entries.flatMap(({ tablespace }) => (tablespace && !usable.includes(tablespace) ? tablespace : [])))]
  plan.ignoresTablespaces = unusable.length > 0
  if (plan.ignoresTablespaces)
    plan.warnings.push(`all tables go to the default tablespace, because these are missing or not permitted: ${unusable.join(', ')}`)
  const { collate } = readRecordedSource(manifest).database
  const sql = `select replace(lower($1), '-', '') in (select replace(lower(collcollate), '-', '') from pg_collation union all
    select replace(lower(datcollate), '-', '') from pg_database) is true`
  if (!(await queryValue<boolean>(server, sql, collate)))
    plan.risks.push(`the server does not list the locale ${collate}. The restore fails unless it is installed`)
}

/** Returns the roles that own an object, and all roles that the database refers to. */
function listUsedRoles({ job, properties }: PlanRequest, { entries, leftOut, optional }: LoadPlan) {
  const loaded = entries.filter((entry) => !leftOut.has(entry) && !/^DATABASE/.test(entry.kind))
  const listOwners = (all: TocEntry[]) => all.flatMap(({ owner }) => owner || [])
  const isOwned = (entry: TocEntry) => !optional.has(entry) && !/ACL$|^COMMENT|^POLICY|^ROW SECURITY|^USER MAPPING/.test(entry.kind)
  const owners = new Set([properties.owner, ...listOwners(loaded.filter(isOwned))])
  const named = loaded.flatMap(({ kind, sql }) => (/ACL$|^POLICY|^USER MAPPING/.test(kind) ? listRoles(sql) : []))
  const ofDatabase = [...(properties.grants ?? []), ...properties.settings].flatMap(({ role }) => role ?? [])
  const imported = entries.length === 0 ? readRecordedSource(job.manifest).database.roles : []
  const others = listOwners(loaded.filter(({ kind }) => !METADATA_KINDS.test(kind)))
  return { owners, used: new Set([...owners, ...others, ...named, ...ofDatabase, ...imported]) }
}

async function planRoles(request: PlanRequest, plan: LoadPlan): Promise<Obstacle[]> {
  const { job, target, rights, properties } = request
  const { database } = readRecordedSource(job.manifest)
  const { '*': wildcard, ...requested } = job.options.roles ?? {}
  const { owners, used } = listUsedRoles(request, plan)
  const roles = new Map(Object.entries(requested).filter(([role]) => used.has(role)))
  const obstacles = checkMapping(new Map(wildcard === undefined ? roles : [...roles, ['*', wildcard]]), new Set([...owners, '*']), rights)

  const reserved = [database.bootstrapRole, ...(findProvider(database.roles)?.roles ?? [])]
  const isWanted = (role: string) => used.has(role) || (target.isCopy ? !reserved.includes(role) : rights.isSuperuser)
  const missing = database.roles.filter((role) => !rights.roles.includes(role) && !Object.hasOwn(requested, role))
  const createsRoles = target.isCopy ? job.options.createRoles : rights.canCreateRoles && wildcard === undefined
  if (createsRoles) plan.newRoles = missing.filter(isWanted)
  if (plan.newRoles.length > 0 && !rights.canCreateRoles)
    obstacles.push({
      problem: `${rights.user} may not create the roles ${formatShortList(plan.newRoles)}`,
      next: 'leave --create-roles out',
    })
  if (plan.newRoles.length > 0)
    plan.notes.push(
      `these roles are created with their attributes${rights.isSuperuser ? '' : `, and granted to ${rights.user}`}: ${plan.newRoles.join(', ')}`,
    )

  // At a provider, `postgres` is an ordinary role. Its functions must not pass to a superuser with the same name.
  const isPromoted = (role: string) => target.isCopy && rights.superusers.includes(role) && role !== database.bootstrapRole
  const canKeep = (role: string) => (owners.has(role) ? rights.assignable.includes(role) && !isPromoted(role) : rights.roles.includes(role))
  const unmatched = [...used].filter((role) => !roles.has(role) && !plan.newRoles.includes(role) && !canKeep(role))
  const databaseOwner = roles.get(properties.owner) ?? (unmatched.includes(properties.owner) ? undefined : properties.owner)
  const fallback = wildcard ?? (target.isCopy ? await selectFallbackOwner(request, databaseOwner) : undefined)
  if (fallback !== undefined) for (const role of unmatched) roles.set(role, fallback)
  else obstacles.push(...unmatched.map((role) => describeUnmatchedRole(role, rights)))

  for (const [to, pairs] of Map.groupBy(roles, ([, to]) => to)) {
    const from = pairs.map(([role]) => role).join(', ')
    const hint = to === DATABASE_OWNER ? ', which stands for the owner of the database. To choose another role: --role OLD=NEW' : ''
    plan.notes.push(`the objects and privileges of ${from} go to ${to}${hint}`)
  }
  plan.roles = roles
  const isForeign = (role: string) => ![...rights.assignable, ...plan.newRoles].includes(roles.get(role) ?? role)
  const defaults = plan.entries.filter(
    ({ kind, owner }) => kind === 'DEFAULT ACL' && (isForeign(owner) || roles.get(owner) === DATABASE_OWNER),
  )
  for (const entry of defaults) plan.leftOut.add(entry)
  const names = [...new Set(defaults.map(({ owner }) => owner))].join(', ')
  if (names) (target.isCopy ? plan.notes : plan.warnings).push(`the default privileges for new objects of ${names} are left out`)
  const grantors = plan.entries.flatMap(({ sql }) => sql.match(/^SET SESSION AUTHORIZATION .*/gm) ?? []).flatMap(listRoles)
  const lost = [...new Set(grantors.filter(isForeign))].join(', ')
  if (lost)
    plan.warnings.push(`the privileges that ${lost} granted get another grantor, because ${rights.user} lacks the rights of that role`)
  return obstacles
}

/** Checks that the roles of a requested mapping exist, and that the login can give objects to those which replace an owner. */
const checkMapping = (roles: RoleMap, owners: ReadonlySet<string>, { user, roles: existing, assignable }: LoginRights): Obstacle[] =>
  [...roles].flatMap(([from, to]) => {
    const [role, login] = [to, user].map(quoteIdentifier)
    if (!existing.includes(to))
      return { problem: `the role ${to}, which is to replace ${from}, is missing`, next: `run: create role ${role}` }
    if (!owners.has(from) || assignable.includes(to)) return []
    return { problem: `${user} may not give objects to ${to}`, next: `run: grant ${role} to ${login}` }
  })

/** This built-in role has no privileges of its own, and the owner of the current database is its only member. */
const DATABASE_OWNER = 'pg_database_owner'

/** Selects the role for the objects of a copy whose own role is unavailable. It avoids roles that would give their code more rights. */
async function selectFallbackOwner({ target, rights }: PlanRequest, databaseOwner: string | undefined): Promise<string> {
  const isOrdinary = (role: string) => !rights.superusers.includes(role) && !(role === rights.user && rights.canCreateRoles)
  const candidates = [await findDatabaseOwner(target.server, target.live), databaseOwner, rights.user]
  const found = candidates.find((role) => role !== undefined && isOrdinary(role))
  // The built-in role exists since PostgreSQL 14.
  return found ?? DATABASE_OWNER
}

function describeUnmatchedRole(role: string, { user, roles, superusers }: LoginRights): Obstacle {
  const [name, login] = [role, user].map(quoteIdentifier)
  const map = `choose a role whose rights its functions may have, like --role ${quoteShellArg(`${role}=${user}`)}`
  if (!roles.includes(role)) return { problem: `the role ${role} is missing`, next: `run "create role ${name} role ${login}", or ${map}` }
  const isGrantable = !superusers.includes(role) && !findProvider(roles)?.roles.includes(role)
  return {
    problem: `${user} may not give objects to their owner ${role}`,
    next: isGrantable ? `run: grant ${name} to ${login}; or ${map}` : map,
  }
}
