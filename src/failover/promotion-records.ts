/**
 * Reads and writes the files in a site's epoch folder that record its promotion. Their names hold all the data, so that another host can
 * read them through `pg_ls_dir`.
 */
import { readdir, rm } from 'node:fs/promises'
import { join } from 'node:path'
import type { FailoverGroupConfig } from '../config/schema.ts'
import type { SiteFacts } from '../contract/failover.ts'
import type { PendingFence, PromotionRecords } from '../contract/group-watch.ts'
import { quoteShellArg } from '../core/shell.ts'
import { ifMissing } from '../filesystem/missing-files.ts'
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
export const readPromotionRecords = async (site: EpochSite): Promise<PromotionRecords> => parsePromotionRecords(await listFiles(site))

/** Records, on the site that is about to be promoted, that the old primary's host has not fenced its server. */
export const writePendingFence = (site: EpochSite, { epoch, method }: PendingFence): Promise<void> =>
  writeEpochFolderFile(site, `pending-fence-${epoch}-${method}`, '')

/** Removes the pending fences of all epochs lower than `before`. */
export async function removePendingFences(site: EpochSite, before: number): Promise<void> {
  for (const name of await listFiles(site))
    if (Number(PENDING_FENCE.exec(name)?.[1]) < before) await rm(join(epochFolder(site), name), { force: true })
}

/**
 * Advises an operator whose two sites both accept writes. Names the primary if Holdfast promoted that site last, and no later promotion or
 * restore has put the other site on a newer timeline.
 *
 * @returns `command` stops the old primary on its host. It is absent if the primary is unknown.
 */
export function adviseOnTwoPrimaries(
  group: string,
  sites: Record<string, Pick<SiteFacts, 'promotedEpoch' | 'timeline'>>,
  settings?: FailoverGroupConfig['sites'],
): { advice: string; command?: string } {
  const [newer, older] = Object.entries(sites).sort(([, a], [, b]) => (b.promotedEpoch ?? 0) - (a.promotedEpoch ?? 0))
  const rebuild = `holdfast standby rebuild ${group}`
  if (!newer?.[1].promotedEpoch || !older || (newer[1].timeline ?? 0) <= (older[1].timeline ?? 0))
    return { advice: `Holdfast did not make the last promotion. Stop the site that clients should not use, then run: ${rebuild}` }
  const [[primary], [old]] = [newer, older]
  const command = settings?.[old]?.supervisor.stop.map(quoteShellArg).join(' ')
  return {
    advice: `${primary} is the primary, because Holdfast promoted it. Stop ${old} now, on its host: ${command}; then export its writes and make it a standby: ${rebuild}`,
    command: command && `${command}  # on ${old}`,
  }
}

/** Lists the marker files that runs wrote on this site just before they requested a promotion. */
export async function listPromotionIntents(site: EpochSite): Promise<string[]> {
  return (await readdir(epochFolder(site))).filter((name) => PROMOTION_INTENT.test(name))
}

/**
 * Removes the files that record promotion attempts, for all epochs (failover sequence numbers) lower than `before`. Call this function only
 * once the outcome of those attempts is known.
 */
export async function removePromotionIntents(site: EpochSite, before: number): Promise<void> {
  await removePendingFences(site, before)
  for (const name of await listPromotionIntents(site))
    if (Number(/\d+/.exec(name)) < before) await rm(join(epochFolder(site), name), { force: true })
}
