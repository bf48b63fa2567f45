/**
 * Promotes a warm standby: completes its load, renames it to its final name, and opens it. Each step can be repeated
 * after a crash.
 */
import { LOCAL_IO_MS, allowSilence } from '../util/concurrency/watchdog.ts'
import type { PendingKey, StandbyDifference } from '../contract/warm-standby.ts'
import { HoldfastError, amendError } from '../core/errors.ts'
import { secondsSince } from '../core/format.ts'
import { type Manifest, getDataTime } from '../core/records/schemas.ts'
import { type Warning, dedupeWarnings, toWarnings } from '../core/warnings.ts'
import { queryValue, withDatabase, withClient } from '../postgres/connection/client.ts'
import { type TocEntry, describeEntry } from '../postgres/backup/dump-toc.ts'
import type { DatabaseSetting } from '../postgres/server/server-settings.ts'
import { quoteIdentifier } from '../postgres/sql/quote.ts'
import { dropLogin, formatLoginName } from '../postgres/privileges/temporary-login.ts'
import {
  applyDatabaseProperties,
  applyDatabaseSettings,
  readDatabaseProperties,
  resetSetting,
} from '../postgres/restore/database-properties.ts'
import { dropDatabase, swapDatabaseNames } from '../postgres/restore/database-swap.ts'
import { dumpDefinitions } from '../postgres/definitions/check-staged.ts'
import { type MissingDefinition, listMissingDefinitions } from '../postgres/definitions/missing-definitions.ts'
import { selectSessionSettings } from '../postgres/restore/live-settings.ts'
import { runExtensionSteps } from '../postgres/load/extension-steps.ts'
import { runRestorePass } from '../postgres/load/load-archive.ts'
import {
  type LoadTarget,
  type LocalArchive,
  STANDBY_SCHEMA,
  skipOutsideSelection,
  withLoadSession,
} from '../postgres/load/load-job.ts'
import { toProblemWarning } from '../postgres/load/load-problems.ts'
import { listIncompleteObjects, toIncompleteWarning } from '../postgres/load/materialized-views.ts'
import { PRODUCTION_KINDS, readEntries } from '../postgres/load/plan-load.ts'
import { pauseJobs } from '../postgres/load/prepare-copy.ts'
import { addNotValid } from '../postgres/load/retry-failed.ts'
import { finishArchive, openDefinitions } from '../postgres/load/roles-and-database.ts'
import { describeValuesAhead } from '../postgres/load/transaction-ids.ts'
import { readAdminStatements, replaceMissingPolicies } from '../postgres/load/unprivileged-load.ts'
import { requireComplete } from '../postgres/restore/require-complete.ts'
import { describeForeignSessions, findDatabaseOid } from '../postgres/restore/restore-target.ts'
import { compareDefinitions, handOverAndCheck, stagingReplacedError } from '../postgres/restore/stage-database.ts'
import { checkExtensionsWork } from '../postgres/verify/verify-dump.ts'
import { listConstraints, planForeignKeys, validateKeys } from './foreign-keys.ts'
import { releaseRoles } from './marker-role.ts'
import { describeRejectedSettings, listKnownLosses, updateRoles } from './standby-differences.ts'
import { type StandbyLoad, listDeferredEntries, planStandbyLoad, skipEntries, withStandbyLoad } from './standby-load.ts'
import { type Standby, readStandby, updateDetails } from './standby-record.ts'
import {
  type LockedStandby,
  type StandbyContext,
  createTemporaryName,
  dropLeftovers,
  endSessions,
  formatStandbyName,
  withStandbyLock,
} from './standby-server.ts'
import { unquoteIdentifier } from '../core/sql-lexer.ts'
import { withoutLoginTriggers } from '../postgres/instance/login-triggers.ts'

/** A standby that has all its objects and owners, and is still closed. Small enough for a workflow's history. */
export interface CompletedStandby {
  oid: string
  /** The name that the standby gets. */
  database: string
  recoveryPoint: string
  /** The time up to which it has the writes of the source (ISO 8601). */
  dataTime: string
  pendingKeys: PendingKey[]
  /**
   * The first constraints, indexes, triggers and policies of the backup that the database lacks, by their labels. Each
   * has a warning.
   */
  missingDefinitions?: string[]
  notes: string[]
  warnings: Warning[]
}

export const getPointTime = ({ createdAt, consistency }: Manifest): string =>
  getDataTime({ createdAt, dataTime: consistency.dataTime })

/** The costs of a promotion, as measured on two cores. */
const BASE_SECONDS = 5
const SECONDS_PER_ENTRY = 0.001
const VALIDATED_BYTES_PER_SECOND = 150e6

/**
 * Estimates the seconds from the confirmation of a promotion until the database accepts writes, if no backup has to be
 * applied first.
 */
