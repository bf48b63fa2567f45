/**
 * A warm standby is a restore to a server that stops before the objects that react to writes, and before the owners are
 * assigned. This module opens that load, to begin it or to continue it, and compares the standby with its recovery
 * point.
 */
import { mkdir, mkdtemp, rm } from 'node:fs/promises'
import { join } from 'node:path'
import { amendError, errors, hasErrorCode } from '../core/errors.ts'
import { type Warning, toWarnings } from '../core/warnings.ts'
import type { RestoreJob } from '../driver-kit/job.ts'
import { requireManifestPart } from '../driver-kit/manifest.ts'
import { withDatabase } from '../postgres/connection/client.ts'
import { type TocEntry, readLeadingContents } from '../postgres/backup/dump-toc.ts'
import { quoteIdentifier } from '../postgres/sql/quote.ts'
import { formatLoginName } from '../postgres/privileges/temporary-login.ts'
import { resolveSecret } from '../util/settings/secrets.ts'
import type { LogicalSourceConfig } from '../postgres/dump-config.ts'
import { readRecordedSource } from '../postgres/dump/database-info.ts'
import { type MissingDefinition, listMissingDefinitions } from '../postgres/definitions/missing-definitions.ts'
import { findSplitArchive } from '../postgres/dump/split-archive.ts'
import { selectSessionSettings } from '../postgres/restore/live-settings.ts'
import type { LoadJob, LoadLogin } from '../postgres/load/load-job.ts'
import type { LoadProblem } from '../postgres/load/load-problems.ts'
import { describeMissingPasswords } from '../postgres/load/roles-and-database.ts'
import { admitLogin } from '../postgres/load/unprivileged-load.ts'
import { requireComplete } from '../postgres/restore/require-complete.ts'
import {
  type PreparedStaging,
  applySearchPaths,
  compareDefinitions,
  createLoadJob,
  findOwnLoginReason,
  openLoadLogin,
  planStaging,
} from '../postgres/restore/stage-database.ts'
import { checkContent } from '../postgres/verify/verify-dump.ts'
import { createStandbyRoles } from './marker-role.ts'
import { RECORD_TABLES, type Standby } from './standby-record.ts'
import { type LockedStandby, type StandbyContext, formatStandbyName, getPromotedName } from './standby-server.ts'
import type { ReadablePoint } from '../postgres/dump/stored-rows.ts'

const DEFERRED_KINDS =
  /^(?:FK CONSTRAINT|TRIGGER|POLICY|ROW SECURITY|EVENT TRIGGER|PUBLICATION.*|SUBSCRIPTION.*|USER MAPPING)$/

/**
 * Lists the entries that only the promotion creates. They would change or reject the applied rows, or reach other
 * servers. The other form of a RULE entry completes a view.
 */
export function listDeferredEntries(entries: readonly TocEntry[]): Set<number> {
  const isDeferred = ({ kind, sql }: TocEntry) =>
    DEFERRED_KINDS.test(kind) ||
    sql.startsWith('CREATE RULE ') ||
    (kind === 'CHECK CONSTRAINT' && sql.trim().endsWith(' NOT VALID;'))
  const ids = new Set(entries.filter(isDeferred).map(({ id }) => id))
  for (const { id, kind, needs } of entries)
    if (/^(?:COMMENT|SECURITY LABEL)$/.test(kind) && needs.some((other) => ids.has(other))) ids.add(id)
  return ids
}

/** Returns a load that also skips the entries for which `isSkipped` is true. */
export const skipEntries = <Load extends LoadJob>(load: Load, isSkipped: (entry: TocEntry) => boolean): Load => ({
  ...load,
  shouldSkip: (entry) => isSkipped(entry) || (load.shouldSkip?.(entry) ?? false),
})

/** The plan for the load of one recovery point into a standby. */
export interface PlannedStandbyLoad extends Omit<PreparedStaging, 'ownLoginReason'> {
  job: RestoreJob<LogicalSourceConfig> & ReadablePoint
}

/**
 * Compares a recovery point with the standby's server, as for a restore of the source's own database. Changes nothing.
 */
export async function planStandbyLoad(
  context: LockedStandby,
  point: ReadablePoint,
  staging: string,
  skipUnrestorable: boolean,
): Promise<PlannedStandbyLoad> {
  const { source, connection, roles, settings } = context
  const live = getPromotedName(context, point.manifest)
  const target = { server: connection, live, staging, role: formatLoginName(formatStandbyName(source)), isCopy: false }
  const options = { server: { name: settings.server, database: live, isSource: true }, roles, skipUnrestorable }
  const job = { ...context, ...point, options, secret: resolveSecret }
  return { job, ...(await planStaging(job, target)) }
}

/** The load of one recovery point into a standby. */
export interface StandbyLoad extends PlannedStandbyLoad, Pick<PreparedStaging, 'ownLoginReason'> {
  /** Does not skip the deferred entries. */
  load: LoadJob & { login: LoadLogin }
  /** The header and table of contents of the archive. */
  contents: Buffer
  /** Sentences about the roles that were created now. */
  notes: string[]
  warnings: Warning[]
}

