/** Decides from a series of probes whether a standby's lag has stayed above the limit of its group. Performs no I/O. */
import type { GroupAlarm, GroupObservation, SiteProbe } from '../../contract/group-watch.ts'
import { checkLagLimit, parseLagLimit } from '../../core/failover-lag-limit.ts'
import { formatBytes, formatDuration } from '../../core/format.ts'
import { parseLsn } from '../../core/wal/lsns.ts'

/** How long the lag may exceed the limit before an alarm. A burst of writes usually takes less. */
const MAX_LAGGING_MS = 60_000

type Probes = Record<string, SiteProbe>

const findProbe = (sites: Probes, wanted: SiteProbe['state']) =>
  Object.values(sites).find(({ state }) => state === wanted)

/**
 * Returns the bytes of WAL by which the standby in `sites` is behind the primary in `reference`, or undefined if either
 * is missing.
 */
export function measureProbedLag(sites: Probes, reference = sites): number | undefined {
  const [written, replayed] = [findProbe(reference, 'primary')?.walLsn, findProbe(sites, 'standby')?.walLsn]
  return written && replayed ? Math.max(0, Number(parseLsn(written) - parseLsn(replayed))) : undefined
}

/**
 * Returns since when the lag has exceeded `maxLag`, and an alarm if that is a minute ago. Both are absent if the lag is
 * unknown.
 */
export function observeLag(
  { group, maxLag, observedAt, sites }: { group: string; maxLag: string; observedAt: string; sites: Probes },
  previous?: GroupObservation,
): { laggingSince?: string; alarm?: GroupAlarm } {
  const bytes = measureProbedLag(sites)
  if (!bytes) return {}

  // A standby that has all WAL of the previous round is not late, even if a long transaction makes the last commit look
  // old.
  const seconds = measureProbedLag(sites, previous?.sites) ? findProbe(sites, 'standby')?.replayAgeSeconds : 0
  const text = `${formatBytes(bytes)} of WAL behind${seconds ? `, its last transaction is ${formatDuration(seconds)} old` : ''}`
  const detail = checkLagLimit({ lag: { known: true, bytes, seconds, text }, ...parseLagLimit(maxLag) })
  if (detail === undefined) return {}

  const laggingSince = previous?.laggingSince ?? observedAt
  if (Date.parse(observedAt) - Date.parse(laggingSince) < MAX_LAGGING_MS) return { laggingSince }
  const command = `holdfast standby check ${group}`
  return {
    laggingSince,
    alarm: { code: 'standbyLagging', text: `The standby of ${group} is too far behind`, detail, command },
  }
}
