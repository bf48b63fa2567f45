/**
 * Previews and performs the promotion of a warm standby. Nothing here needs the source, a repository or Temporal to
 * answer.
 */
import { rm } from 'node:fs/promises'
import { getSourceConfig } from '../config/lookup.ts'
import { runSourceChecks } from '../config/server-destination.ts'
import type { Preview } from '../contract/decisions.ts'
import type { WarmStandbyPromotion } from '../contract/warm-standby.ts'
import { HoldfastError, amendError, errors, ignoreErrorCodes } from '../core/errors.ts'
import { formatDuration, formatLocalTime, formatShortList, formatTimeSpan } from '../core/format.ts'
import type { DriverContext } from '../core/progress.ts'
import { choosePoint, findNewestPoint, chooseNamedPoint } from '../core/points/selection-rules.ts'
import { quoteShellArg } from '../core/shell.ts'
import { chooseForRestore } from '../core/retention/shrink.ts'
import { createDamageTest, listApplicablePoints, selectStandbyPoint } from '../core/warm-standby.ts'
import { type Warning, dedupeWarnings, formatWarning } from '../core/warnings.ts'
import { describeForeignSessions, findDatabaseOid } from '../postgres/restore/restore-target.ts'
import {
  type CompletedStandby,
  commitPromotion,
  completeStandby,
  finishPromotion,
  getPointTime,
  promoteCopy,
} from './promote-standby.ts'
import { findUnfinishedPromotion, removePromotionRecord, savePromotionRecord } from './promotion-record.ts'
import { type Standby, readStandby } from './standby-record.ts'
import {
  type StandbyContext,
  dropLeftovers,
  getPromotedName,
  preemptDrill,
  requireFreeName,
  withStandbyLock,
} from './standby-server.ts'
import { findRebuildReason, findStandby } from './update-standby.ts'
import { describeConnection, parseConnection, withDatabase } from '../postgres/connection/client.ts'
import { recordNote } from '../restore/record-repair.ts'
import {
  type StandbyServices,
  applyPoint,
  getCacheDir,
  listReachablePoints,
  openPoint,
  openStandbyContext,
  requireUnpromoted,
} from './configured-standby.ts'
import { withRepositoryTimeout } from '../config/select-readable-replica.ts'
import type { Config } from '../config/schema.ts'
import { describeSource, probeSource } from './probe-source.ts'

/** How long a promotion waits for a repository, which may have been lost. */
const REPOSITORY_TIMEOUT_SECONDS = 10

/** The recovery point that a promotion has chosen. */
export interface PromotionTarget {
  source: string
  id: string
  /** The repository to apply it from. Absent if the standby has it. */
  repository?: string
  /** True if the user chose it. Otherwise a standby that has become newer in the meantime keeps its recovery point. */
  isNamed: boolean
}

/** Finds the standby, also if an interrupted promotion has already renamed it. */
async function requireStandby(services: StandbyServices, context: StandbyContext): Promise<Standby> {
  const { source, settings, connection } = context
  const standby = await findStandby(context)
  if (standby) return standby

  const { user, dbname = user } = parseConnection(await services.liveConnection(source).catch(() => ''))
  const name = settings.database ?? dbname ?? source
  const renamed = await readStandby(context, name).catch(ignoreErrorCodes('SOURCE_UNREACHABLE'))
  if (renamed) return renamed
  const isPromoted = (await findDatabaseOid(connection, name)) !== undefined
  throw errors.notFound(
    `${source} has no warm standby on ${settings.server}${isPromoted ? `. The database ${name} exists there, so it may have been promoted` : ''}`,
    {
      object: source,
      next: isPromoted
        ? describeNextBackup(services.config, source, name)
        : `restore the newest backup: holdfast restore ${source} --server ${settings.server} --into ${quoteShellArg(name)}`,
    },
  )
}

