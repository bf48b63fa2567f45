/** Resolves the encryption and signing keys that the configuration names. */
import { readFile } from 'node:fs/promises'
import { HoldfastError } from '../core/errors.ts'

const KEY_FILE_HINTS = {
  identity: 'correct the path (encryption.identityFile, --identity); the file must have the age identity of one of the recipients',
  'signing key': 'correct signing.privateKeyFile; the file must have the private key of signing.keyId',
}

/**
 * Returns the content of a key file.
 *
 * @throws KEY_MISSING if the file cannot be read.
 */
export async function readKeyFile(what: keyof typeof KEY_FILE_HINTS, file: string): Promise<string> {
  try {
    return await readFile(file, 'utf8')
  } catch (cause) {
    const { code } = cause as NodeJS.ErrnoException
    const why = code === 'ENOENT' ? 'there is no such file' : code
    throw new HoldfastError('KEY_MISSING', `Cannot read the ${what} ${file}: ${why}`, { object: file, next: KEY_FILE_HINTS[what], cause })
  }
}
