/** Resolves the encryption and signing keys that the configuration names. */
import { readFile } from 'node:fs/promises'
import { createSigner, derivePublicKey, type Signer } from './catalog/signing.ts'
import { errors } from '../core/errors.ts'

// The settings types below are not derived from `Config`, to avoid an import cycle: the schema imports the drivers,
// which import this file.

/** The public age keys in the `encryption` section of the configuration. */
interface RecipientSettings {
  recipients: readonly string[]
  breakGlass?: string
}

/** The `signing` section of the configuration. */
interface SigningSettings {
  keyId: string
  privateKeyFile?: string
  /** Base64-encoded public keys by key ID. */
  publicKeys: Record<string, string>
}

const KEY_FILE_HINTS = {
  identity:
    'correct the path (encryption.identityFile, --identity); the file must have the age identity of one of the recipients',
  'signing key': 'correct signing.privateKeyFile; the file must have the private key of signing.keyId',
}

/**
 * Returns the content of a key file.
 *
 * @throws KEY_MISSING if the file cannot be read.
 */
export async function readKeyFile(kind: keyof typeof KEY_FILE_HINTS, file: string): Promise<string> {
  return readFile(file, 'utf8').catch((cause: NodeJS.ErrnoException) => {
    const reason = cause.code === 'ENOENT' ? 'there is no such file' : cause.code
    throw errors.keyMissing(`Cannot read the ${kind} ${file}: ${reason}`, {
      object: file,
      next: KEY_FILE_HINTS[kind],
      cause,
    })
  })
}

/**
 * Returns the age recipients (public keys) that new data is encrypted for, including the emergency key (`breakGlass`).
 */
export function listRecipients({ recipients, breakGlass }: RecipientSettings): string[] {
  return [...new Set(breakGlass === undefined ? recipients : [...recipients, breakGlass])]
}

/**
 * Returns the signer for repository records, which uses this machine's private key. Returns undefined if no
 * `privateKeyFile` is configured.
 *
 * @throws KEY_MISSING if the private key cannot be read.
 * @throws CONFIG_INVALID if the private key does not match the public key of `keyId`, because its signatures could not
 *   be verified.
 */
export async function openSigner({
  keyId,
  privateKeyFile: file,
  publicKeys,
}: SigningSettings): Promise<Signer | undefined> {
  if (!file) return undefined
  const privateKeyPem = await readKeyFile('signing key', file)
  const derivedKey = Buffer.from(derivePublicKey(privateKeyPem, { keyId, file }), 'base64')
  if (derivedKey.equals(Buffer.from(publicKeys[keyId] ?? '', 'base64')))
    return createSigner({ keyId, privateKeyPem, file })
  throw errors.configInvalid(`${file} is not the private key of "${keyId}" in signing.publicKeys`, {
    object: keyId,
    next: 'correct signing.keyId or signing.privateKeyFile; for a new key see docs/signing.md',
  })
}
