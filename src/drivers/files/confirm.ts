import { HoldfastError, messageOf } from '../../core/errors.ts'
import type { Manifest } from '../../core/records.ts'
import { confirmMismatch } from '../common/confirm.ts'
import { formatChangeLines } from '../difference.ts'
import type { RestoreDiff } from '../driver.ts'
import { getDirectoryFingerprint, type TreeDestination } from './target.ts'

/**
 * Throws CONFIRM_MISMATCH unless `confirm` is the fingerprint of the destination. If `getDiff` is given, the error also says what the
 * restore would change.
 */
export async function requireConfirmedDirectory(
  destination: TreeDestination,
  manifest: Manifest,
  confirm: string,
  getDiff?: () => Promise<RestoreDiff>,
): Promise<void> {
  const fingerprint = getDirectoryFingerprint(destination)
  if (confirm === fingerprint) return
  const target = `the live folder ${destination.root} has`
  const refusal = confirmMismatch(manifest, confirm, { fingerprint, target, meaning: 'this is the folder to replace' })
  if (!getDiff) throw refusal
  const difference = await getDiff().catch(messageOf)
  const summary =
    typeof difference === 'string' ? `Holdfast cannot tell what it would change: ${difference}` : describeDifference(difference)
  throw new HoldfastError('CONFIRM_MISMATCH', `${refusal.message}. ${summary}`, {
    object: fingerprint,
    next: refusal.next,
    details: { ...refusal.details, ...(typeof difference === 'object' && { difference }) },
  })
}

function describeDifference(difference: RestoreDiff): string {
  const { added, changed, removed, same } = difference
  return `The restore would add ${added}, change ${changed}, remove ${removed} and leave ${same}: ${formatChangeLines(difference).join(', ') || 'nothing'}`
}
