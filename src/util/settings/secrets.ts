/**
 * Resolves secret references such as `${env:NAME}`. The worker resolves a reference only when it needs the value, so
 * the loaded configuration never contains resolved secrets.
 */
import { readFile } from 'node:fs/promises'
import { KEYWORD_VALUE } from '../../core/conninfo-patterns.ts'
import { errors, type HoldfastError } from '../../core/errors.ts'
import { hideRotatingSecret, hideSecret } from '../logging/redaction.ts'
import { readSecretCommand } from './secret-commands.ts'

const REFERENCE = /\$\{([^}]*)\}/g
const REFERENCE_PARTS = /^(env|file):(.+)$/

/**
 * Replaces every `${env:NAME}`, `${file:/path}` and `${command:NAME}` in a value. A value without references is
 * returned unchanged. The result is redacted from all later log output.
 *
 * @param ref - Must come from the configuration, because it can run commands. For a command line, use
 *   {@link resolveArgumentSecret}.
 * @param options - `notBefore` is a value of `performance.now()`. A command whose output is older runs again.
 * @throws SECRET_MISSING if a reference is malformed, or its target is missing or empty. The error never includes a
 *   value.
 */
export async function resolveSecret(ref: string, { notBefore }: { notBefore?: number } = {}): Promise<string> {
  const parts: string[] = []
  let end = 0
  for (const found of ref.matchAll(REFERENCE)) {
    const [command] = listCommandReferences(found[0])
    const before = ref.slice(0, found.index)
    const after = ref.slice(found.index + found[0].length)
    const value = command
      ? escapeValue(await readSecretCommand(command, notBefore), before)
      : escapePassword(await resolveReference(found[0], found[1] ?? ''), before, after)
    parts.push(ref.slice(end, found.index), value)
    end = found.index + found[0].length
  }
  if (ref.slice(end).includes('$' + '{')) throw unclosedReferenceError(ref.slice(end))
  const value = parts.join('') + ref.slice(end)
  if (hasCommandReference(ref)) hideRotatingSecret(ref, value, 1)
  else hideSecret(value)
  return value
}

/** Like {@link resolveSecret}, for text that a user has typed. Throws SECRET_MISSING if it refers to a command. */
export async function resolveArgumentSecret(text: string): Promise<string> {
  const [command] = listCommandReferences(text)
  if (command === undefined) return resolveSecret(text)
  const next = `write ${example('env')} or ${example('file')}`
  throw secretMissingError(`\${command:${command}}`, 'only the configuration may refer to a command', next)
}

/** Returns the NAME of each `${command:NAME}` in a value. */
export const listCommandReferences = (ref: string): string[] =>
  Array.from(ref.matchAll(REFERENCE)).flatMap(([, inner = '']) => /^command:(.+)$/.exec(inner)?.[1] ?? [])

/** Returns the path of each `${file:…}` in a value. */
export const listFileReferences = (ref: string): string[] =>
  Array.from(ref.matchAll(REFERENCE)).flatMap(([, inner = '']) => /^file:(.+)$/.exec(inner)?.[1] ?? [])

/** Returns true if a value has a `${command:NAME}`, so that its result may change at any time. */
export const hasCommandReference = (ref: string): boolean => listCommandReferences(ref).length > 0

/**
 * Escapes the output of a command if `before` puts it in the place of a URL's password or of a parameter's value.
 * A generated token cannot be escaped beforehand, and an IAM token contains `/`, `&` and `%`.
 */
function escapeValue(value: string, before: string): string {
  const text = before.replace(REFERENCE, 'x')
  if (/^\w+:\/\/([^/@]*:|\S*[?&]\w+=)$/.test(text)) return encodeURIComponent(value)
  return /(^|\s)\w+\s*=\s*'?$/.test(text) ? value.replace(/[\s'\\]/g, '\\$&') : value
}