async function chooseTarget(
  services: StandbyServices,
  context: StandbyContext,
  standby: Standby,
  named: string | undefined,
) {
  const { source } = context
  const current = standby.point.manifest
  const kept = {
    target: { source, id: current.id, repository: undefined, isNamed: named !== undefined },
    manifest: current,
    opened: undefined,
  }
  if (named === current.id || (named === undefined && standby.details.phase !== 'standby'))
    return { ...kept, warnings: [] }
  requireUnpromoted(context, standby)

  const { points, warnings } = await listReachablePoints(services, source, REPOSITORY_TIMEOUT_SECONDS)
  if (named !== undefined && warnings.length > 0 && !points.some(({ id }) => id === named))
    throw errors.storeUnreachable(`Cannot apply ${named}: ${warnings.map(formatWarning).join('; ')}`, {
      object: named,
      retryable: false,
      next: `promote the standby as it is: holdfast warm-standby promote ${source} ${current.id}`,
    })
  const { shrink } = listApplicablePoints(points, Date.now())
  const id =
    named === undefined ? selectStandbyPoint(points, current, Date.now())?.id : choosePoint(points, source, named).id
  const point = points.find((listed) => listed.id === (id ?? current.id))
  // The standby does not need the stored objects of the recovery point that it has.
  if (point && !(point.id === current.id && createDamageTest(points)(point))) {
    const usual = named === undefined && !shrink ? chooseForRestore(points, Date.now()) : undefined
    warnings.push(...(usual?.id === point.id ? usual : chooseNamedPoint(points, source, point.id)).warnings)
  }
  if (shrink && point && Date.parse(point.createdAt) >= Date.parse(shrink.at))
    warnings.push({ id: 'source-shrank', message: `${point.id} was taken after the source shrank` })
  else if (shrink) {
    const message = `the backups since ${shrink.id} are not applied, because the source shrank. To use one, name it: holdfast warm-standby promote ${source} ${findNewestPoint(points)?.id}`
    warnings.push({ id: 'source-shrank', message })
  }
  if (!point || point.id === current.id) return { ...kept, warnings }

  const { point: opened } = await openPoint(services, context, point)
  const { manifest } = opened
  if (!manifest.content)
    throw errors.inputInvalid(`Cannot apply ${point.id} to the warm standby: an imported dump has no digests`, {
      object: point.id,
      next: `holdfast restore ${source} ${point.id} --server ${context.settings.server} --into NAME`,
    })
  return { target: { ...kept.target, id: point.id, repository: point.repository }, manifest, opened, warnings }
}

/**
 * Chooses the recovery point of a promotion, and describes the loss. Changes nothing, apart from ending a drill of the
 * standby.
 *
 * @param named - The ID of a recovery point, which may be older than the standby or held back. By default, the newest
 *   that is not.
 * @throws NOT_FOUND if the standby or the recovery point does not exist.
 */
export async function previewPromotion(
  services: StandbyServices,
  source: string,
  named: string | undefined,
  driver: DriverContext,
) {
  const planning = (async () => {
    const context = await openStandbyContext(services, source, driver)
    await preemptDrill(context)
    const id = named === 'latest' ? undefined : named
    const unfinished = await findResumablePromotion(context)
    return unfinished ? planResumption(context, unfinished, id) : planPromotion(services, context, id)
  })()
  const [plan, answer] = await Promise.all([planning, probeSource(() => services.liveConnection(source), planning)])
  const sourceNote = describeSource(source, answer)
  plan.preview.notes?.unshift(sourceNote)
  return { ...plan, sourceNote, maySourceAcceptWrites: answer !== 'no' }
}

type PromotionPlan = { preview: Preview; target: PromotionTarget; warnings: Warning[] }

/** A standby that was built since then, for another database name, takes precedence over an unfinished promotion. */
async function findResumablePromotion(context: StandbyContext): Promise<CompletedStandby | undefined> {
  const unfinished = await findUnfinishedPromotion(context)
  return unfinished && !(await findStandby(context)) ? unfinished : undefined
}

function planResumption(
  { source, settings }: StandbyContext,
  { database, recoveryPoint: id }: CompletedStandby,
  named = id,
): PromotionPlan {
  if (named !== id)
    throw errors.sourceUnfit(`Cannot apply ${named}: the warm standby of ${source} was promoted with ${id}`, {
      object: database,
      next: `to finish that promotion: holdfast warm-standby promote ${source}`,
    })
  const preview = {
    action: `Finish the promotion of the warm standby of ${source} to the database ${database} on ${settings.server}`,
    loss: ['Nothing further. The database keeps its rows.'],
    notes: [
      'An earlier promotion was interrupted. This one validates the remaining foreign keys, and runs all configured steps again.',
    ],
    fingerprint: `${source}/${id}`,
  }
  return { preview, target: { source, id, isNamed: true }, warnings: [] }
}

