/**
 * Compares a recovery point with a live server and its login before anything is loaded. Decides which role gets which
 * objects, and lists what the server lacks and what the login may not create. Changes nothing.
 */
import { errors } from '../../core/errors.ts'
import { formatShortList } from '../../core/format.ts'
import { queryColumn, queryRows, queryValue } from '../connection/client.ts'
import { describeConnection, withDatabase } from '../connection/conninfo.ts'
import { collectReachable } from '../restore/dependencies.ts'
import { describeEntry, readLeadingToc, type TocEntry } from '../backup/dump-toc.ts'
import { readSystemId } from '../privileges/login-rights.ts'
import { parseMajorVersion } from '../programs.ts'
import { findProvider } from '../server/providers.ts'
import { quoteIdentifier } from '../sql/quote.ts'
import { readRecordedSource } from '../dump/database-info.ts'
import { findSplitArchive, readTocEntries } from '../dump/split-archive.ts'
import type { DatabaseTarget, TargetJob } from '../restore/restore-target.ts'
import { listOmittedExtensions } from './extension-steps.ts'
import { listExtensionData } from './load-archive.ts'
import { SKIP_HINT } from './load-job.ts'
import type { LoadPlan, Obstacle, PlanRequest } from './load-plan.ts'
import { planRoles } from './plan-roles.ts'
import { planProperties, trySettings } from './plan-settings.ts'
import { describeCounterRisk } from './transaction-ids.ts'
import { unquoteIdentifier } from '../../core/sql-lexer.ts'
import { describeWorkEntries, listWorkEntries } from '../backup/work-objects.ts'

/** @throws SOURCE_UNFIT with every reason why a table could not be restored, or could not get its owner. */
export async function planLoad(request: PlanRequest): Promise<LoadPlan> {
  const { job, target, properties } = request
  const omitted = listOmittedExtensions(job.manifest)
  const entries = await readEntries(job)
  const workEntries = listWorkEntries(job.manifest, entries)
  const plan: LoadPlan = {
    entries,
    isOtherServer: (await readSystemId(target.server)) !== (job.manifest.consistency.systemId ?? ''),
    mapping: { roles: new Map(), dropped: new Set(), members: new Map() },
    usedRoles: new Set(),
    newRoles: [],
    properties,
    rejectedSettings: [],
    leftOut: new Set([...entries.filter((entry) => omitted.some(({ hasEntry }) => hasEntry(entry))), ...workEntries]),
    optional: new Set(),
    refusals: new Map(),
    firstGrants: [],
    ignoresTablespaces: false,
    warnings: [],
    risks: [],
    notes: describeWorkEntries(job.manifest, workEntries),
  }
  const obstacles = [...(await planObjects(request, plan)), ...(await planRoles(request, plan))]
  if (obstacles.length > 0) {
    const object = describeConnection(withDatabase(target.server, target.live))
    const problems = obstacles.map(({ problem }) => problem).join('; ')
    const next = [...new Set(obstacles.map(({ next }) => next))].join('. Also, ')
    throw errors.sourceUnfit(`Cannot restore ${object}, and nothing was loaded: ${problems}`, { object, next })
  }

  plan.properties = await planProperties(request, plan)
  await planPlacement(job, target, plan)
  await planFunctionSettings(request, plan)
  planPublicSchema(request, plan)
  if (plan.isOtherServer) plan.risks.push(...describeCounterRisk(entries))
  return plan
}

/** Reads the table of contents of a recovery point. Returns no entries for an imported SQL script. */
export async function readEntries({
  manifest,
  artifacts,
}: Pick<TargetJob, 'manifest' | 'artifacts'>): Promise<TocEntry[]> {
  const split = findSplitArchive(manifest)
  if (split) return readTocEntries(split, artifacts)
  const whole = manifest.artifacts.find(({ role }) => role === 'database')
  return whole ? readLeadingToc(await artifacts.read(whole)) : []
}

/** The kinds of entry that need a superuser. The administrator at a provider may create some of them. */
const PRIVILEGED_KINDS =
  /^(?:ACCESS METHOD|EVENT TRIGGER|FOREIGN DATA WRAPPER|OPERATOR (?:CLASS|FAMILY)|PROCEDURAL LANGUAGE|PUBLICATION TABLES IN SCHEMA|SECURITY LABEL|SERVER|SHELL TYPE|SUBSCRIPTION(?: TABLE)?|TEXT SEARCH (?:PARSER|TEMPLATE)|TRANSFORM)$/
