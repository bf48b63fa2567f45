import { dirname } from 'node:path'
import { HoldfastError } from '../../core/errors.ts'
import type { Command } from '../../process/command.ts'
import { controlFile, isStartBlocked, blockedControlFile } from './control-data.ts'
import { runUnderEpoch } from './epoch.ts'
import type { Site } from './site.ts'

// The rename and the directory sync are one command, so that both happen under the epoch lock.
const durableRenameCommand = (from: string, to: string): Command => ({
  program: 'sh',
  args: ['-c', 'mv -f "$1" "$2" && sync "$3"', 'holdfast-pin', from, to, dirname(to)],
})

/**
 * Renames the control file, so that the cluster cannot start by any means. Idempotent, and reversible with `unblockStart`.
 * @throws EPOCH_STALE if a newer run owns the site.
 */
export async function blockStart(site: Site, epoch: number): Promise<void> {
  if (!(await isStartBlocked(site))) await runUnderEpoch(site, epoch, durableRenameCommand(controlFile(site), blockedControlFile(site)))
  if (!(await isStartBlocked(site)))
    throw new HoldfastError('FENCE_UNPROVEN', `Cannot block the start of site ${site.name}: ${controlFile(site)} is still there`, {
      object: controlFile(site),
    })
}

/** Renames the control file back. Requires the site's current epoch. Idempotent. */
export async function unblockStart(site: Site, epoch: number): Promise<void> {
  if (await isStartBlocked(site)) await runUnderEpoch(site, epoch, durableRenameCommand(blockedControlFile(site), controlFile(site)))
}
