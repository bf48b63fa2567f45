/** Formats an error together with its causes. */

/** Joins the messages of an error and all of its causes. A failed workflow states the reason only in its `cause`. */
export function formatErrorChain(error: unknown): string {
  const messages: string[] = []
  for (let at = error; at instanceof Error; at = at.cause) messages.push(at.message)
  return messages.join(': ') || String(error)
}
