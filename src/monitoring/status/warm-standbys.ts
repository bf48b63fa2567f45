/** Reads the state of warm standbys from their last runs, and derives their health problems. */
import { digestWarmStandby } from '../../config/digests.ts'
import type { Config } from '../../config/schema.ts'
import { findWarmStandby } from '../../config/lookup.ts'
import type { SourceConfig } from '../../config/sections/sources.ts'
import { type WarmStandbyStatus, formatDifferences, type WarmStandbyState } from '../../contract/warm-standby.ts'
import { formatDuration, formatTimeSpan, plural } from '../../core/format.ts'
import { type PointSummary, getDataTime } from '../../core/records/schemas.ts'
import { quoteShellArg } from '../../core/shell.ts'
import { listApplicablePoints } from '../../core/warm-standby.ts'
import type { RunListing } from '../../temporal/runs/describe.ts'
import type { SourceFacts } from './overview.ts'

/**
 * Returns the facts about the warm standby of a source. Empty if it has none.
 *
 * @param runs - The last runs on the standby. Undefined if Temporal was not read.
 * @param copies - The recovery points of the source in each of its repositories.
 */
export async function describeWarmStandby(
  config: Config,
  source: SourceConfig,
  runs: readonly RunListing[] | undefined,
  points: readonly PointSummary[],
  now: number,
  copies = points,
): Promise<Pick<SourceFacts, 'warmStandby' | 'promotionSeconds'>> {
  const settings = findWarmStandby(source)
  if (!settings || !runs) return {}
  const { server } = settings

  // A promotion may have waited for its confirmation while later updates ran.
  const getEnd = ({ endedAt }: RunListing) => Date.parse(endedAt ?? '') || now
  const newestEndedFirst = runs.toSorted((a, b) => getEnd(b) - getEnd(a))
  const lastRun = newestEndedFirst.find(({ warmStandby }) => warmStandby)

  // Only the repositories know of an offline promotion. A run that has started since then has built a new standby.
  const promotions = copies.flatMap(({ promotion }) => promotion ?? [])
  const promotion = promotions.findLast(({ at }) => !lastRun || Date.parse(at) > Date.parse(lastRun.startedAt))
  const last: WarmStandbyState | undefined = promotion ? { ...promotion, isPromoted: true } : lastRun?.warmStandby

  // The name of the server may stand for another address than in that run.
  const configured = await digestWarmStandby(config, settings)
  const hasMoved = configured !== undefined && (last?.locationDigest ?? configured) !== configured
  const state = last?.server === server && !hasMoved ? last : undefined
  const updates = newestEndedFirst.filter(({ type }) => type === 'updateWarmStandby')
  const ended = updates.find(({ endedAt, outcome }) => endedAt !== undefined && outcome !== 'cancelled')

  const isUnapplied = (point: PointSummary) => !state || Date.parse(getDataTime(point)) > Date.parse(state.dataTime)
  const warmStandby: WarmStandbyStatus = {
    server,
    state,
    failedRun: ended?.outcome === 'failed' ? ended.workflowId : undefined,
    isUpdating: updates.some(({ endedAt }) => endedAt === undefined) || undefined,
    behindSince: listApplicablePoints(points, now).points.findLast(isUnapplied)?.completedAt,
  }
  return { warmStandby, promotionSeconds: warmStandby.failedRun ? undefined : state?.promotionSeconds }
}

/** A backup may wait this long for the standby, unless the source has an RPO. */
const DEFAULT_MAX_WAIT_SECONDS = 1800

/** Yields the problems of a source's warm standby, if any. */
export function* warmStandbyReasons(
  { source, warmStandby, rpoSeconds = DEFAULT_MAX_WAIT_SECONDS }: SourceFacts,
  now: number,
) {
  if (!warmStandby) return
  const { server, state, failedRun: run, isUpdating, behindSince } = warmStandby
  const command = `holdfast warm-standby update ${source}`
  const isLate = behindSince !== undefined && now - Date.parse(behindSince) > rpoSeconds * 1000

  if (state?.isPromoted) {
    const detail = `point the connection of ${source} to ${state.database} on ${server}, and remove or change its warmStandby. If the promotion was interrupted, first repeat it: holdfast warm-standby promote ${source}`
    yield {
      code: 'warmStandbyPromoted',
      text: 'The warm standby was promoted',
      detail,
      command: 'holdfast apply',
    } as const
  } else if (run)
    yield {
      code: 'warmStandbyFailed',
      text: 'The warm standby cannot be updated',
      run,
      command: `holdfast run show ${quoteShellArg(run)}`,
    } as const
  else if (isLate && state)
    yield { code: 'warmStandbyBehind', text: 'The warm standby has not applied the newest backups', command } as const
  else if (isLate && !isUpdating)
    yield { code: 'warmStandbyBehind', text: `The warm standby on ${server} has not been built`, command } as const

  if (state?.differences?.some(({ isAccepted }) => !isAccepted)) {
    const detail = formatDifferences(state).join('; ')
    yield {
      code: 'warmStandbyDiffers',
      text: 'After a promotion, the warm standby would differ from the backup',
      detail,
      command,
    } as const
  }
}

/** Describes a standby in a few words, like `4 min old, about 3 s to promote`. */
export function formatStandbyStatus({ state, isUpdating }: WarmStandbyStatus, now: number): string {
  if (!state) return isUpdating ? 'being built' : 'not built'
  if (state.isPromoted) return `promoted to ${state.database}`
  const differences = state.differenceCount ? `, ${plural(state.differenceCount, 'difference')} from the backup` : ''
  return `${formatTimeSpan(state.dataTime, now)} old, about ${formatDuration(state.promotionSeconds ?? 0)} to promote${differences}`
}
