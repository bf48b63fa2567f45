/** The activities that find a mistake in the WAL, and restore the state before it. The work is in src/restore/undo. */
import { hash, randomBytes } from 'node:crypto'
import { basename, join } from 'node:path'
import { getSourceConfig, selectRepositories } from '../../src/config/lookup.ts'
import type { RestoreInput } from '../../src/contract/restore-request.ts'
import type { RestoreReport } from '../../src/contract/results.ts'
import {
  describeCandidate,
  formatCommitTime,
  formatUndoCommand,
  nameTransactions,
  type UndoCandidate,
} from '../../src/contract/undo.ts'
import { listTablesToCopyBack } from '../../src/contract/table-preview.ts'
import { TEMPORARY_REPOSITORY } from '../../src/contract/wal-recovery.ts'
import { errors, HoldfastError, hasErrorCode } from '../../src/core/errors.ts'
import { formatShortList } from '../../src/core/format.ts'
import { matchTables } from '../../src/core/points/table-history.ts'
import { toWarnings, type Warning } from '../../src/core/warnings.ts'
import { createMarkedDir, removeMarkedDir } from '../../src/driver-kit/scratch-dir.ts'
import { readHistory } from '../../src/history/read-history.ts'
import { findUnknownTable, listStoredPoints, unknownTableError } from '../../src/repository/catalog/unknown-tables.ts'
import { chooseDefaultRoute, warnIfOtherCluster } from '../../src/history/choose-route.ts'
import type { CapturedChanges } from '../../src/restore/changes/captured-changes.ts'
import { isRemainder } from '../../src/restore/changes/prepare-changes.ts'
import { captureChanges } from '../../src/restore/undo/capture-changes.ts'
import { type CandidateTrial, chooseCandidate } from '../../src/restore/undo/choose-candidate.ts'
import {
  describeChoice,
  explainNoChoice,
  formatDumpCommand,
  requireNamed,
  warnOfCandidate,
} from '../../src/restore/undo/describe-choice.ts'
import { estimateLostRows } from '../../src/restore/undo/propose-candidates.ts'
import { type MistakeSearch, SEARCH_BYTES, searchWal } from '../../src/restore/undo/search-wal.ts'
import type { ReplayJob } from '../../src/restore/wal/dump-from-wal.ts'
import { probeDatabase } from '../../src/restore/wal/plan-replay.ts'
import { createTemporaryRepository } from '../../src/restore/wal/temporary-repository.ts'
import { readJson, writeDurably } from '../../src/util/filesystem/durable-files.ts'
import { type AttemptContext, withContext } from '../runtime/heartbeat-context.ts'
import { openRecoveryPoint, type Services, toCollectorOptions } from '../runtime/services.ts'
import { readCurrentHistory } from './dump-from-wal.ts'
import { instanceDir, withAttemptInstance } from './instance-dirs.ts'
import { listInstanceRecords, recordUnfinishedInstance } from './instance-records.ts'
import { restoreToNewInstance } from './new-instance.ts'
import { replaceEarlierPreviews } from './replace-previews.ts'
import type { CapturedMistake } from './table-rows.ts'

/** A table restore without a recovery point. Its temporary directories are named `instance` and one more letter. */
interface UndoRequest
  extends Pick<
    RestoreInput,
    'source' | 'undo' | 'where' | 'revert' | 'allRows' | 'relatedTables' | 'repository' | 'jobs'
  > {
  tables: string[]
  instance: string
  owner?: string
}

/** Without `report`, the restore falls back to the dumps. `host` is the worker that has the instance. */
interface UndoOutcome {
  report?: RestoreReport
  notes: string[]
  warnings?: Warning[]
  host?: string
}

