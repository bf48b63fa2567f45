/**
 * Resolves secret references such as `${env:NAME}`. The worker resolves a reference only when it needs the value, so the loaded
 * configuration never contains resolved secrets.
 */
import { readFile } from 'node:fs/promises'
import { errors, type HoldfastError } from '../core/errors.ts'
import { hideSecret } from '../observability/redaction.ts'

const REFERENCE = /\$\{([^}]*)\}/g
const REFERENCE_PARTS = /^(env|file):(.+)$/

/**
 * Replaces every `${env:NAME}` and `${file:/path}` in a value. A value without references is returned unchanged. The result is redacted
 * from all later log output.
 *
 * @throws SECRET_MISSING if a reference is malformed, or its target is missing or empty. The error never includes a value.
 */
export async function resolveSecret(ref: string): Promise<string> {
  const parts: string[] = []
  let end = 0
  for (const found of ref.matchAll(REFERENCE)) {
    parts.push(ref.slice(end, found.index), await resolveReference(found[0], found[1] ?? ''))
    end = found.index + found[0].length
  }
  if (ref.slice(end).includes('$' + '{'))
    throw secretMissingError(ref.slice(ref.lastIndexOf('$')), 'the closing brace is missing', 'close the reference with }')
  const value = parts.join('') + ref.slice(end)
  hideSecret(value)
  return value
}

/** Returns true if the value is plain text without a secret reference. Every reader of the configuration can see such a value. */
export function isLiteralSecret(ref: string): boolean {
  return ref.match(REFERENCE) === null
}

/** Returns the value with `change` applied to the path of each `${file:…}` reference. */
export const mapFileReferences = (ref: string, change: (path: string) => string): string =>
  ref.replace(REFERENCE, (whole: string, inner: string) => {
    const [, kind, path] = REFERENCE_PARTS.exec(inner) ?? []
    return kind === 'file' && path ? `\${file:${change(path)}}` : whole
  })

async function resolveReference(reference: string, inner: string): Promise<string> {
  const [, kind, name] = REFERENCE_PARTS.exec(inner) ?? []
  if (!kind || !name)
    throw secretMissingError(reference, 'it is not a reference to a secret', `write ${example('env')} or ${example('file')}`)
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

function secretMissingError(reference: string, reason: string, next: string): HoldfastError {
  return errors.secretMissing(`Cannot read the secret ${reference}: ${reason}`, { object: reference, next })
}

const example = (kind: 'env' | 'file'): string => (kind === 'env' ? '$' + '{env:NAME}' : '$' + '{file:/path}')
