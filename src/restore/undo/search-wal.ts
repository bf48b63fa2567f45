/** Searches the WAL of a source for the mistake in some tables. Restores, `point history` and the page all use it. */
import { tmpdir } from 'node:os'
import { getSourceConfig, listSourceRepositories } from '../../config/lookup.ts'
import type { TableTransactions, UndoCandidate, WalSearch } from '../../contract/undo.ts'
import { errors, ignoreErrorCodes, messageOf } from '../../core/errors.ts'
import { listRepairs } from '../../core/points/repairs.ts'
import { newestFirst } from '../../core/points/selection-rules.ts'
import { findLikelyMistake, type TableDrop } from '../../core/points/table-history.ts'
import type { DriverContext } from '../../core/progress.ts'
import type { Manifest, PointSummary } from '../../core/records/schemas.ts'
import type { TableFiles } from '../../core/records/table-activity.ts'
import type { WalRecordReader } from '../../driver-kit/capabilities.ts'
import { removeMarkedDir } from '../../driver-kit/scratch-dir.ts'
import { getTraits } from '../../drivers/registry.ts'
import { readHistory } from '../../history/read-history.ts'
import { withLiveSession } from '../../postgres/restore/restore-sessions.ts'
import { isProposable, readTableHistories } from '../../repository/catalog/table-history.ts'
import { pathExists } from '../../util/filesystem/missing-files.ts'
import { describeWindowEnd } from '../../history/choose-route.ts'
import {
  findLastWindow,
  type HistoryWindow,
  isOfCluster,
  type RecoveryHistory,
} from '../../history/recovery-history.ts'
import { openPoint, type ReplayJob, withBaseBackup } from '../wal/dump-from-wal.ts'
import { probeDatabase, type WalRecoveryContext } from '../wal/plan-replay.ts'
import { type FoundCandidates, findCandidates } from './find-candidates.ts'
import { isLossBeyondSearch, markRepairs, proposeCandidates } from './propose-candidates.ts'
import { readLiveCatalog, SearchedTables } from './searched-tables.ts'
import { nameProcessTempDir } from '../../util/filesystem/process-temp-dir.ts'
import { removeOrphanedDirs } from '../../driver-kit/orphaned-dirs.ts'

/** A search reads at least `min` bytes. It continues up to `max` while it has nothing to propose. */
export const SEARCH_BYTES = { min: 1024 ** 3, max: 8 * 1024 ** 3 }
const LIVE_TIMEOUT_MS = 6_000

/** A request for the mistake in some tables, whose names are as the user typed them. Without any, all are searched. */
export interface MistakeQuery {
  source: string
  tables: readonly string[]
  where?: string
  revert?: readonly string[]
  /** The values of `--undo`, if the user has named the transactions. */
  undo?: readonly string[]
  repository?: string
  maxBytes?: number
}

/** The result of a search, and what a replay of its candidates needs. */
export interface MistakeSearch extends FoundCandidates {
  /** The transactions to try, the most likely first. */
  proposed: UndoCandidate[]
  /** The loss that the dumps show, if the search has not reached it. Nothing is proposed then. */
  earlierLoss?: TableDrop
  /** The ID of the dump that a repair without the WAL would use. */
  dumpId?: string
  history: RecoveryHistory
  window: HistoryWindow
  database: number
  /** The tables of the live database. Empty if it did not answer. */
  liveTables: TableFiles
  /** The repository of the base backups and the WAL, if the user has named a repository that has them. */
  repository?: string
  /** Valid until the directory of the search is removed. */
  reader: WalRecordReader
}

/**
 * Searches the last recovery window of a database, with its downloads in `job.dir`. Reads only the catalog of the live
 * database, and also works without that database.
 *
 * @throws TARGET_OUT_OF_RANGE if the database has no recovery window.
 */