/**
 * Plans the load of a recovery point, creates the roles that the server lacks, and runs `use` while the login of the
 * load is enabled.
 *
 * @param into - An existing standby, or the name of the database that `use` creates.
 * @param isLenient - If true, continues without the objects that the server rejects.
 * @throws SOURCE_UNFIT if the server or its login cannot complete the load, or the promotion.
 */
export async function withStandbyLoad<T>(
  locked: LockedStandby,
  {
    point,
    into,
    isLenient = locked.settings.skipUnrestorable,
  }: { point: ReadablePoint; into: Standby | string; isLenient?: boolean },
  use: (opened: StandbyLoad) => Promise<T>,
): Promise<T> {
  const { connection, lock } = locked
  const standby = typeof into === 'string' ? undefined : into
  const dir = await mkdtemp(join(locked.dir, 'load-'))

  let login: LoadLogin | undefined
  try {
    const { job, ...planned } = await planStandbyLoad(
      { ...locked, dir },
      point,
      standby?.database ?? (into as string),
      isLenient,
    )
    const { target, rights, plan } = planned
    // The test for a temporary login is a failed login, which must not appear in the server's log after every backup.
    const ownLoginReason = standby
      ? standby.details.ownLoginReason
      : await findOwnLoginReason(job, target, rights, plan)
    const prepared = { ...planned, ownLoginReason }
    const settings = await selectSessionSettings(job, prepared.recorded)
    const base = { ...(await createLoadJob(job, prepared, settings.applyTo(connection))), isStandby: true }
    await mkdir(base.dir, { mode: 0o700 })

    const warnings = [
      ...toWarnings('settings', ...settings.warnings),
      ...(await createStandbyRoles(locked, base, plan.newRoles)),
    ]
    const notes = await describeMissingPasswords(base, plan.newRoles)

    // The login owns the objects of the standby, so it is kept, with a new password for each run.
    login = await openLoadLogin(base, prepared, { keepsRole: true })
    const load = { ...base, login: { ...login, drop: async () => {} } }
    if (standby) {
      await applySearchPaths(load, plan, target.live)
      await admitLogin(load)
    }
    return await use({ ...prepared, job, load, contents: await readPointContents(point), notes, warnings })
  } catch (error) {
    throw adaptAdvice(error, locked)
  } finally {
    // If the lock is lost, the login belongs to the next holder.
    if (login?.isTemporary) await lock.query(`alter role ${quoteIdentifier(login.role)} nologin`).catch(() => {})
    await rm(dir, { recursive: true, force: true })
  }
}

/** The advice of a load names options of `holdfast restore`. A standby has settings in their place. */
function adaptAdvice(error: unknown, { source, settings }: StandbyContext): unknown {
  if (!hasErrorCode(error, 'SOURCE_UNFIT', 'VERIFY_FAILED')) return error
  const hint = `For a warm standby, --role is the setting servers.${settings.server}.roles, and --skip-unrestorable is sources.${source}.warmStandby.skipUnrestorable`
  return amendError(error, { next: `${error.next}. ${hint}` })
}

async function readPointContents({ manifest, artifacts }: ReadablePoint): Promise<Buffer> {
  const artifact = findSplitArchive(manifest)?.contents ?? requireManifestPart(manifest, 'database')
  const contents = await readLeadingContents(await artifacts.read(artifact))
  if (!contents) throw errors.integrity(`Cannot read the table of contents of ${manifest.id}`, { object: manifest.id })
  return contents
}

/** Lists the constraints and indexes that a standby lacks, apart from the deferred entries. */
export function listMissingBeforePromotion({
  load,
  plan,
}: Pick<StandbyLoad, 'plan'> & { load: LoadJob }): Promise<MissingDefinition[]> {
  const deferred = listDeferredEntries(plan.entries)
  return listMissingDefinitions(
    skipEntries(load, ({ id }) => deferred.has(id)),
    plan,
  )
}

/**
 * Compares the rows and the definitions of a standby with its recovery point.
 *
 * @param problems - The problems of the load, if it has just ended.
 * @returns The tables that are missing, and warnings about all differences that the plan or the setting
 *   `skipUnrestorable` allows.
 * @throws VERIFY_FAILED for any other difference.
 */
export async function compareStandby(opened: StandbyLoad, problems: LoadProblem[] = []) {
  const { job, plan, contents } = opened
  const deferred = listDeferredEntries(plan.entries)
  const load = skipEntries(opened.load, ({ id }) => deferred.has(id))

  // The record is not part of the backup.
  const { selection } = readRecordedSource(job.manifest)
  const consistency = {
    ...job.manifest.consistency,
    selection: { ...selection, excludeRows: [...(selection.excludeRows ?? []), ...RECORD_TABLES] },
  }
  const connection = withDatabase(load.connection, load.database)
  const compared = await checkContent({
    ...job,
    manifest: { ...job.manifest, consistency },
    binDir: load.binDir,
    connection,
    loginConnection: withDatabase(load.login.connection, load.database),
    depth: 'full',
  })

  // The promotion sets the sequences again.
  const checks = compared.checks.filter(({ id }) => id !== 'sequence')
  const warnings = requireComplete(job, plan, problems, checks)
  warnings.push(...(await compareDefinitions({ job, load, plan, problems, contents }, compared.entries)))
  return {
    warnings,
    missingTables: checks.flatMap(({ id, isMissing, object }) => (id === 'table' && isMissing && object) || []),
  }
}
