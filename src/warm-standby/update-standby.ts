/**
 * Brings a warm standby to a recovery point: applies the changed rows if it can, and rebuilds the standby otherwise.
 */
import { mkdtemp } from 'node:fs/promises'
import { join } from 'node:path'
import { LOCAL_IO_MS, allowSilence } from '../util/concurrency/watchdog.ts'
import type { WarmStandbyUpdate } from '../contract/warm-standby.ts'
import { errors, hasErrorCode } from '../core/errors.ts'
import { secondsSince } from '../core/format.ts'
import type { Manifest } from '../core/records/schemas.ts'
import { toWarnings } from '../core/warnings.ts'
import { listRecordedExtensions } from '../postgres/extensions.ts'
import { describeEntry } from '../postgres/backup/dump-toc.ts'
import { quoteIdentifier } from '../postgres/sql/quote.ts'
import { CORRECTIONS_PART } from '../postgres/dump/columns.ts'
import { readRecordedSource } from '../postgres/dump/database-info.ts'
import { dropDatabase, swapDatabaseNames } from '../postgres/restore/database-swap.ts'
import { isDefinition } from '../postgres/definitions/list-definitions.ts'
import { requireCompatibleServer } from '../postgres/restore/dump-in-place.ts'
import { analyzeTables } from '../postgres/load/analyze.ts'
import { refreshViews } from '../postgres/load/materialized-views.ts'
import { readEntries } from '../postgres/load/plan-load.ts'
import { loadDatabase, openDefinitions } from '../postgres/load/roles-and-database.ts'
import { findDatabaseOid } from '../postgres/restore/restore-target.ts'
import { applySearchPaths } from '../postgres/restore/stage-database.ts'
import { type AppliedRows, applyDifference } from './apply-difference.ts'
import { updateKeyIndex } from './key-index.ts'
import {
  type StandbyLoad,
  compareStandby,
  listDeferredEntries,
  listMissingBeforePromotion,
  skipEntries,
  withStandbyLoad,
} from './standby-load.ts'
import { type Standby, createRecord, readStandby, updateDetails } from './standby-record.ts'
import {
  type LockedStandby,
  type StandbyContext,
  closeDatabase,
  createTemporaryName,
  formatStandbyName,
} from './standby-server.ts'
import type { ReadablePoint } from '../postgres/dump/stored-rows.ts'

/** A little less than a day, so that the daily schedule finds the comparison due. */
const COMPARISON_INTERVAL_MS = 23 * 3_600_000

/**
 * Returns the standby, or undefined if there is none.
 *
 * @throws SOURCE_UNFIT if a database has its name, but no record.
 */
export async function findStandby(context: StandbyContext): Promise<Standby | undefined> {
  const database = formatStandbyName(context.source)
  const standby = await readStandby(context, database)
  if (standby || (await findDatabaseOid(context.connection, database)) === undefined) return standby
  throw errors.sourceUnfit(
    `Cannot use ${database} on ${context.settings.server}: it is not a warm standby that this login has created`,
    {
      object: database,
      next: `unless you need its data, run: drop database ${quoteIdentifier(database)}; then: holdfast warm-standby update ${context.source}`,
    },
  )
}

/** Returns a text that is equal for two recovery points if their manifests show no difference in the schema. */
export function describeSchema(manifest: Manifest): string {
  const { database, columns, selection, unrestorable, providerOnly } = readRecordedSource(manifest)
  const { encoding, collate, ctype, provider, icuLocale, icuRules, searchPath } = database
  const { schema, digestMethod, tables = {} } = manifest.content ?? {}
  const corrections = manifest.artifacts.find(({ part }) => part === CORRECTIONS_PART)
  return JSON.stringify([
    [schema, columns, corrections?.contentBlake3 ?? corrections?.key, digestMethod],
    Object.entries(tables).map(([name, table]) => [name, table.columns]),
    listRecordedExtensions(manifest).map(({ name, version }) => [name, version]),
    [encoding, collate, ctype, provider, icuLocale, icuRules, searchPath],
    [selection.schemas, selection.tables, unrestorable, providerOnly],
  ])
}

