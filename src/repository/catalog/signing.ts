/**
 * Computes the canonical JSON, digests and Ed25519 signatures of records. A signature covers every field except
 * `signature`.
 */
import {
  createPrivateKey,
  createPublicKey,
  generateKeyPairSync,
  hkdfSync,
  type KeyObject,
  sign,
  verify,
} from 'node:crypto'
import { blake3 } from '@napi-rs/blake-hash'
import canonicalize from 'canonicalize'
import { errors, type HoldfastError, messageOf } from '../../core/errors.ts'
import { type Signature, signatureSchema } from '../../core/records/schemas.ts'

/** Signs records with one private key. */
export interface Signer {
  readonly keyId: string
  /** Returns the record with a new signature, replacing any existing one. Deterministic. */
  sign<T extends object>(record: T): T & { signature: Signature }
  /**
   * Derives 32 secret bytes from the private key. Every worker that publishes backups has that key, and no repository
   * contains it.
   */
  deriveSecret(purpose: string): Buffer
}

/** Checks record signatures against the configured public keys. */
export interface Verifier {
  /**
   * Verifies a record's signature and returns the ID of the signing key. Throws SIGNATURE_INVALID if the signature is
   * missing, wrong or from an unknown key. `object` names the record in the error message.
   */
  verify(record: object, object: string): string
  /** Returns true if a public key with this ID is configured. */
  trusts(keyId: string): boolean
}

/** The fixed DER bytes that precede the 32 raw key bytes in an encoded Ed25519 public key (SubjectPublicKeyInfo). */
const SPKI_PREFIX = Buffer.from('302a300506032b6570032100', 'hex')

/**
 * Creates a signer. `file` is used only in error messages.
 *
 * @throws CONFIG_INVALID unless the key is an Ed25519 key in PKCS#8 PEM format.
 */
export function createSigner({ keyId, privateKeyPem, file }: KeyLabel & { privateKeyPem: string }): Signer {
  const key = parsePrivateKey(privateKeyPem, { keyId, file })
  return {
    keyId,
    deriveSecret: (purpose) =>
      Buffer.from(hkdfSync('sha256', key.export({ type: 'pkcs8', format: 'der' }), '', purpose, 32)),
    sign(record) {
      const unsigned = withoutSignature(record)
      const value = sign(null, canonicalBytes(unsigned), key).toString('base64')
      return { ...unsigned, signature: { keyId, algorithm: 'ed25519', value } } as never
    },
  }
}

/**
 * Creates a verifier.
 *
 * @param publicKeys - Maps each key ID to its 32 raw bytes in base64, as in the configuration.
 * @throws CONFIG_INVALID if a key has the wrong length.
 */
export function createVerifier(publicKeys: Record<string, string>): Verifier {
  const keys = new Map(Object.entries(publicKeys).map(([keyId, raw]) => [keyId, parsePublicKey(keyId, raw)]))
  return {
    trusts: (keyId) => keys.has(keyId),
    verify(record, object) {
      const { signature: found } = record as { signature?: { algorithm?: unknown } }
      if (found?.algorithm && found.algorithm !== 'ed25519')
        throw invalidSignatureError(
          object,
          'its signature has an unknown algorithm. If a newer version wrote it, upgrade Holdfast',
        )
      const signature = signatureSchema.safeParse(found)
      if (!signature.success) throw invalidSignatureError(object, 'it has no signature')
      const { keyId, value } = signature.data
      const key = keys.get(keyId)
      if (!key)
        throw invalidSignatureError(
          object,
          `it is signed with the key "${keyId}", which is not among the trusted public keys`,
        )
      const unsigned = withoutSignature(record)
      const isSigned = (bytes: Buffer) => verify(null, bytes, key, Buffer.from(value, 'base64'))
      // Fast path: a record parsed from canonical JSON is already in canonical order, and canonicalizing it again takes
      // 20 times as long.
      if (!isSigned(Buffer.from(JSON.stringify(unsigned))) && !isSigned(canonicalBytes(unsigned)))
        throw invalidSignatureError(
          object,
          `it was changed after it was signed with the key "${keyId}", or another key signed it`,
        )
      return keyId
    },
  }
}

/**
 * Generates an Ed25519 key pair: a PKCS#8 PEM for the worker's key file, and the raw public key in base64 for the
 * configuration.
 */
export function generateSigningKey(): { privateKeyPem: string; publicKey: string } {
  const { privateKey } = generateKeyPairSync('ed25519')
  return {
    privateKeyPem: privateKey.export({ type: 'pkcs8', format: 'pem' }).toString(),
    publicKey: exportPublicKey(privateKey),
  }
}

/**
 * Derives the public key from a private key. Returns the raw bytes in base64, the format that the configuration uses.
 *
 * @throws CONFIG_INVALID unless the key is an Ed25519 key in PKCS#8 PEM format.
 */
export function derivePublicKey(privateKeyPem: string, label: KeyLabel): string {
  return exportPublicKey(parsePrivateKey(privateKeyPem, label))
}

function exportPublicKey(privateKey: KeyObject): string {
  return createPublicKey(privateKey)
    .export({ type: 'spki', format: 'der' })
    .subarray(SPKI_PREFIX.length)
    .toString('base64')
}

/** Identifies a key in error messages. */
interface KeyLabel {
  keyId: string
  file?: string
}

function parsePrivateKey(pem: string, { keyId, file }: KeyLabel): KeyObject {
  const problem = `the private signing key "${keyId}"${file === undefined ? '' : ` in ${file}`} is not an ed25519 key in PKCS#8 PEM format`
  const next = 'use the right file, or create a new key: holdfast keys generate <file> --id <name>'
  try {
    const key = createPrivateKey(pem)
    if (key.asymmetricKeyType === 'ed25519') return key
  } catch (error) {
    throw errors.configInvalid(`${problem}: ${messageOf(error)}`, { object: keyId, next })
  }
  throw errors.configInvalid(`${problem}: it has another type`, { object: keyId, next })
}

function parsePublicKey(keyId: string, raw: string): KeyObject {
  const bytes = Buffer.from(raw, 'base64')
  if (bytes.length !== 32) {
    const message = `the public signing key "${keyId}" is not an ed25519 key in base64: it has ${bytes.length} bytes instead of 32`
    const next = 'copy it from signing.publicKeys of the worker that signs: 44 characters, ending with "="'
    throw errors.configInvalid(message, { object: keyId, next })
  }
  return createPublicKey({ key: Buffer.concat([SPKI_PREFIX, bytes]), format: 'der', type: 'spki' })
}

function invalidSignatureError(object: string, reason: string): HoldfastError {
  return errors.signatureInvalid(`Cannot trust ${object}: ${reason}`, { object })
}

function withoutSignature(record: object): object {
  const { signature: _, ...rest } = record as { signature?: unknown }
  return rest
}

/**
 * Serializes a record as canonical JSON (RFC 8785), so that signatures and digests are reproducible.
 *
 * @throws TypeError if the value has no JSON representation.
 */
export function canonicalBytes(record: unknown): Buffer {
  const text = canonicalize(record)
  if (text === undefined)
    throw new TypeError('a record must be JSON: objects, arrays, strings, finite numbers, true, false, null')
  return Buffer.from(text)
}

/** Returns the BLAKE3 digest as a hex string, the form used in all records. */
export function blake3Hex(bytes: Uint8Array): string {
  return blake3(bytes).toString('hex')
}
