/** Helpers for age recipients (public keys). */

/** True for keys from `age-keygen -pq` and for post-quantum hardware keys. */
const isPostQuantum = (recipient: string): boolean => /^age1(tag)?pq1/.test(recipient)

/** True if the list has both post-quantum and classic recipients. age refuses to encrypt for such a list. */
export const hasMixedRecipientTypes = (recipients: readonly string[]): boolean => new Set(recipients.map(isPostQuantum)).size > 1

/** Abbreviates a long recipient for messages. A post-quantum recipient has about 2,000 characters. */
export const abbreviateRecipient = (recipient: string): string =>
  recipient.length > 100 ? `${recipient.slice(0, 16)}…${recipient.slice(-8)}` : recipient
