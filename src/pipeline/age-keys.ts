/** The keys of age as people keep them, `age1…` and `AGE-SECRET-KEY-1…`, and as Node computes with them. */
import { createPrivateKey, createPublicKey, diffieHellman, generateKeyPairSync, type KeyObject } from 'node:crypto'
import { bech32 } from '@scure/base'
import { readKeyFile } from '../config/key-files.ts'
import { abbreviateRecipient } from '../core/age-recipients.ts'
import { HoldfastError } from '../core/errors.ts'

/** The DER prefixes of the 32 raw bytes of an X25519 key, in SubjectPublicKeyInfo and in PKCS#8. */
const SPKI_PREFIX = Buffer.from('302a300506032b656e032100', 'hex')
const PKCS8_PREFIX = Buffer.from('302e020100300506032b656e04220420', 'hex')

/** An X25519 private key of age (`AGE-SECRET-KEY-1…`). */
export interface AgeIdentity {
  /** The matching public key as raw bytes. */
  recipient: Buffer
  /** Computes the Diffie-Hellman shared secret with the other party's public key. */
  agree(share: Buffer): Buffer
}

/**
 * Decodes an `age1…` recipient to its 32 raw bytes.
 *
 * @throws CONFIG_INVALID for plugin recipients and other key types, which only the age program supports.
 */
export function decodeRecipient(recipient: string): Buffer {
  const bytes = decodeBech32Key(recipient, 'age')
  if (bytes) return bytes
  const shown = abbreviateRecipient(recipient)
  throw new HoldfastError('CONFIG_INVALID', `Cannot rotate keys for ${shown}: existing backups can only be made readable for X25519 keys`, {
    object: shown,
    next: 'keep the old identity in encryption.identityFile, below the new one, for as long as you keep the older backups',
  })
}

/**
 * Reads the X25519 identities in a key file, ignoring comments and plugin identities.
 *
 * @throws KEY_MISSING if the file has none.
 */
export async function readAgeIdentities(file: string): Promise<AgeIdentity[]> {
  const lines = (await readKeyFile('identity', file)).split('\n').map((line) => line.trim())
  const found = lines.flatMap((line) => {
    const secret = decodeBech32Key(line.toLowerCase(), 'age-secret-key-')
    return secret ? [createIdentity(createPrivateKey({ key: Buffer.concat([PKCS8_PREFIX, secret]), format: 'der', type: 'pkcs8' }))] : []
  })
  if (found.length > 0) return found
  throw new HoldfastError('KEY_MISSING', `Cannot rotate keys with ${file}: it has no unencrypted X25519 identity of age`, {
    object: file,
    next: 'use an identityFile with AGE-SECRET-KEY-1… lines, without plugins or a passphrase',
  })
}

export function generateEphemeralKey(): { share: Buffer; agree(recipient: Buffer): Buffer } {
  const { privateKey } = generateKeyPairSync('x25519')
  const { recipient, agree } = createIdentity(privateKey)
  return { share: recipient, agree }
}

function createIdentity(key: KeyObject): AgeIdentity {
  const recipient = createPublicKey(key).export({ type: 'spki', format: 'der' }).subarray(SPKI_PREFIX.length)
  const publicKey = (raw: Buffer) => createPublicKey({ key: Buffer.concat([SPKI_PREFIX, raw]), format: 'der', type: 'spki' })
  // OpenSSL rejects low-order points, which would give a predictable secret.
  return { recipient, agree: (share) => diffieHellman({ privateKey: key, publicKey: publicKey(share) }) }
}

function decodeBech32Key(text: string, prefix: string): Buffer | undefined {
  const found = bech32.decodeUnsafe(text)
  if (!found || found.prefix !== prefix) return undefined
  const bytes = bech32.fromWordsUnsafe(found.words)
  return bytes && bytes.length === 32 ? Buffer.from(bytes) : undefined
}
