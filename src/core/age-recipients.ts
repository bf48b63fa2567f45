/** Helpers for age recipients (public keys). */

/** Returns true for a post-quantum age recipient: a key from `age-keygen -pq`, or a post-quantum hardware key. */
const isPostQuantum = (recipient: string): boolean => /^age1(tag)?pq1/.test(recipient)

/** True if the list has both post-quantum and classic recipients. age refuses to encrypt for such a list. */
export const hasMixedRecipientTypes = (recipients: readonly string[]): boolean => new Set(recipients.map(isPostQuantum)).size > 1

/** Abbreviates a long recipient for messages. A post-quantum recipient has about 2,000 characters. */
export const abbreviateRecipient = (recipient: string): string =>
  recipient.length > 100 ? `${recipient.slice(0, 16)}…${recipient.slice(-8)}` : recipient