export async function estimatePromotion(
  { connection, signal }: StandbyContext,
  { database, point, details }: Standby,
): Promise<number> {
  const entries = await readEntries(point)
  const { readBytes } = await withClient(connection, { database, signal }, (client) => planForeignKeys(client, entries))
  return Math.round(
    BASE_SECONDS + entries.length * SECONDS_PER_ENTRY + readBytes / VALIDATED_BYTES_PER_SECOND + details.viewSeconds,
  )
}

/**
 * Creates the remaining objects of a standby, and assigns the owners and privileges. An object that is missing then is
 * a warning. Afterwards, no backup can be applied to the standby.
 *
 * @param isDrill - If true, the database is a copy, which must not act as production.
 * @throws VERIFY_FAILED if a table would lack its row security.
 */
export function completeStandby(locked: LockedStandby, standby: Standby, isDrill = false): Promise<CompletedStandby> {
  const { manifest } = standby.point
  return withStandbyLoad(locked, { point: standby.point, into: standby, isLenient: true }, async (opened) => {
    const { job, plan, properties, contents } = opened
    const load = skipEntries(skipOutsideSelection(opened.load), ({ kind }) => isDrill && PRODUCTION_KINDS.test(kind))

    // An interrupted promotion has created some of the objects.
    const isResumed = standby.details.phase !== 'standby'
    if (!isResumed) await updateDetails(load, standby, { phase: 'creating' })
    const existing = new Set(isResumed ? (await dumpDefinitions(load)).map(describeEntry) : [])
    const archive = await openDefinitions(load, contents)
    await readAdminStatements(
      skipEntries(load, (entry) => entry.kind === 'EVENT TRIGGER' && existing.has(describeEntry(entry))),
      archive,
    )

    if (standby.details.phase === 'creating') {
      if (isDrill) await pauseJobs(load)
      const { pendingKeys, warnings } = await createDeferredObjects({ ...opened, load }, archive, existing)
      await updateDetails(load, standby, {
        phase: 'handing-over',
        pendingKeys,
        warnings: [...standby.details.warnings, ...warnings],
      })
    }

    // The owners refresh their materialized views now.
    load.onProgress({ phase: 'assign the owners' })
    load.login.views = archive.views
    const { problems, pendingKeys = [] } = standby.details
    const owner = plan.mapping.roles.get(properties.owner) ?? plan.properties.owner
    const handedOver = await allowSilence(
      handOverAndCheck({ job, load, plan, owner, problems, isCopy: false, contents }),
      LOCAL_IO_MS,
    )

    const connection = withDatabase(load.connection, load.database)
    const pendingNames = pendingKeys.map(({ name }) => unquoteIdentifier(name))
    const incomplete = await listIncompleteObjects(connection, plan.entries, pendingNames)

    // A pending key may be on the partitions of its table for now. The validation of the keys reports any problem with
    // it.
    const isPending = ({ kind, name }: TocEntry) =>
      kind === 'FK CONSTRAINT' && pendingNames.some((key) => name.endsWith(` ${key}`))
    const missing = await listMissingDefinitions(skipEntries(load, isPending), plan)

    // The promotion may have applied another recovery point than the last update.
    const roles = await updateRoles(locked, opened, standby)

    const warnings = [
      ...[
        ...listKnownLosses(opened, standby),
        ...opened.warnings,
        ...handedOver,
        ...incomplete.map(toIncompleteWarning),
      ],
      ...toWarnings('not-restored', ...describeFirst(missing.map(describeMissing), 'objects are missing')),
      ...toWarnings('privileges', ...describeFirst(listMessages(roles, false), 'differences of roles remain')),
      ...toWarnings(
        'not-restored',
        standby.hasLostRows
          ? 'the unlogged tables are empty, because the server of the standby has crashed'
          : undefined,
      ),
    ]
    const subscriptions = plan.entries.filter((entry) => entry.kind === 'SUBSCRIPTION' && !load.shouldSkip?.(entry))
    const notes = [...standby.details.notes, ...opened.notes, ...plan.notes, ...subscriptions.map(describeSubscription)]
    notes.push(...describeFirst(listMessages(roles, true), 'differences of unused roles remain'))
    return {
      oid: standby.oid,
      database: opened.target.live,
      recoveryPoint: manifest.id,
      dataTime: getPointTime(manifest),
      pendingKeys,
      missingDefinitions: missing.slice(0, MAX_LISTED).map(({ label }) => label),
      notes: [...new Set(notes)],
      warnings: dedupeWarnings(warnings),
    }
  })
}

const MAX_LISTED = 50

/** Returns the first messages, and then the number of the others, followed by `rest`. */
const describeFirst = (messages: readonly string[], rest: string): string[] =>
  messages.length > MAX_LISTED
    ? [...messages.slice(0, MAX_LISTED), `${messages.length - MAX_LISTED} more ${rest}`]
    : [...messages]