/**
 * Returns the exact text of the definitions that a standby has before its promotion. The digest in the manifest cannot
 * replace it, because that ignores what a restore may change. For example, a CHECK constraint is part of the standby
 * only once it is validated.
 */
async function readLoadedDefinitions(point: ReadablePoint): Promise<string> {
  const entries = await readEntries(point)
  const deferred = listDeferredEntries(entries)
  const skipped = new Set(readRecordedSource(point.manifest).unrestorable)
  const loaded = entries.filter(
    (entry) => isDefinition(entry) && !deferred.has(entry.id) && !skipped.has(describeEntry(entry)),
  )
  return loaded
    .map(({ kind, schema, name, sql, tablespace }) => JSON.stringify([kind, schema, name, sql, tablespace]))
    .sort()
    .join('\n')
}

/**
 * Returns the reason why only a rebuild can bring the standby to a recovery point, as far as the definitions and the
 * manifests show one.
 *
 * @throws INTEGRITY if the table of contents of `next` is damaged.
 */
export async function findRebuildReason({ point: current }: Standby, next: ReadablePoint): Promise<string | undefined> {
  if (current.manifest.id === next.manifest.id) return undefined
  const hasSameSchema =
    describeSchema(current.manifest) === describeSchema(next.manifest) &&
    (await readLoadedDefinitions(current)) === (await readLoadedDefinitions(next))
  if (!hasSameSchema) return 'the schema has changed'
  const [before, after] = [current, next].map(({ manifest }) => manifest.content?.largeObjects.digest)
  return before === after ? undefined : 'large objects have changed'
}

/** The result of {@link moveStandby}. `reason` says why the standby was rebuilt. */
export interface StandbyMove extends Partial<AppliedRows> {
  standby: Standby
  method: WarmStandbyUpdate['method']
  reason?: string
}

/**
 * Brings the standby to a recovery point. If that fails, the standby still has its previous one.
 *
 * @param check - With `due`, also compares all rows if that was last done a day ago, and rebuilds a standby that
 *   differs.
 * @throws VERIFY_FAILED if a rebuilt standby differs from the backup.
 */
export async function moveStandby(
  locked: LockedStandby,
  standby: Standby | undefined,
  point: ReadablePoint,
  check: 'never' | 'due' | 'now',
): Promise<StandbyMove> {
  // No update follows a promotion.
  const needsKeyIndex = check !== 'never'
  const rebuild = async (reason: string): Promise<StandbyMove> => ({
    standby: await rebuildStandby(locked, point, standby, needsKeyIndex),
    method: 'rebuild',
    reason,
  })
  if (!standby) return rebuild('there was no standby')
  const reason =
    standby.hasLostRows && check !== 'never'
      ? 'a crash of the server has emptied its unlogged tables'
      : await findRebuildReason(standby, point)
  if (reason) return rebuild(reason)

  const isCurrent = standby.point.manifest.id === point.manifest.id
  const isDue =
    check === 'now' ||
    (check === 'due' && Math.abs(Date.now() - Date.parse(standby.details.comparedAt)) >= COMPARISON_INTERVAL_MS)
  if (isCurrent && !isDue) return { standby, method: 'none' }

  // A comparison needs only the standby's record, so it also works if the stored objects are damaged.
  const result = await withStandbyLoad(
    locked,
    { point: isCurrent ? standby.point : point, into: standby },
    async (opened) => {
      const applied: Partial<AppliedRows> | { reason: string } = isCurrent ? {} : await applyDifference(opened, standby)
      if ('reason' in applied) return applied
      const difference = isDue ? await findChanges(opened, standby) : undefined
      if (difference) return { reason: `the comparison of all rows found a change: ${difference}` }

      // A promotion does not wait for a rebuild. It reports the missing objects.
      const missing = check === 'never' ? [] : await listMissingBeforePromotion(opened)
      const lost = missing.find(({ label }) => !standby.details.missingDefinitions?.includes(label))
      if (lost) return { reason: `the standby lacks the ${lost.label}` }

      const { notes, comparedAt } = standby.details
      await updateDetails(opened.load, standby, {
        notes: [...notes, ...opened.notes],
        comparedAt: isDue ? new Date().toISOString() : comparedAt,
      })
      if (needsKeyIndex && !isCurrent) await updateKeyIndex(opened, point.cachedArtifacts ?? point.artifacts)
      return applied
    },
  )
  if ('reason' in result) return rebuild(result.reason)
  return { ...result, standby: (await findStandby(locked)) as Standby, method: isCurrent ? 'none' : 'difference' }
}

