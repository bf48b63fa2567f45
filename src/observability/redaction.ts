/** Tracks the secrets that this process has resolved, and removes them from log output. */

const secrets = new Set<string>()
/** The minimum length of a secret that is redacted. Shorter values would match ordinary words. */
const MIN_SECRET_LENGTH = 4

/** Registers a secret for redaction from log output. For a connection string, also registers the password on its own. */
export function hideSecret(value: string): void {
  for (const word of [value, ...extractPasswords(value)]) {
    if (word.length < MIN_SECRET_LENGTH) continue
    secrets.add(word)
    // Log lines are JSON, so also register the escaped form.
    secrets.add(JSON.stringify(word).slice(1, -1))
  }
}

/** Replaces every registered secret in the text with `[hidden]`. */
export function redact(text: string): string {
  let result = text
  // Replace the longest first, because one secret may contain another.
  for (const secret of [...secrets].sort((a, b) => b.length - a.length)) result = result.replaceAll(secret, '[hidden]')
  return result
}

function extractPasswords(connection: string): string[] {
  const words = /\bpassword\s*=\s*(?:'((?:[^'\\]|\\.)*)'|(\S+))/.exec(connection)
  const url = /^\w+:\/\/[^:/@\s]*:([^@\s]*)@/.exec(connection)
  return [words?.[1]?.replace(/\\(.)/g, '$1'), words?.[2], url?.[1], url?.[1] === undefined ? undefined : tryDecodeUri(url[1])].filter(
    (word) => word !== undefined,
  )
}

function tryDecodeUri(text: string): string | undefined {
  try {
    return decodeURIComponent(text)
  } catch {
    return undefined
  }
}