const listMessages = (differences: readonly StandbyDifference[], areAccepted: boolean): string[] =>
  differences.filter(({ isAccepted = false }) => isAccepted === areAccepted).map(({ message }) => message)

const describeMissing = ({ label, statement }: MissingDefinition): string =>
  `the promoted database lacks the ${label}. To create it: ${statement}`

const describeSubscription = ({ name }: TocEntry): string =>
  `the subscription ${name} is stopped. To copy its tables again, empty them, then: alter subscription ${quoteIdentifier(name)} enable; alter subscription ${quoteIdentifier(name)} refresh publication;`

async function createDeferredObjects(opened: StandbyLoad, archive: LocalArchive, existing: ReadonlySet<string>) {
  const { job, load, plan, rights, contents } = opened
  load.onProgress({ phase: 'create the remaining objects' })
  const deferred = listDeferredEntries(plan.entries)
  const entries = archive.entries.filter((entry) => !load.shouldSkip?.(entry))

  // Validating a foreign key reads both tables, so large ones wait until the database is open.
  const pending = await withLoadSession(load, async (client) => {
    const added = []
    for (const key of (await planForeignKeys(client, entries)).deferred) {
      const isAdded =
        (await listConstraints(client, key)).length > 0 ||
        (await addNotValid(client, key.entry.sql.trim())) === undefined
      if (isAdded) added.push(key)
    }
    return added
  })
  const pendingIds = new Set(pending.map(({ entry }) => entry.id))

  // The sequences may be ahead, if a later backup was applied only in part.
  const isRemaining = (entry: TocEntry) =>
    deferred.has(entry.id) && !pendingIds.has(entry.id) && !existing.has(describeEntry(entry))
  const remaining = entries.filter((entry) => entry.kind === 'SEQUENCE SET' || isRemaining(entry))
  const problems = await allowSilence(
    runRestorePass({ ...load, jobs: 1 }, archive, { entries: remaining }),
    LOCAL_IO_MS,
  )

  // The owners refresh their views later, unless they are superusers.
  const hasSuperuserView = entries.some(
    ({ kind, owner }) =>
      kind === 'MATERIALIZED VIEW' && rights.superusers.includes(plan.mapping.roles.get(owner) ?? owner),
  )
  problems.push(...(await allowSilence(finishArchive(load, hasSuperuserView ? archive.views : []), LOCAL_IO_MS)))

  // The other definitions were compared after the load. A pending key may be on the partitions of its table for now.
  const found = await dumpDefinitions(load)
  const kinds = new Set(entries.flatMap(({ id, kind }) => (deferred.has(id) && kind !== 'FK CONSTRAINT' ? kind : [])))
  const probed = await checkExtensionsWork({ ...job, connection: withDatabase(load.login.connection, load.database) })
  const warnings = [
    ...requireComplete(job, plan, problems, probed),
    ...(await compareDefinitions({ job, load, plan, problems, contents }, found, kinds)),
    ...toWarnings('privileges', ...(await replaceMissingPolicies(load))),
    ...toWarnings('dependents', ...(plan.isOtherServer ? await describeValuesAhead(load) : [])),
  ]
  return { pendingKeys: pending.map(({ table, name }) => ({ table, name })), warnings }
}

/**
 * Applies the owner, settings and privileges of the source's database to a completed standby. The transaction that lets
 * clients connect also drops the record, so no later run takes the database for a standby.
 */
export async function openStandby(locked: LockedStandby, standby: Standby): Promise<Warning[]> {
  const { connection, signal } = locked
  const planned = await planStandbyLoad(locked, standby.point, standby.database, true)
  const { job, target, rights, plan, recorded } = planned
  const database = {
    connection,
    database: standby.database,
    signal,
    isSuperuser: rights.isSuperuser,
    manifest: job.manifest,
  }

  await resetSearchPaths(database, plan.properties.settings, target.role)
  const allowed = plan.properties.settings.filter((setting) => !plan.rejectedSettings.includes(setting))
  const rejected = await applyDatabaseSettings(database, allowed, target.live)
  const missing = await (await selectSessionSettings(job, recorded)).describeDifferences(
    withDatabase(connection, standby.database),
  )
  await applyDatabaseProperties(
    database,
    { ...plan.properties, settings: [] },
    target.live,
    `drop schema ${STANDBY_SCHEMA} cascade`,
  )
  return [...describeRejectedSettings(planned), ...toWarnings('settings', ...rejected, ...missing)]
}

/**
 * Removes the search paths that an earlier update has given to roles in this database, and that the backup no longer
 * has.
 */
