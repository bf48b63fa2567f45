/** Formats an error together with its causes. */

/** Joins the messages of an error and all of its causes. A failed workflow states the reason only in its `cause`. */
export function causesOf(error: unknown): string {
  const words: string[] = []
  for (let at = error; at instanceof Error; at = at.cause) words.push(at.message)
  return words.join(': ') || String(error)
}