async function planPromotion(
  services: StandbyServices,
  context: StandbyContext,
  named: string | undefined,
): Promise<PromotionPlan> {
  const { source } = context
  const standby = await requireStandby(services, context)
  const { target, manifest, opened, warnings } = await chooseTarget(services, context, standby, named)
  const database = getPromotedName(context, manifest)
  if (standby.database !== database) await requireFreeName(context, manifest)

  const current = standby.point.manifest
  // If the recovery point cannot be read, the promotion reports that, with the command that promotes the standby as it
  // is.
  const rebuildReason =
    opened &&
    (await withRepositoryTimeout(
      findRebuildReason(standby, opened),
      target.repository ?? '',
      REPOSITORY_TIMEOUT_SECONDS,
    ).catch(() => undefined))
  const asItIs = `To promote it at once, with the data of ${formatLocalTime(getPointTime(current), 'seconds')}: holdfast warm-standby promote ${source} ${current.id}`
  const catchUp = rebuildReason
    ? `The standby must be REBUILT first, because ${rebuildReason}. Its last load took ${formatDuration(standby.details.loadSeconds)}. ${asItIs}`
    : `The standby has ${current.id}, so the difference is applied first.`
  const dataTime = getPointTime(manifest)
  const sessions = await describeForeignSessions(context.connection, standby.database)
  const preview: Preview = {
    action: `Promote the warm standby of ${source} to the database ${database} on ${context.settings.server}, with the recovery point ${manifest.id}`,
    loss: [
      `All writes to ${source} since ${formatLocalTime(dataTime, 'seconds')}, which was ${formatTimeSpan(dataTime)} ago.`,
    ],
    notes: [
      ...(manifest.id === current.id ? [] : [catchUp]),
      ...(standby.details.phase === 'standby' ? [] : ['An earlier promotion was interrupted. This one continues it.']),
      ...(sessions ? [`${sessions}. They must be closed, because the database is renamed.`] : []),
      ...dedupeWarnings([...warnings, ...standby.details.warnings, ...(standby.details.differences ?? [])]).map(
        formatWarning,
      ),
    ],
    background: [
      'Afterwards, Holdfast never writes to this database again. Foreign keys of large tables are validated once it is open.',
    ],
    fingerprint: `${source}/${manifest.id}`,
  }
  return { preview, target, warnings }
}

/** Brings the standby to the chosen recovery point, and completes it. Clients still cannot connect. Idempotent. */
export async function preparePromotion(
  services: StandbyServices,
  target: PromotionTarget,
  driver: DriverContext,
): Promise<CompletedStandby> {
  const { source, id, repository = getSourceConfig(services.config, source).repository, isNamed } = target
  return withStandbyLock(await openStandbyContext(services, source, driver), 'promotion', async (locked) => {
    const unfinished = await findResumablePromotion(locked)
    if (unfinished) return unfinished

    const standby = await requireStandby(services, locked)
    const current = standby.point.manifest
    // IDs begin with the time of the backup.
    if (current.id === id || (!isNamed && !target.repository && current.id > id))
      return completeStandby(locked, standby)

    requireUnpromoted(locked, standby)
    const moved = await applyPoint(services, locked, standby, { id, repository, check: 'never' }).catch(
      (error: unknown) => {
        if (!(error instanceof HoldfastError) || locked.signal.aborted) throw error
        const next = `${error.next}; or promote the standby as it is: holdfast warm-standby promote ${source} ${current.id}`
        throw amendError(error, {
          message: `Cannot apply ${id}, so the standby was not promoted: ${error.message}`,
          next,
        })
      },
    )
    return completeStandby(locked, moved.standby)
  })
}

