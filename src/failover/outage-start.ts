/**
 * Finds out when the outage of a primary began.
 *
 * PostgreSQL alone cannot tell: an idle primary sends a message only every 30 seconds, and the standby forgets the last
 * one when its WAL receiver times out. The probes of the control worker may be lost with the primary's region. So the
 * standby's host probes the primary too.
 */
import { rename, writeFile } from 'node:fs/promises'
import { join } from 'node:path'
import type { OutageStart, SiteFacts } from '../contract/failover.ts'
import type { GroupObservation } from '../contract/group-watch.ts'
import { pathExists } from '../util/filesystem/missing-files.ts'
import { ensureEpochFolder, epochFolder, readEpochFolderFile } from './epoch.ts'
import type { Site } from './site.ts'
import { PROBE_INTERVAL_MS, probeSite } from './watch/probe.ts'

/** The file in the epoch folder that has the time of the last probe at which the other site accepted writes. */
const LAST_PROBE_FILE = 'primary-seen'
/**
 * If more time lies between the last successful probe and the first failed one, the group was not watched when the
 * outage began.
 */
const MAX_PROBE_GAP_MS = 3 * PROBE_INTERVAL_MS

/**
 * Probes the other site from the host of a standby, and records the time if it accepts writes. Does nothing on a
 * primary.
 */
export async function recordPrimaryProbe(local: Site, other: Site): Promise<void> {
  if (!(await pathExists(join(local.dataDir, 'standby.signal')))) return
  const at = new Date().toISOString()
  if ((await probeSite(other)).state !== 'primary') return

  // Not synced to disk, because an older or missing record only makes the result less exact.
  const path = join(epochFolder(local), LAST_PROBE_FILE)
  await ensureEpochFolder(local)
  await writeFile(`${path}.${process.pid}`, at)
  await rename(`${path}.${process.pid}`, path)
}

/**
 * Returns the time (ISO 8601) that {@link recordPrimaryProbe} recorded last on this host, or undefined if there is
 * none.
 */
export const readLastPrimaryProbe = (local: Site): Promise<string | undefined> =>
  readEpochFolderFile(local, LAST_PROBE_FILE).catch(() => undefined)

/**
 * Selects the start of an outage: the last successful probe of the control worker if it saw the outage begin, and
 * otherwise the latest sign that the old primary worked.
 *
 * @param now - The present, in epoch milliseconds.
 * @returns Undefined if no such sign exists.
 */
export function selectOutageStart(
  old: SiteFacts | undefined,
  standby: SiteFacts | undefined,
  { lastPrimaryAt = '', noPrimarySince = '' }: Partial<GroupObservation> = {},
  now = Date.now(),
): OutageStart | undefined {
  // This takes precedence, because a hung or read-only primary still sends messages to its standby.
  if (Date.parse(noPrimarySince) - Date.parse(lastPrimaryAt) <= MAX_PROBE_GAP_MS)
    return { at: lastPrimaryAt, evidence: 'probe' }
  if (old?.role === 'primary' && !noPrimarySince) return { at: new Date(now).toISOString(), evidence: 'serving' }

  const { lastProbeAt = '', lastMessageAt = '', lastCommitAt = '' } = standby?.peer ?? {}
  const signs = [
    { time: Date.parse(lastPrimaryAt), evidence: 'probe' },
    { time: Date.parse(lastProbeAt), evidence: 'probe' },
    { time: Date.parse(lastMessageAt), evidence: 'message' },
    { time: Date.parse(lastCommitAt), evidence: 'commit' },
  ] as const
  const [latest] = signs.filter(({ time }) => !Number.isNaN(time)).sort((a, b) => b.time - a.time)
  // The clock of another host may be ahead.
  return latest && { at: new Date(Math.min(latest.time, now)).toISOString(), evidence: latest.evidence }
}