/** Creates the activities. They must run on the host of the physical source, if it has one. */
export function createUndoActivities(services: Services) {
  const options = toCollectorOptions(services)
  return {
    /**
     * Searches the WAL, and restores the state before the named transactions, or the only candidate that fits.
     *
     * @throws INPUT_INVALID if several candidates fit, or if none does and the WAL contradicts the dumps.
     * @throws NOT_FOUND if the named transaction is not in the searched WAL, or the tables did not exist before it.
     *   Also if neither the WAL, a dump nor the live database has a table.
     */
    undoTransaction: withContext(async (request: UndoRequest, context): Promise<UndoOutcome> => {
      const { source, repository, undo } = request
      const live = await probeDatabase(options, source)
      if (undo === undefined && (live.state === 'missing' || live.state === 'unreachable')) return { notes: [] }
      const moment = { source, repository, host: context.host, time: new Date().toISOString() }
      const { history } = await readCurrentHistory(services, { ...moment, switchWal: live.state !== 'unreachable' })
      if (undo === undefined && chooseDefaultRoute(history, live).kind !== 'dump') return { notes: [] }
      if (undo === undefined && history.mismatch) {
        const warning = `The WAL of ${history.walSource} was not searched, because ${source} is on another cluster`
        return { notes: [], warnings: toWarnings('wal-missing', warning) }
      }

      return withScratchJob(services, context, request, 'f', async (job) => {
        const found = await searchWal(job, history, request)
        const { completeAt } = found.window
        const isBehind = !services.config.asOf && Date.parse(completeAt) < Date.parse(moment.time)
        const warning = `The commits after ${completeAt} were not searched, because their WAL is not stored yet`
        const warnings = toWarnings('wal-missing', isBehind && undo === undefined ? warning : undefined)
        const outcome = await tryCandidates(services, context, request, found).catch((error: unknown) => {
          if (error instanceof HoldfastError && found.proposed.length > 0)
            error.details['dumpCommand'] = formatDumpCommand(request, found)
          throw error
        })
        warnings.push(...(outcome.warnings ?? []))
        if (outcome.report) outcome.report = await replaceEarlierPreviews(services, outcome.report)
        return { ...outcome, warnings: [...warnIfOtherCluster(history, found.window, moment.time), ...warnings] }
      })
    }),

    /** Returns a warning if the likely mistake precedes `time`, and is much larger than the `rows` that come back. */
    findEarlierMistake: withContext(
      async (request: UndoRequest & { time: string; rows: number }, context): Promise<Warning[]> => {
        const { source, repository, tables, revert, time, rows } = request
        const history = await readHistory(options, source, { repository, host: context.host })
        const { proposed } = await withScratchJob(services, context, request, 'f', (job) =>
          searchWal(job, history, { ...request, maxBytes: SEARCH_BYTES.min }),
        )
        const count = (candidate: UndoCandidate) => (revert ? candidate.updated : estimateLostRows(candidate))
        const last = proposed.filter(count).sort((a, b) => b.time.localeCompare(a.time))[0]
        if (!last || Date.parse(last.time) > Date.parse(time) || count(last) <= 2 * rows) return []
        const command = formatUndoCommand({ source, tables, revert }, last)
        return toWarnings(
          'point-choice',
          `The requested time is after a loss. ${describeCandidate(last)}. To undo that: ${command}`,
        )
      },
    ),
  }
}

async function tryCandidates(
  services: Services,
  context: AttemptContext,
  request: UndoRequest,
  found: MistakeSearch,
): Promise<UndoOutcome> {
  // All previews of a run have the same instance, so only the latest exists.
  let latest: { lsn: string; report?: RestoreReport } | undefined
  const discard = async () => {
    const driver = await services.repositoryDriver(request.source, context.host)
    if (latest?.report) await driver.destroy({ dir: instanceDir(services, request.source, latest.report.instance) })
    latest = undefined
  }
  const preview = async (candidate: UndoCandidate) => {
    if (latest?.lsn === candidate.lsn) return latest.report
    await discard()
    const mistake = { ...(await provideChanges(services, context, request, found, candidate)), candidate }
    latest = { lsn: candidate.lsn, report: await restoreStateBefore(services, context, request, mistake) }
    return latest.report
  }

  const tried = request.undo
    ? { fitting: [requireNamed(request, found)], skipped: [] }
    : await chooseCandidate(found.proposed, request, async (candidate) =>
        toTrial(await preview(candidate), request.tables),
      )
  const [chosen, rival] = tried.fitting
  if (chosen && !rival) {
    const notes = describeChoice(request, found, { chosen, skipped: tried.skipped })
    return { report: await preview(chosen), notes, warnings: warnOfCandidate(chosen) }
  }

  await discard()
  if (!chosen) await requireKnownTables(services, context, request, found)
  return { notes: explainNoChoice(request, found, tried) }
}

/** Only the requested tables decide whether a candidate fits. */
function toTrial(report: RestoreReport | undefined, typedNames: readonly string[]): CandidateTrial {
  const { undo } = report ?? {}
  const names = report?.tables?.map(({ name }) => name) ?? []
  const requested = typedNames.flatMap((typed) => matchTables(typed, names))
  const tables = report?.tables?.filter(({ name }) => requested.length === 0 || requested.includes(name)) ?? []
  return {
    isFitting: listTablesToCopyBack(tables).length > 0,
    returningRows: tables.reduce(
      (sum, { counts, rowChanges }) => sum + (rowChanges?.returned ?? counts?.restored ?? 0),
      0,
    ),
    changed: undo?.changed,
  }
}

/** Refuses a misspelled table before a dump is restored in vain. */
async function requireKnownTables(
  services: Services,
  { signal }: AttemptContext,
  { source, repository, tables }: UndoRequest,
  { liveTables, search }: MistakeSearch,
): Promise<void> {
  const live = Object.keys(liveTables)
  const missing = tables.filter((table) => matchTables(table, live).length === 0)
  if (missing.length === 0) return

  const repositories = selectRepositories(getSourceConfig(services.config, source), source, repository)
  const points = await listStoredPoints(services, repositories, source)
  const unknown = points?.length ? await findUnknownTable(points, missing, signal) : undefined
  if (unknown)
    throw unknownTableError(
      unknown,
      `Neither a dump of ${source} nor its WAL since ${formatCommitTime(search.from)} has a`,
      'correct the name, or add --time with a moment at which the table existed',
    )
}

