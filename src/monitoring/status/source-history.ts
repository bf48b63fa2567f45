/** Adds the history of each source to its status, and describes it in one line. */
import { getSourceConfig } from '../../config/lookup.ts'
import type { Config } from '../../config/schema.ts'
import { formatWalSourceAdvice, proposeWalSource } from '../../config/wal-source.ts'
import { formatShortList } from '../../core/format.ts'
import { getWindowEnd, getWindowStart } from '../../core/wal/pitr-plan.ts'
import { getTraits } from '../../drivers/registry.ts'
import { findClusterChange } from '../../history/choose-route.ts'
import { estimateWalLoss } from '../../history/data-loss.ts'
import type { LostInterval } from '../../history/lost-writes.ts'
import {
  buildHistory,
  type ClusterMismatch,
  findLastWindow,
  type HistoryInput,
  type HistoryWindow,
  listCurrentLostWrites,
  type RecoveryHistory,
} from '../../history/recovery-history.ts'
import type { SourceStatus } from './recovery-objectives.ts'
import { findDrop } from '../../history/read-history.ts'

interface HistoryObservations {
  /** The recovery points and the WAL of every source, by name. */
  inputs: ReadonlyMap<string, HistoryInput>
  /** The current time in epoch milliseconds. */
  now: number
  /** The result of `findLiveMismatches`, if the servers were asked. */
  mismatches?: ReadonlyMap<string, ClusterMismatch>
}

/**
 * Returns the status of each source with its history. A database gets the loss and the restore time of its server's
 * WAL, if that would lose less than its dumps.
 */
export const addHistories = <Facts extends SourceStatus>(
  config: Config,
  all: readonly Facts[],
  observed: HistoryObservations,
) => Promise.all(all.map((facts) => addHistory(config, facts, observed)))

async function addHistory<Facts extends SourceStatus>(
  config: Config,
  facts: Facts,
  { inputs, now, mismatches }: HistoryObservations,
): Promise<Facts & { history?: HistorySummary; walSourceAdvice?: string }> {
  const { source, lossSeconds, defaultLossSeconds } = facts
  const own = inputs.get(source) as HistoryInput
  const server = inputs.get(getTraits(getSourceConfig(config, source)).walSource ?? '')
  const linked = server && { server, wal: server.wal, problem: server.problem, dropped: findDrop(config, source) }
  const history = buildHistory({ ...own, ...linked, mismatch: mismatches?.get(source) })
  const proposed = await proposeWalSource(config, source)
  const described = {
    ...facts,
    history: summarizeHistory(history),
    walSourceAdvice: proposed && formatWalSourceAdvice(config, source, proposed),
  }

  // The figures of a physical source include its WAL already.
  const loss = server && estimateWalLoss(history, now)
  if (loss === undefined || loss >= (lossSeconds ?? Number.POSITIVE_INFINITY)) return described
  return {
    ...described,
    lossSeconds: loss,
    defaultLossSeconds: Math.min(loss, defaultLossSeconds ?? loss),
    restoreSeconds: history.walSeconds,
  }
}

/** The history of a source, as the status shows it. */
export interface HistorySummary
  extends Pick<RecoveryHistory, 'walSource' | 'replayed' | 'problem' | 'mismatch' | 'discardedTimeline'> {
  windows: (Pick<HistoryWindow, 'systemId' | 'timeline' | 'endReason'> & { from: string; to: string })[]
  /** Set if the database exists in a new cluster. `earlierEnd` is the last moment of the earlier one. */
  newCluster?: { systemId: string; earlierEnd: string }
  /** The discarded writes since the start of the windows. Absent if there are none. */
  lostWrites?: LostInterval[]
}

/** Returns the summary of a history, or undefined for a source that has no WAL. */
function summarizeHistory(history: RecoveryHistory): HistorySummary | undefined {
  const { walSource, replayed, problem, mismatch, discardedTimeline, windows } = history
  if (walSource === undefined && windows.length === 0) return undefined
  const change = findClusterChange(history)
  const lostWrites = listCurrentLostWrites(history)
  return {
    lostWrites: lostWrites.length > 0 ? lostWrites : undefined,
    ...{ walSource, replayed, problem, mismatch, discardedTimeline },
    windows: listCurrentWindows(windows).map((window) => {
      const { systemId, timeline, endReason, to } = window
      return { systemId, timeline, from: getWindowStart(window), to: to.time, endReason }
    }),
    newCluster: change && { systemId: change.current.systemId, earlierEnd: change.earlier.time },
  }
}

/** Omits a window that a later timeline covers, and puts the last one at the end. */
function listCurrentWindows(windows: readonly HistoryWindow[]): HistoryWindow[] {
  const last = findLastWindow(windows)
  const isCovered = (window: HistoryWindow) =>
    windows.some(
      (other) =>
        other.systemId === window.systemId &&
        other.timeline > window.timeline &&
        Date.parse(other.from.time) <= Date.parse(window.from.time) &&
        Date.parse(window.from.time) <= getWindowEnd(other),
    )
  return [...windows.filter((window) => window !== last && !isCovered(window)), ...(last ? [last] : [])]
}

const END_LABELS: Record<HistoryWindow['endReason'], string> = {
  'last-commit': '',
  gap: ' (then a gap)',
  damage: ' (then damaged WAL)',
  replaced: ' (then another timeline)',
  drop: ' (when it was last seen, before it was dropped or replaced)',
  moved: ' (then the database is on another cluster)',
}
const MAX_WINDOWS_SHOWN = 3

/** Formats the ends of a window (ISO 8601). A window without a whole second is not rounded, which would miss it. */
export const formatWindow = (from: string, to: string, formatTime: (time: string) => string): string =>
  Date.parse(from) % 1000 === 0 ? `${formatTime(from)} to ${formatTime(to)}` : `${from} to ${to}`

/**
 * Describes the windows of a source in one phrase, like `any second from … to …; WAL replayed up to …`.
 *
 * @param formatTime - Formats a time in ISO 8601.
 */
export function formatHistory(summary: HistorySummary, formatTime: (time: string) => string): string {
  const { windows, replayed, problem } = summary
  const last = windows.at(-1)
  if (!last)
    return `its backups only, because ${problem ? 'its WAL cannot be read' : 'no base backup leads to its WAL'}`

  const ranges = windows.map(({ from, to, endReason, systemId }, index) => {
    const label = (windows[index + 1] ?? last).systemId === systemId ? END_LABELS[endReason] : ' (then a new cluster)'
    return `from ${formatWindow(from, to, formatTime)}${label}`
  })
  const hidden = ranges.length > MAX_WINDOWS_SHOWN ? [`${ranges.length - MAX_WINDOWS_SHOWN} earlier windows`] : []
  const tested = replayed.findLast(({ to }) => Date.parse(to) > Date.parse(windows[0]?.from ?? ''))
  const verification = tested
    ? `WAL replayed from ${formatTime(tested.from)} to ${formatTime(tested.to)}, the rest only stored`
    : 'WAL stored, but not verified by a replay yet'
  return `any second ${[...ranges.slice(-MAX_WINDOWS_SHOWN), ...hidden].join(', and ')}; ${verification}`
}

/** Says that sources lack the setting `walSource`, as a sentence without a final period. */
export const describeUnlinked = (sources: readonly string[]): string =>
  `Restores of ${formatShortList(sources)} use only dumps, although the WAL of a server at that address is stored`
