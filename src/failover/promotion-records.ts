/**
 * Reads and writes the files in a site's epoch folder that record its promotion. Their names hold all the data, so that
 * another host can read them through `pg_ls_dir`.
 */
import { readdir, rm } from 'node:fs/promises'
import { join } from 'node:path'
import { isDeepStrictEqual } from 'node:util'
import type { FailoverGroupConfig } from '../config/schema.ts'
import type { PendingFence, PromotionRecords, SiteHistory } from '../contract/group-watch.ts'
import { quoteShellArg } from '../core/shell.ts'
import type { TimelineFork } from '../core/wal/lsns.ts'
import { ifMissing } from '../util/filesystem/missing-files.ts'
import { type EpochSite, epochFolder, writeEpochFolderFile } from './epoch.ts'

/** Matches the intent file of a promotion. */
const PROMOTION_INTENT = /^promote-(\d+)\.json$/
const PENDING_FENCE = /^pending-fence-(\d+)-(attested|command)$/

/** Extracts the newest records from the names of the files in an epoch folder. */
export function parsePromotionRecords(names: readonly string[]): PromotionRecords {
  const findNewest = (pattern: RegExp) =>
    names.map((name) => pattern.exec(name) ?? []).sort((a, b) => Number(b[1] ?? 0) - Number(a[1] ?? 0))[0] ?? []
  const [, promoted] = findNewest(PROMOTION_INTENT)
  const [, epoch, method] = findNewest(PENDING_FENCE)
  return {
    ...(promoted && { promotedEpoch: Number(promoted) }),
    ...(epoch && { pendingFence: { epoch: Number(epoch), method } as PendingFence }),
  }
}

const listFiles = (site: EpochSite): Promise<string[]> => readdir(epochFolder(site)).catch(ifMissing<string[]>([]))

/** Reads the records of a site on this host. */
export const readPromotionRecords = async (site: EpochSite): Promise<PromotionRecords> =>
  parsePromotionRecords(await listFiles(site))

/** Records, on the site that is about to be promoted, that the old primary's host has not fenced its server. */
export const writePendingFence = (site: EpochSite, { epoch, method }: PendingFence): Promise<void> =>
  writeEpochFolderFile(site, `pending-fence-${epoch}-${method}`, '')

/** Removes the pending fences of all epochs lower than `before`. */
export async function removePendingFences(site: EpochSite, before: number): Promise<void> {
  for (const name of await listFiles(site))
    if (Number(PENDING_FENCE.exec(name)?.[1]) < before) await rm(join(epochFolder(site), name), { force: true })
}

/**
 * Returns the position at which the history of `newer` left the timeline of `older`. Returns undefined unless both are
 * the same cluster, and `newer` descends from that timeline. So it never holds in both directions, and not for two
 * sites that each started a timeline of their own.
 *
 * @see https://www.postgresql.org/docs/current/continuous-archiving.html#BACKUP-TIMELINES
 */
export function findFork(newer: SiteHistory, older: SiteHistory): TimelineFork | undefined {
  if (!newer.forks || !older.forks || newer.systemId !== older.systemId) return undefined
  const fork = newer.forks[older.forks.length]
  return fork?.timeline === older.timeline && isDeepStrictEqual(newer.forks.slice(0, older.forks.length), older.forks)
    ? fork
    : undefined
}

type PromotedSite = SiteHistory & PromotionRecords

/**
 * Without the histories, a promotion by Holdfast counts, unless a later promotion or restore has put `older` on a newer
 * timeline.
 */
function isPromotedAfter(newer: PromotedSite, older: PromotedSite): boolean {
  if (newer.forks && older.forks) return findFork(newer, older) !== undefined
  return (newer.promotedEpoch ?? 0) > (older.promotedEpoch ?? 0) && (newer.timeline ?? 0) > (older.timeline ?? 0)
}

/**
 * Advises an operator whose two sites both accept writes. Names the site that was promoted last, or says that this is
 * unknown.
 *
 * @returns `command` stops the old primary on its host. It is absent if the primary is unknown.
 */
export function adviseOnTwoPrimaries(
  group: string,
  sites: Record<string, PromotedSite>,
  settings?: FailoverGroupConfig['sites'],
): { advice: string; command?: string } {
  const entries = Object.entries(sites)
  const [primary] = entries.find(([, site]) => entries.some(([, other]) => isPromotedAfter(site, other))) ?? []
  const [old = ''] = Object.keys(sites).filter((name) => name !== primary)
  const rebuild = `holdfast standby rebuild ${group}`
  if (primary === undefined)
    return {
      advice: `It is unknown which site was promoted last. Stop the site that clients should not use, then run: ${rebuild}`,
    }
  const command = settings?.[old]?.supervisor.stop.map(quoteShellArg).join(' ')
  return {
    advice: `${primary} is the primary, because it was promoted last. Stop ${old} now, on its host: ${command}; then export its writes and make it a standby: ${rebuild}`,
    command: command && `${command}  # on ${old}`,
  }
}

/** Lists the marker files that runs wrote on this site just before they requested a promotion. */
export async function listPromotionIntents(site: EpochSite): Promise<string[]> {
  return (await readdir(epochFolder(site))).filter((name) => PROMOTION_INTENT.test(name))
}

/**
 * Removes the files that record promotion attempts, for all epochs (failover sequence numbers) lower than `before`.
 * Call this function only once the outcome of those attempts is known.
 */
export async function removePromotionIntents(site: EpochSite, before: number): Promise<void> {
  await removePendingFences(site, before)
  for (const name of await listPromotionIntents(site))
    if (Number(/\d+/.exec(name)) < before) await rm(join(epochFolder(site), name), { force: true })
}
