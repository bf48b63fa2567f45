/** Tracks the secrets that this process has resolved, and removes them from log output. */
import { KEYWORD_VALUE, SPACE, unescapeKeywordValue } from '../../core/conninfo-patterns.ts'

const secrets = new Set<string>()
/** The spellings of each value, by origin. The newest value comes last. */
const rotatingSecrets = new Map<string, Map<string, string[]>>()

/** Matches a secret that may also occur in ordinary text: a very short one, a number like a port, or a single word. */
const ORDINARY_WORD = /^(.{1,3}|\d{1,5}|\p{L}\p{Ll}{1,14}|\p{Lu}{1,15})$/u
/** Matches the text before a credential, like `password=`, `PGPASSWORD: ` or `"token":"`. */
const CREDENTIAL_LABEL = /(pass(word|wd|phrase)?|pwd|token|secret|key)(\\?["'])?\s*([=:]\s*(\\?["'])?|\\?["'])$/i
/** Matches the text before a credential in a command, like `--password ` or Redis's `AUTH user `. */
const CREDENTIAL_ARGUMENT = /(--[\w-]*(pass(word)?|token|secret|key)|\bAUTH( \S+)?) $/
/** Matches the text before the password of a URL. */
const URL_USER = /:\/\/[^:/@\s]*:$/

/**
 * Registers a secret for redaction from log output. For a connection string, also registers the password on its own.
 */
export function hideSecret(value: string): void {
  for (const word of listSpellings(value)) secrets.add(word)
}

/**
 * Like {@link hideSecret}, for a secret that changes often. Only the newest `keep` values of each `origin` stay
 * registered.
 */
export function hideRotatingSecret(origin: string, value: string, keep: number): void {
  const values = rotatingSecrets.get(origin) ?? new Map<string, string[]>()
  values.delete(value)
  values.set(value, [...listSpellings(value), encodeURIComponent(value)])
  rotatingSecrets.set(origin, new Map([...values].slice(-keep)))
}

/** Log lines are JSON, so this includes the escaped forms. */
const listSpellings = (value: string): string[] =>
  [value, ...extractPasswords(value)].flatMap((word) => [word, JSON.stringify(word).slice(1, -1)])

/** Replaces the registered secrets in the text with `[hidden]`, as {@link maskSecrets} does. */
export function redact(text: string): string {
  const rotating = [...rotatingSecrets.values()].flatMap((values) => [...values.values()].flat())
  return maskSecrets(text, new Set([...secrets, ...rotating]), '[hidden]')
}

/**
 * Replaces the given secrets in the text with `mask`. A secret that looks like an ordinary word is replaced only if it
 * is labelled as a credential, because a gap in a known sentence would reveal the word.
 */
export function maskSecrets(text: string, values: Iterable<string>, mask = '***'): string {
  // Replace the longest first, because one secret may contain another.
  const sorted = [...values].filter(Boolean).sort((a, b) => b.length - a.length)
  return sorted.reduce(
    (rest, secret) =>
      rest.replaceAll(secret, (_, at: number) => {
        if (!ORDINARY_WORD.test(secret)) return mask
        const before = rest.slice(Math.max(0, at - 100), at)
        const after = rest[at + secret.length] ?? ''
        const isLabelled = !/\w/.test(after) && (CREDENTIAL_LABEL.test(before) || CREDENTIAL_ARGUMENT.test(before))
        return isLabelled || (after === '@' && URL_USER.test(before)) ? mask : secret
      }),
    text,
  )
}

const KEYWORD_PASSWORD = new RegExp(`\\bpassword${SPACE}*=${SPACE}*(${KEYWORD_VALUE}|\\S+)`, 'g')
/** The login ends at the first `@` for libpq, and at the last one in a web URL. */
const URL_PASSWORDS = [/^\w+:\/\/[^:/@]*:([^@]*)@/g, /^\w+:\/\/[^:/]*:([^/?#]*)@/g, /[?&]password=([^&\s]*)/g]

function extractPasswords(connection: string): string[] {
  const findAll = (pattern: RegExp) => Array.from(connection.matchAll(pattern), ([, password = '']) => password)
  return [
    ...findAll(KEYWORD_PASSWORD).flatMap((text) => [text.replace(/^'(.*)'$/s, '$1'), unescapeKeywordValue(text)]),
    ...URL_PASSWORDS.flatMap(findAll).flatMap((text) => [text, tryDecodeUri(text) ?? text]),
  ]
}

function tryDecodeUri(text: string): string | undefined {
  try {
    return decodeURIComponent(text)
  } catch {
    return undefined
  }
}