const QUOTED_CONTENT = /^(?:[^'\\]|\\.)*$/s
const WHOLE_KEYWORD_VALUE = new RegExp(`^${KEYWORD_VALUE}$`)
const URL_PASSWORD = /^(?:[^/@%]|%[\da-f]{2})*$/i

/**
 * Escapes the text of a file or a variable that stands for a password, if it is not valid between `before` and `after`.
 * Its end would otherwise be read as another parameter, and appear in messages. Valid text counts as escaped already,
 * like the files that `init` writes.
 */
function escapePassword(value: string, before: string, after: string): string {
  const text = before.replace(REFERENCE, 'x')
  const isValid = () => {
    if (/^\w+:\/\/[^/@]*:$/.test(text) && after.startsWith('@')) return URL_PASSWORD.test(value)
    if (/(^|\s)password\s*=\s*'$/.test(text)) return QUOTED_CONTENT.test(value)
    return !/(^|\s)password\s*=\s*$/.test(text) || WHOLE_KEYWORD_VALUE.test(value)
  }
  return isValid() ? value : escapeValue(value, before)
}

/**
 * Returns true if the value is plain text without a secret reference. Every reader of the configuration can see such a
 * value.
 */
export function isLiteralSecret(ref: string): boolean {
  return ref.match(REFERENCE) === null
}

/** Replaces each reference with `mask`, without reading the secret. */
export const maskReferences = (ref: string, mask: string): string => ref.replace(REFERENCE, mask)

/** Returns the value with `change` applied to the path of each `${file:…}` reference. */
export const mapFileReferences = (ref: string, change: (path: string) => string): string =>
  ref.replace(REFERENCE, (whole: string, inner: string) => {
    const [, kind, path] = REFERENCE_PARTS.exec(inner) ?? []
    return kind === 'file' && path ? `\${file:${change(path)}}` : whole
  })

async function resolveReference(reference: string, inner: string): Promise<string> {
  const [, kind, name] = REFERENCE_PARTS.exec(inner) ?? []
  // The text may be a part of a literal password.
  if (!kind || !name)
    throw secretMissingError(
      '$' + '{…}',
      'it is not a reference to a secret',
      `write ${example('env')} or ${example('file')}. Put a password that contains these characters into a file`,
    )
  // A later reference has supplied the closing brace, and the text in between may have a password.
  if (name.includes('$' + '{')) throw unclosedReferenceError(reference)
  const value = kind === 'env' ? process.env[name] : await readSecretFile(reference, name)
  if (value === undefined)
    throw secretMissingError(
      reference,
      'there is no such environment variable',
      `set the environment variable ${name} for the worker, and restart it`,
    )
  if (value === '') throw secretMissingError(reference, 'it is empty', `give ${name} a value`)
  hideSecret(value)
  return value
}

async function readSecretFile(reference: string, path: string): Promise<string> {
  try {
    // Editors and `echo` append a newline that is not part of the secret.
    return (await readFile(path, 'utf8')).replace(/\r?\n$/, '')
  } catch (error) {
    const code = (error as NodeJS.ErrnoException).code
    const reason = code === 'ENOENT' ? 'there is no such file' : `the file cannot be read (${code})`
    throw secretMissingError(reference, reason, `make ${path} readable for the user that the worker runs as`)
  }
}

/** Quotes only the name in the first reference of `text`, because the rest may have a literal password. */
function unclosedReferenceError(text: string): HoldfastError {
  const start = /\$\{(?:(?:env|command):[\w-]*|file:[\w./-]*)?/.exec(text)?.[0] ?? ''
  return secretMissingError(start, 'the closing brace is missing', 'close the reference with }')
}

function secretMissingError(reference: string, reason: string, next: string): HoldfastError {
  return errors.secretMissing(`Cannot read the secret ${reference}: ${reason}`, { object: reference, next })
}

const example = (kind: 'env' | 'file'): string => (kind === 'env' ? '$' + '{env:NAME}' : '$' + '{file:/path}')
