/**
 * The expiry of the updates that let a run continue. Temporal keeps an update whose caller has gone, and delivers it
 * when a worker returns, so such an update has a second argument with its expiry.
 */
import { z } from 'zod'

export const updateExpirySchema = z.strictObject({ expiresAt: z.iso.datetime({ offset: true }) })
/** `expiresAt` is a time on the clock of the Temporal server (ISO 8601). */
export type UpdateExpiry = z.infer<typeof updateExpirySchema>

/** How long a client waits for a worker, and how long the update that it then sends is valid. */
export const UPDATE_VALID_SECONDS = 30

/** These updates stop or delay a run. It is safe to apply them late. */
const STOPPING_UPDATES = ['abort', 'reject', 'pause', 'postpone']

/** Returns true if an update expires. */
export const isExpiringUpdate = (name: string): boolean => !STOPPING_UPDATES.includes(name)