export async function searchWal(job: ReplayJob, history: RecoveryHistory, query: MistakeQuery): Promise<MistakeSearch> {
  const { source, walSource = '', points } = history
  const window = findLastWindow(history.windows)
  const base = history.bases.filter((point) => isOfCluster(point, window?.systemId) && !point.fork).sort(newestFirst)[0]
  const live = window && (await probeCatalog(job, source, window))
  const database = live?.oid ?? window?.oid
  if (!window || !base || database === undefined)
    throw errors.targetOutOfRange(history.problem ?? `No base backup of ${walSource} has the WAL of ${source}`, {
      object: source,
      next: `holdfast status`,
    })

  // The dumps know the earlier files of the tables, and the losses that precede the WAL.
  const tables = new SearchedTables(query.tables, live)
  const readManifest = async (point: PointSummary) => {
    const { id, databases } = point
    const { manifest } =
      (await openPoint(job, { source, id, repository: query.repository }).catch(ignoreErrorCodes('NOT_FOUND'))) ?? {}
    if (manifest && isOfCluster(point, window.systemId) && databases?.[0]?.oid === database)
      tables.addCatalog(getTableFiles(manifest), manifest.content?.tables)
    return manifest
  }
  const dumps = points.filter((point) => isProposable(point, points))
  const [dumped] = await readTableHistories(dumps, query.tables, readManifest)
  const isUnlogged = !tables.isKnown && dumped !== undefined
  const isNarrowed = query.where !== undefined || query.revert !== undefined
  const likelyDrop = dumped && findLikelyMistake(dumped, undefined, Date.now())?.drop
  const drop = isNarrowed ? undefined : likelyDrop

  const { undo } = query
  const repairs = listRepairs(points)
  const decide = (found: WalSearch) => {
    const search = markRepairs(found, repairs, tables.families)
    const proposed = !undo && !isUnlogged ? proposeCandidates(search, query) : []
    const isBeyond = !undo && isLossBeyondSearch(search, proposed, drop)
    return { search, proposed: isBeyond ? [] : proposed, earlierLoss: isBeyond ? drop : undefined }
  }
  const isEnough = (search: WalSearch) => {
    if (search.bytes < SEARCH_BYTES.min) return false
    const [likeliest] = decide(search).proposed
    return !tables.isKnown || (likeliest !== undefined && !likeliest.isPartial)
  }

  const repository = listSourceRepositories(getSourceConfig(job.config, walSource)).find(
    (name) => name === query.repository,
  )
  return withBaseBackup(job, { source: walSource, id: base.id, repository }, async ({ manifest }, { pointInTime }) => {
    const { signal, onProgress, dir } = job
    const reader = await pointInTime?.openRecords?.({ signal, onProgress, dir, manifest, timeline: window.timeline })
    if (!reader) throw errors.unexpected(`${walSource} cannot read its WAL`, { object: walSource })
    const found = await findCandidates({
      ...{ signal, onProgress, reader, database, tables, undo, repairs },
      start: window.from,
      end: window.completeAt,
      maxBytes: query.maxBytes ?? SEARCH_BYTES.max,
      isEnough: undo ? undefined : isEnough,
    })
    const { limits } = found.search
    if (window.endReason !== 'last-commit') limits.push(`Later WAL cannot be used: ${describeWindowEnd(window)}`)
    if (!live)
      limits.push('The live database did not answer, so new partitions and dropped columns were not recognized')
    else if (isUnlogged) limits.push('The WAL has no rows of unlogged tables')
    const liveTables = live?.tables ?? {}
    const dumpId = likelyDrop?.from.id ?? dumped?.states.findLast(({ rows }) => rows !== undefined)?.id
    return { ...found, ...decide(found.search), dumpId, history, window, database, liveTables, repository, reader }
  })
}

/** Returns the live catalog, unless the server is down or has another cluster. */
async function probeCatalog(job: ReplayJob, source: string, window: HistoryWindow) {
  const { state, systemId = window.systemId } = await probeDatabase(job, source)
  if (state !== 'exists' || systemId !== window.systemId) return undefined
  const signal = AbortSignal.any([job.signal, AbortSignal.timeout(LIVE_TIMEOUT_MS)])
  const read = async () => withLiveSession(await job.services.liveConnection(source), signal, readLiveCatalog)
  return read().catch(() => undefined)
}

/** A dump from before `walSource` was set has only the OIDs of its tables. */
const getTableFiles = ({ consistency: { tableFiles, counters } }: Manifest): TableFiles =>
  tableFiles ?? Object.fromEntries(Object.entries(counters?.tables ?? {}).map(([name, [oid]]) => [name, [oid, oid, 0]]))

/** Searches the stored WAL for one table or for all, outside a workflow. Returns undefined if the source has no WAL. */
export async function listTableTransactions(
  context: WalRecoveryContext & DriverContext,
  query: MistakeQuery,
): Promise<TableTransactions | undefined> {
  const settings = context.config.sources[query.source]
  const walSource = settings && getTraits(settings).walSource
  if (!settings || walSource === undefined) return undefined

  // The scratch directory of the physical source may exist only on its host.
  const { host, scratchDir } = context.config.sources[walSource] ?? {}
  const isLocal = scratchDir !== undefined && (host === undefined || (await pathExists(scratchDir)))
  const root = settings.scratchDir ?? (isLocal ? scratchDir : tmpdir())
  const dir = nameProcessTempDir('search', root)
  try {
    await removeOrphanedDirs([{ scratchDir: root }])
    const { search, proposed } = await searchWal({ ...context, dir }, await readHistory(context, query.source), query)
    return { ...search, proposed: proposed.find(({ table }) => table)?.xid }
  } catch (error) {
    if (context.signal.aborted) throw error
    return {
      problem: `The WAL cannot be searched from here: ${messageOf(error)}. A restore of the table searches it on a worker`,
    }
  } finally {
    await removeMarkedDir(dir)
  }
}
