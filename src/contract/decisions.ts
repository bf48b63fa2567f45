/** Requests that wait for a person: the confirmation of a destructive operation, and the approval of a failover. */
import { defineUpdate } from '@temporalio/workflow'
import { z } from 'zod'
import { AUTHENTICATIONS } from '../core/person-names.ts'

/** The existing items, such as files, that an operation would overwrite or remove. */
export interface ItemsAtRisk {
  count: number
  /** The number of these items that would be removed, because the recovery point lacks them. */
  removed: number
  /** The names of the first items. The list is complete if its length equals `count`. */
  names: string[]
  /** True if a safety backup saves the items first. */
  isBackedUp: boolean
}

/** The consequences of an operation, computed from the current state of the live system. */
export interface Preview {
  /** The operation, as one sentence without a full stop. */
  action: string
  /** Sentences that describe the data that would be lost. */
  loss: string[]
  /** Warnings and other facts about this request that a person must read before deciding. They are always visible. */
  notes?: string[]
  /**
   * Facts that hold for every request of this kind. The page folds them, and a terminal shows them with
   * `holdfast run show`.
   */
  background?: string[]
  /** The affected items or the planned steps, one per line. */
  details?: string[]
  /**
   * The items of `details` as data, if they are changes of a restore. `unlisted` counts the changes that are not in the
   * list.
   */
  changes?: { items: { change: 'added' | 'changed' | 'removed'; name: string; reason?: string }[]; unlisted: number }
  /** The rows that a copy-back would write, as headings followed by the cells of each table. */
  table?: string[][]
  /** Identifies the system that would be changed. A confirmation is valid only while this value stays the same. */
  fingerprint?: string
  /** Absent if the driver cannot list the affected items. */
  atRisk?: ItemsAtRisk
}

/** A request that waits for a person. Times are in ISO 8601 format. */
export interface PendingDecision {
  kind: 'confirmation' | 'approval'
  requestedBy: string
  reason?: string
  expiresAt: string
  /** The newest preview. A confirmation names the `number` of the preview that the person saw. */
  preview: Preview & { number: number; computedAt: string }
  /** The time of the last attempt to compute the preview, even if that attempt failed. */
  refreshedAt: string
  /** Explains why the last confirmation was not enough, or why the preview is out of date. */
  notice?: string
}

/**
 * The fields that identify the sender of an update. Only the server sets `authentication`, and no API route accepts
 * either field.
 */
export const actorFields = { actor: z.string().min(1), authentication: z.enum(AUTHENTICATIONS).optional() }

export const confirmationInput = z.strictObject({
  ...actorFields,
  // Without a name, the audit record has the identity of the Temporal client.
  actor: actorFields.actor.optional(),
  preview: z.number().int().positive().describe('the number of the preview that was reviewed'),
  reason: z.string().optional().describe('a comment for the audit log'),
})
export type Confirmation = z.infer<typeof confirmationInput>

/**
 * Confirms a destructive request. The run then computes the preview again, and asks again if {@link findGreaterLoss}
 * finds a reason.
 */
export const confirmUpdate = defineUpdate<void, [Confirmation]>('confirm')
/** Computes the preview of a waiting request again. */
export const refreshPreviewUpdate = defineUpdate<void, []>('refreshPreview')

/**
 * Returns the reason why a confirmation of the preview `shown` does not cover the current state, or undefined if it
 * does.
 *
 * Without a safety backup, no additional item may be at risk. With one, the number may double, because a busy source
 * changes between any two previews, and its restore could otherwise never be confirmed. The same limit applies to the
 * removed items alone.
 */
export function findGreaterLoss(
  shown: Pick<Preview, 'fingerprint' | 'atRisk'>,
  current: typeof shown,
): string | undefined {
  if (current.fingerprint !== shown.fingerprint)
    return `the target is now ${current.fingerprint}, not ${shown.fingerprint}`
  if (!shown.atRisk) return undefined
  if (!current.atRisk) return 'the affected items can no longer be listed'
  const before = shown.atRisk
  const now = current.atRisk
  const factor = now.isBackedUp ? 2 : 1
  if (now.count > before.count * factor)
    return `the number of items to overwrite or remove has grown from ${before.count} to ${now.count}`
  if (now.removed > before.removed * factor)
    return `the number of items to remove has grown from ${before.removed} to ${now.removed}`
  if (now.isBackedUp || before.names.length < before.count) return undefined
  const unseen = now.names.find((name) => !before.names.includes(name))
  return unseen && `${unseen} would now be overwritten or removed, too`
}