function describeNextBackup({ discovered }: Config, source: string, database: string): string {
  const server = discovered?.get(source)?.server
  const change = server
    ? `exclude it from sources.${server}.allDatabases, add sources.${source} with a connection to it`
    : `point sources.${source}.connection to it, remove sources.${source}.warmStandby`
  return `to back up ${database}: ${change}, apply the configuration, then: holdfast backup ${source} --verify full`
}

/** Opens a completed standby to clients. Idempotent. */
export async function openPromotion(
  services: StandbyServices,
  source: string,
  completed: CompletedStandby,
  driver: DriverContext,
) {
  const context = await openStandbyContext(services, source, driver)
  const warnings = await withStandbyLock(context, 'promotion', async (locked) => [
    ...(await savePromotionRecord(locked, completed)),
    ...(await commitPromotion(locked, completed)),
  ])
  const { database, recoveryPoint, dataTime } = completed
  const notes = [
    ...completed.notes,
    describeNextBackup(services.config, source, database),
    `to go back: rename the old database, which has the lost writes, add its server to servers, and set warmStandby to it. Then stop the applications, take a backup, and promote again`,
  ]
  const address = describeConnection(withDatabase(context.connection, database))
  const { server } = context.settings
  const result = {
    source,
    server,
    database,
    address,
    recoveryPoint,
    dataTime,
    notes,
    warnings: [...completed.warnings, ...warnings],
  }
  return { ...result, isPromoted: true } satisfies WarmStandbyPromotion
}

/**
 * Validates the foreign keys of the promoted database, and removes what the standby has left. Returns the warnings.
 * Idempotent.
 */
export async function cleanUpPromotion(
  services: StandbyServices,
  source: string,
  completed: Pick<CompletedStandby, 'database' | 'pendingKeys'>,
  driver: DriverContext,
): Promise<Warning[]> {
  const context = await openStandbyContext(services, source, driver)
  // The cache may belong to another user, or be on another worker.
  await rm(getCacheDir(context), { recursive: true, force: true }).catch(() => {})
  return finishPromotion(context, completed)
}

/**
 * Notes a promotion in the repositories, so that the status knows of it without Temporal. Returns a warning for each
 * that fails.
 */
export async function recordStandbyPromotion(
  services: StandbyServices,
  { source, server, database, recoveryPoint, dataTime }: WarmStandbyPromotion,
): Promise<Warning[]> {
  const at = new Date().toISOString()
  const note = { reason: 'promotion', at, promotion: { server, database, recoveryPoint, dataTime, at } }
  return (await recordNote(services, source, note, REPOSITORY_TIMEOUT_SECONDS)).map(({ repository, problem }) => ({
    id: 'not-recorded',
    message: `Cannot record the promotion in ${repository}, so the status may still offer this standby: ${problem}`,
  }))
}

/** Ends a promotion whose steps have all run, so that it can no longer be resumed. Idempotent. */
export async function endPromotion(services: StandbyServices, source: string, driver: DriverContext): Promise<void> {
  await removePromotionRecord(await openStandbyContext(services, source, driver))
}

/**
 * Promotes a copy of the standby, and runs the source's SQL checks on it.
 *
 * @throws NOT_FOUND if the standby does not exist.
 * @throws PREEMPTED if a real promotion begins.
 */
export async function drillPromotion(services: StandbyServices, source: string, driver: DriverContext) {
  return withStandbyLock(await openStandbyContext(services, source, driver), 'drill', async (locked) => {
    const standby = await findStandby(locked)
    if (!standby)
      throw errors.notFound(`${source} has no warm standby yet`, {
        object: source,
        next: `holdfast warm-standby update ${source}`,
      })
    requireUnpromoted(locked, standby)
    await requireFreeName(locked, standby.point.manifest)
    await dropLeftovers(locked)

    const promoted = await promoteCopy(locked, standby, (copy) => runSourceChecks(locked.config, copy, locked.signal))
    const { pendingKeys: _, missingDefinitions = [], ...result } = promoted
    if (missingDefinitions.length > 0 && !locked.settings.skipUnrestorable) {
      const found = `missing: ${formatShortList(missingDefinitions)}`
      result.checked.push({
        name: 'constraints, indexes, triggers and policies',
        ok: false,
        expected: 'all of the backup',
        found,
      })
    }
    return result
  })
}