function resetSearchPaths(target: LoadTarget, planned: readonly DatabaseSetting[], login: string): Promise<void> {
  const isOutdated = ({ role, name }: DatabaseSetting) =>
    name === 'search_path' &&
    role !== null &&
    role !== login &&
    !planned.some((other) => other.role === role && other.name === name)
  return withLoadSession(target, async (client) => {
    for (const setting of (await readDatabaseProperties(client)).settings.filter(isOutdated)) {
      // If the login may not reset the setting, an administrator has made it on purpose.
      await client.query('begin')
      await resetSetting(client, target.database, setting).catch(() => {})
      await client.query('commit')
    }
  })
}

/** Commits a write as the administrator, with the database's own settings. Returns a warning if it is rejected. */
export async function testWrite({ connection, signal }: StandbyContext, database: string): Promise<Warning[]> {
  const isReadOnly = await withClient(connection, { database, signal }, async (client) => {
    // A transaction that has an ID writes a commit record, and leaves nothing else behind.
    await client.query('select txid_current()')
    return (await queryValue(client, 'show transaction_read_only')) === 'on'
  })
  const advice = `alter database ${quoteIdentifier(database)} reset default_transaction_read_only`
  return toWarnings(
    'settings',
    isReadOnly ? `${database} is read-only, as the source was at the backup. To allow writes: ${advice}` : undefined,
  )
}

/**
 * Renames a completed standby, opens it, and tests a write.
 *
 * @throws STORE_CONFLICT if the database that was completed has been replaced or dropped.
 */
export async function commitPromotion(
  locked: LockedStandby,
  { oid, database }: Pick<CompletedStandby, 'oid' | 'database'>,
): Promise<Warning[]> {
  const { connection, source, signal, onProgress } = locked
  if ((await findDatabaseOid(connection, database)) !== oid) {
    const staging = formatStandbyName(source)
    if ((await findDatabaseOid(connection, staging)) !== oid) throw stagingReplacedError(staging)
    // The swap looks only at the sessions of the database that it replaces.
    const sessions = await describeForeignSessions(connection, staging)
    await swapDatabaseNames({ server: connection, live: database, staging, oid, oldName: undefined, onProgress }).catch(
      (error: unknown) => {
        if (!(error instanceof HoldfastError)) throw error
        const next = `${sessions ?? `${staging} may be in use`}. Close these sessions, then: holdfast warm-standby promote ${source}`
        throw amendError(error, { next, retryable: false })
      },
    )
  }

  // An earlier attempt may have opened the database.
  const standby = await readStandby(locked, database)
  const warnings = standby ? await openStandby(locked, standby) : []
  warnings.push(
    ...(await runExtensionSteps({ connection, database, signal }, 'startJobs')).map((problem) =>
      toProblemWarning(problem),
    ),
  )
  return [...warnings, ...(await testWrite(locked, database))]
}

/**
 * Removes the login, the marker role and the temporary databases of a promoted standby, and validates its foreign keys.
 */
export async function finishPromotion(
  context: StandbyContext,
  { database, pendingKeys }: Pick<CompletedStandby, 'database' | 'pendingKeys'>,
) {
  await withStandbyLock(context, 'promotion', async (locked) => {
    await dropLeftovers(locked)
    await dropLogin(context.connection, formatLoginName(formatStandbyName(context.source)))
    await releaseRoles(context)
  })
  return validateKeys({ ...context, connection: await withoutLoginTriggers(context.connection), database }, pendingKeys)
}

/**
 * Promotes a copy of the standby, passes its connection string to `check`, and drops it.
 *
 * @returns `seconds`, the time until the copy accepted writes, without the time for copying.
 */
export async function promoteCopy<T>(
  locked: LockedStandby,
  original: Standby,
  check: (connection: string) => Promise<T>,
) {
  const { connection, lock } = locked
  const database = createTemporaryName(locked.source)
  const name = quoteIdentifier(database)
  try {
    // A new database admits every role, and its template must have no sessions.
    locked.onProgress({ phase: 'copy the standby' })
    await endSessions(locked, original.database)
    await allowSilence(
      lock.query(`create database ${name} template ${quoteIdentifier(original.database)} allow_connections false`),
      LOCAL_IO_MS,
    )
    await lock.query(`revoke all on database ${name} from public; alter database ${name} allow_connections true`)

    const startedAt = performance.now()
    const copy = (await readStandby(locked, database)) as Standby
    const completed = await completeStandby(locked, copy, true)
    completed.warnings.push(...(await openStandby(locked, copy)), ...(await testWrite(locked, database)))
    const seconds = secondsSince(startedAt)

    completed.warnings.push(...(await validateKeys({ ...locked, database }, completed.pendingKeys)))
    return { ...completed, seconds, checked: await check(withDatabase(connection, database)) }
  } finally {
    await dropDatabase(connection, database)
  }
}