/**
 * Compares the whole standby with its recovery point. Returns the first difference that it did not have after its load.
 */
async function findChanges(opened: StandbyLoad, { details }: Standby): Promise<string | undefined> {
  try {
    const { missingTables } = await compareStandby(opened, details.problems)
    const missing = missingTables.find((table) => !details.missingTables.includes(table))
    return missing && `${missing} is missing`
  } catch (error) {
    if (!hasErrorCode(error, 'VERIFY_FAILED')) throw error
    return String(error.details['reasons'])
  }
}

/** Loads a new standby next to the old one, which stays usable until the new one has been compared with the backup. */
async function rebuildStandby(
  locked: LockedStandby,
  point: ReadablePoint,
  old: Standby | undefined,
  needsKeyIndex: boolean,
): Promise<Standby> {
  const { connection, source, onProgress } = locked
  const staging = createTemporaryName(source)
  try {
    await withStandbyLoad(locked, { point, into: staging }, async (opened) => {
      await loadStandby(locked, opened, old)
      if (needsKeyIndex) await updateKeyIndex(opened, point.artifacts)
    })

    // Only the holder of the lock may replace the standby.
    const oid = (await findDatabaseOid(connection, staging)) ?? ''
    const oldName = old && createTemporaryName(source)
    await locked.lock.query('select')
    await swapDatabaseNames({ server: connection, live: formatStandbyName(source), staging, oid, oldName, onProgress })
    if (oldName) await dropDatabase(connection, oldName)
    return (await findStandby(locked)) as Standby
  } catch (error) {
    // The next run drops what this leaves.
    await dropDatabase(connection, staging).catch(() => {})
    throw error
  }
}

async function loadStandby(locked: LockedStandby, opened: StandbyLoad, old: Standby | undefined): Promise<void> {
  const { job, load, plan, target, rights, ownLoginReason } = opened
  const startedAt = performance.now()
  await requireCompatibleServer(job, rights)

  const deferred = listDeferredEntries(plan.entries)
  const problems = await loadDatabase(
    skipEntries(load, ({ id }) => deferred.has(id)),
    async () => {
      await closeDatabase(locked, load.database)
      await applySearchPaths(load, plan, target.live)
    },
  )
  const { warnings, missingTables } = await compareStandby(opened, problems)

  // The promotion refreshes the views again. This refresh shows how long that takes.
  const { views } = await openDefinitions({ ...load, dir: await mkdtemp(join(job.dir, 'views-')) }, opened.contents)
  const viewsStartedAt = performance.now()
  await allowSilence(refreshViews(load, views), LOCAL_IO_MS)
  const viewSeconds = secondsSince(viewsStartedAt)
  warnings.push(...toWarnings('statistics', ...(await analyzeTables(load))))

  await createRecord(load, job, {
    phase: 'standby',
    ownLoginReason,
    comparedAt: new Date().toISOString(),
    loadSeconds: secondsSince(startedAt),
    viewSeconds,
    missingTables,
    missingDefinitions: (await listMissingBeforePromotion(opened)).map(({ label }) => label),
    comparedRoles: old?.details.comparedRoles,
    problems,
    warnings: [...plan.warnings, ...opened.warnings, ...warnings],
    notes: [...(old?.details.notes ?? []), ...opened.notes],
  })
}