/** Runs `use` with a directory of this attempt, and removes it. */
async function withScratchJob<T>(
  services: Services,
  context: AttemptContext,
  { source, instance }: UndoRequest,
  letter: string,
  use: (job: ReplayJob) => Promise<T>,
): Promise<T> {
  const driver = await services.repositoryDriver(source, context.host)
  const location = { instance, dir: instanceDir(services, source, instance + letter) }
  return withAttemptInstance(context, driver, location, async ({ dir }) => {
    const onCreated = () => recordUnfinishedInstance(services, context, { source, recoveryPoint: instance, dir })
    await createMarkedDir(dir).then(onCreated)
    const result = await use({ ...toCollectorOptions(services), ...context, dir, onCreated })
    await removeMarkedDir(dir)
    return result
  })
}

const CHANGES_FILE = 'changes.json'
/** The time after its last use for which a worker keeps the result of a replay. */
const CHANGES_EXPIRY = '1h'

/** Returns the changes from an earlier preview of the same transactions, or captures them. */
async function provideChanges(
  services: Services,
  context: AttemptContext,
  request: UndoRequest,
  found: MistakeSearch,
  candidate: UndoCandidate,
): Promise<CapturedChanges & { dir: string }> {
  const { source, tables, allRows } = request
  const { lsn, time, isPartial, undo } = candidate
  const wholeTables = allRows ? (tables.length > 0 ? tables : candidate.tables.map(({ table }) => table)) : []
  // The changed tables have their current names.
  const names = Object.keys(found.liveTables).sort()
  const key = hash(
    'sha256',
    JSON.stringify([source, found.window.systemId, lsn, time, isPartial, undo, wholeTables, names]),
  )
  const keep = (dir: string) =>
    recordUnfinishedInstance(services, context, { source, recoveryPoint: key, dir }, CHANGES_EXPIRY)

  for (const { dir, recoveryPoint, expiresAt = '' } of await listInstanceRecords(services, [context.host])) {
    const isUsable = recoveryPoint === key && Date.parse(expiresAt) > Date.now()
    const changes = isUsable && (await readJson<CapturedChanges>(join(dir, CHANGES_FILE)))
    if (!changes) continue
    await keep(dir)
    return { ...changes, dir }
  }

  // The name lacks the ID of the run, whose leftovers are removed when it ends.
  const dir = instanceDir(services, source, `pitr-undo${randomBytes(6).toString('hex')}`)
  try {
    await createTemporaryRepository(dir)
    await keep(dir)
    const capture = { found, transactions: await found.listTransactions(candidate), wholeTables, into: dir }
    const changes = await withScratchJob(services, context, request, 'w', (job) => captureChanges(job, capture))
    await writeDurably(join(dir, CHANGES_FILE), JSON.stringify(changes))
    await keep(dir)
    return { ...changes, dir }
  } catch (error) {
    await removeMarkedDir(dir)
    throw error
  }
}

/**
 * Restores the definitions from before a mistake, and previews its repair. Returns undefined for a proposed candidate
 * that has changed no rows, or precedes a requested table.
 */
async function restoreStateBefore(
  services: Services,
  context: AttemptContext,
  { undo: named, jobs, ...request }: UndoRequest,
  mistake: CapturedMistake,
): Promise<RestoreReport | undefined> {
  const { source, tables, instance } = request
  const { candidate, definitions } = mistake
  if (mistake.tables.length === 0 && named === undefined) return undefined
  if (mistake.tables.length === 0)
    throw errors.notFound(`No row of a table that ${source} had before was changed by ${nameTransactions(candidate)}`, {
      object: named?.join(', '),
      next:
        definitions.length > 0
          ? `undo these changes by hand: ${formatShortList(definitions)}`
          : `choose another from holdfast point history ${source}`,
    })

  const point = { source, id: mistake.before, repository: TEMPORARY_REPOSITORY + basename(mistake.dir) }
  const restored = restoreToNewInstance(
    services,
    { ...request, ...point, mistake },
    {
      ...(await openRecoveryPoint(services, point, context.signal)),
      context,
      options: { tables, jobs },
      dir: instanceDir(services, source, instance),
    },
  )
  const report = await restored.catch((error: unknown) => {
    if (named !== undefined || !hasErrorCode(error, 'NOT_FOUND')) throw error
  })
  return report
    ? {
        ...report,
        warnings: [...mistake.warnings.filter((warning) => !isRemainder(warning)), ...(report.warnings ?? [])],
      }
    : undefined
}