const PRIVILEGED_SQL =
  /^CREATE (?:PUBLICATION .* FOR ALL TABLES|CAST .* WITHOUT FUNCTION|TYPE [^(]*;|AGGREGATE [^;]*\n {4}M?STYPE = internal|(?:FUNCTION|PROCEDURE) .*\n {4}LANGUAGE (?:c|internal|pl\w+u|\w+ .*LEAKPROOF)\b)/
/**
 * A subscription shares its slot with the source's, and a user mapping has the source's password for another server.
 */
export const PRODUCTION_KINDS = /^(?:SUBSCRIPTION|USER MAPPING)$/
const METADATA_KINDS = /^(?:ACL|COMMENT)$/

const EXTENSIONS_SQL = `select name::text, superuser and not trusted as "isPrivileged" from pg_available_extensions
  join pg_available_extension_versions using (name) where version = default_version`

/**
 * Lists the functions whose bodies seem to call each function of the dump, by its name. The server does not record
 * these dependencies.
 */
function listCallers(entries: readonly TocEntry[]): (callee: TocEntry) => TocEntry[] {
  const functions = entries.filter(({ kind }) => kind === 'FUNCTION' || kind === 'PROCEDURE')
  const calls = functions.flatMap((entry) =>
    [...new Set(entry.sql.split('\n    AS ')[1]?.match(/\w+(?="?\s*\()/g))].map((name) => ({ name, entry })),
  )
  const byName = Map.groupBy(calls, ({ name }) => name)
  return ({ kind, name }) =>
    (kind === 'FUNCTION' && byName.get(name.replace(/\(.*/s, ''))?.map(({ entry }) => entry)) || []
}

/**
 * Returns a function that lists an entry with all entries that need it, and names both for a sentence: briefly as
 * `subject`, and completely as `fullSubject`.
 *
 * @param listMore - Lists further entries that need an entry.
 */
function createDependentsLookup(entries: readonly TocEntry[], listMore: (entry: TocEntry) => TocEntry[] = () => []) {
  const links = Map.groupBy(
    entries.flatMap((entry) => entry.needs.map((id) => ({ id, entry }))),
    ({ id }) => id,
  )
  const listDependents = (needed: TocEntry) => {
    const direct = links.get(needed.id)?.map(({ entry }) => entry) ?? []
    // Every function with the type and language of a transform depends on it, but can be created without it.
    return [
      ...direct.filter(({ sql }) => needed.kind !== 'TRANSFORM' || sql.includes('TRANSFORM FOR')),
      ...listMore(needed),
    ]
  }
  return (entry: TocEntry) => {
    const affected = [...collectReachable([entry], listDependents)]
    const names = affected.filter((other) => other !== entry && !METADATA_KINDS.test(other.kind)).map(describeEntry)
    const describe = (list: string) => `${describeEntry(entry)}${list ? ` (needed by ${list})` : ''}`
    const hasTables = affected.some(({ kind }) => kind === 'TABLE')
    return { affected, subject: describe(formatShortList(names)), fullSubject: describe(names.join(', ')), hasTables }
  }
}

/** Says what happens if the server rejects an object that the plan does not make optional. */
const describeRejection = ({ options }: TargetJob): string =>
  options.skipUnrestorable
    ? 'it is left out, and tables lack the parts that need it'
    : 'the restore fails, unless you add --skip-unrestorable'

async function planObjects({ job, target, rights }: PlanRequest, plan: LoadPlan): Promise<Obstacle[]> {
  const { leftOut, optional } = plan
  // A work table must not make its extension look indispensable.
  const workEntries = new Set(listWorkEntries(job.manifest, plan.entries))
  const entries = plan.entries.filter((entry) => !workEntries.has(entry))
  const rows = await queryRows<{ name: string; isPrivileged: boolean }>(target.server, EXTENSIONS_SQL)
  const extensions = new Map(rows.map(({ name, isPrivileged }) => [name, isPrivileged]))
  const { database, providerOnly = [] } = readRecordedSource(job.manifest)
  const providerExtensions = findProvider(database.roles)?.extensions ?? []
  // Providers let their administrator own an event trigger. Elsewhere, it would run that role's code for every
  // superuser.
  const hasSuperuserOwner = ({ owner }: TocEntry) =>
    rights.superusers.includes(
      job.options.roles?.[owner] ?? (target.isCopy && owner !== database.bootstrapRole ? '' : owner),
    )
  const findDependents = createDependentsLookup(entries)
  const findUsers = createDependentsLookup(entries, listCallers(entries))
  const obstacles: Obstacle[] = []

  const leaveOut = (entry: TocEntry, reportAs: 'note' | 'warning', describe: (subject: string) => string) => {
    const { affected, fullSubject } = findDependents(entry)
    const message = describe(fullSubject)
    if (reportAs === 'note') plan.notes.push(message)
    else plan.warnings.push({ id: 'not-restored', message })
    for (const other of affected) leftOut.add(other)
  }
  const planMissingExtension = (entry: TocEntry) => {
    const { subject, hasTables } = findDependents(entry)
    const isOfProvider = providerExtensions.includes(entry.name)
    const problem = `the server lacks the ${subject}`
    if (!job.options.skipUnrestorable && (hasTables || !(target.isCopy || isOfProvider)))
      obstacles.push({ problem, next: `install ${entry.name} on the server, or ${SKIP_HINT}` })
    else if (hasTables) plan.risks.push(`${problem}, so ${describeRejection(job)}`)
    else
      leaveOut(
        entry,
        target.isCopy && isOfProvider ? 'note' : 'warning',
        (full) => `the server lacks the ${full}, so it is left out`,
      )
  }
  // Only the server knows the rights of an administrator who is not a superuser, so the load attempts to create these
  // objects.
  const planPrivileged = (entry: TocEntry) => {
    const { affected, subject, fullSubject, hasTables } = findUsers(entry)
    const problem = `only a superuser can create the ${subject}`
    plan.risks.push(
      `${problem}, unless the server allows it. Otherwise ${hasTables ? describeRejection(job) : 'it is left out'}`,
    )
    if (hasTables) return
    plan.refusals.set(entry, { warning: `only a superuser can create the ${fullSubject}, so it is left out`, affected })
    for (const other of affected) optional.add(other)
  }

  for (const entry of entries) {
    const { kind, name, sql } = entry
    const isPrivileged =
      kind === 'EXTENSION' ? extensions.get(name) : PRIVILEGED_KINDS.test(kind) || PRIVILEGED_SQL.test(sql)
    if (leftOut.has(entry)) continue
    if (kind === 'EXTENSION' && !extensions.has(name)) planMissingExtension(entry)
    else if (target.isCopy && PRODUCTION_KINDS.test(kind))
      leaveOut(entry, 'note', () => describeProductionObject(entry, job))
    else if (kind === 'EVENT TRIGGER' && rights.isSuperuser && !job.manifest.imported && !hasSuperuserOwner(entry))
      leaveOut(entry, 'warning', (subject) => `only a superuser can own the ${subject}, so it is left out`)
    else if (kind === 'FOREIGN DATA WRAPPER' && rights.isSuperuser && !hasSuperuserOwner(entry))
      plan.risks.push(
        `the ${describeEntry(entry)} will belong to ${rights.user} instead of ${entry.owner}, because only a superuser can become its owner`,
      )
    else if (isPrivileged && !rights.isSuperuser && !optional.has(entry)) planPrivileged(entry)
  }

  const lostRows = entries.filter((entry) => entry.kind === 'TABLE DATA' && providerOnly.includes(describeEntry(entry)))
  if (
    lostRows.length > 0 &&
    entries.some(
      (entry) => entry.kind === 'EXTENSION' && leftOut.has(entry) && providerOnly.includes(describeEntry(entry)),
    )
  )
    plan.warnings.push({
      id: 'not-restored',
      message: `left out with their extension: ${lostRows.map(describeEntry).join(', ')}`,
    })
  // The dump does not link the members of an extension to it. The comparison shows whether their rows have arrived.
  const lacksExtension = entries.some(({ kind, name }) => kind === 'EXTENSION' && !extensions.has(name))
  if (lacksExtension || !rights.isSuperuser) for (const entry of listForeignEntries(entries)) optional.add(entry)
  return obstacles
}

/** Names the functions that have a SET clause which the login may not write. */
async function planFunctionSettings({ job, target, rights }: PlanRequest, plan: LoadPlan): Promise<void> {
  if (rights.isSuperuser) return
  const uses = plan.entries.flatMap((entry) => {
    const header =
      /^(?:FUNCTION|PROCEDURE)$/.test(entry.kind) && !plan.leftOut.has(entry) ? entry.sql.split('\n    AS ')[0] : ''
    return Array.from(header?.matchAll(/^ {4}SET (\S+) TO /gm) ?? [], ([, name = '']) => ({
      entry,
      name: unquoteIdentifier(name),
    }))
  })
  const names = [...new Set(uses.map(({ name }) => name))]
  const allowed = await trySettings(
    target.server,
    names.map((name) => ({ role: null, name, value: '' })),
  )
  const findDependents = createDependentsLookup(plan.entries, listCallers(plan.entries))
  for (const name of names.filter((_, index) => !allowed[index])) {
    const subjects = uses.filter((use) => use.name === name).map(({ entry }) => findDependents(entry).subject)
    const grant = `grant set on parameter ${quoteIdentifier(name)} to ${quoteIdentifier(rights.user)}`
    plan.risks.push(
      `${rights.user} may not set ${name} in ${formatShortList(subjects)}, so ${describeRejection(job)}. On PostgreSQL 15 or later, a superuser can run: ${grant}`,
    )
  }
}

/**
 * Before PostgreSQL 15, every role could create objects in the schema `public` by default. An older pg_dump writes only
 * the differences from that default.
 */
function planPublicSchema({ job, rights }: PlanRequest, plan: LoadPlan): void {
  if (rights.versionNumber < 150_000 || parseMajorVersion(job.manifest.versions['pg_dump'] ?? '15') >= 15) return
  const acl = plan.entries.find(({ kind, name: tag }) => kind === 'ACL' && tag === 'SCHEMA public')
  if (acl?.sql.includes(' FROM PUBLIC;')) return
  plan.firstGrants.push('GRANT CREATE ON SCHEMA public TO PUBLIC;')
  plan.notes.push(
    'every role may create objects in the schema public, as on the source. For the default of PostgreSQL 15: revoke create on schema public from public',
  )
}

/**
 * Lists the entries that change objects which the dump does not create, such as the members of extensions and the
 * schema `public`.
 */
function listForeignEntries(entries: readonly TocEntry[]): TocEntry[] {
  const isPublic = ({ kind, name }: TocEntry) => kind === 'SCHEMA' && name === 'public'
  const own = new Set(entries.filter((entry) => entry.kind !== 'EXTENSION' && !isPublic(entry)).map(({ id }) => id))
  const isForeign = (entry: TocEntry) =>
    /^(?:ACL|COMMENT|SEQUENCE SET)$/.test(entry.kind) && !entry.needs.some((id) => own.has(id))
  return [...listExtensionData(entries), ...entries.filter((entry) => isPublic(entry) || isForeign(entry))]
}

const describeProductionObject = ({ kind, name }: TocEntry, { manifest }: TargetJob): string =>
  kind === 'SUBSCRIPTION'
    ? `the subscription ${name} is off: it is not created, because it would use the replication slot of ${manifest.source}. To turn it on, empty its tables, then: create subscription ${quoteIdentifier(name)} connection '…' publication … with (slot_name = 'NEW_SLOT')`
    : `the ${name.replace(/^USER MAPPING (.*) SERVER (.*)/s, 'user mapping of $1 for the foreign server $2')} is not created, so that the copy cannot reach that server. To allow it, run: create user mapping`

/** Checks the tablespaces and the locale. */
async function planPlacement(job: TargetJob, { server }: DatabaseTarget, plan: LoadPlan): Promise<void> {
  const usable = await queryColumn(
    server,
    `select spcname::text from pg_tablespace where has_tablespace_privilege(oid, 'create')`,
  )
  const unusable = [
    ...new Set(
      plan.entries.flatMap(({ tablespace }) => (tablespace && !usable.includes(tablespace) ? tablespace : [])),
    ),
  ]
  plan.ignoresTablespaces = unusable.length > 0
  if (plan.ignoresTablespaces)
    plan.warnings.push({
      id: 'restored-differently',
      message: `all tables go to the default tablespace, because these are missing or not permitted: ${unusable.join(', ')}`,
    })
  const { collate } = readRecordedSource(job.manifest).database
  const sql = `select replace(lower($1), '-', '') in (select replace(lower(collcollate), '-', '') from pg_collation union all
    select replace(lower(datcollate), '-', '') from pg_database) is true`
  if (!(await queryValue<boolean>(server, sql, collate)))
    plan.risks.push(
      `the server does not list the locale ${collate}. Unless it is installed, ${job.options.skipUnrestorable ? 'the database gets the locale C' : describeRejection(job)}`,
    )
}
