/**
 * Parses and rewrites age file headers (C2SP age format) and X25519 keys, for key rotation.
 *
 * An age file's payload is encrypted with a file key, and the header holds that key encrypted for each recipient. A key
 * rotation writes a new header for the new recipients and leaves the payload unchanged. Readers use the new header if
 * they cannot decrypt the original.
 */
import {
  createCipheriv,
  createDecipheriv,
  createHmac,
  createPrivateKey,
  createPublicKey,
  diffieHellman,
  generateKeyPairSync,
  hkdfSync,
  type KeyObject,
  timingSafeEqual,
} from 'node:crypto'
import { Readable } from 'node:stream'
import { bech32 } from '@scure/base'
import { readKeyFile } from '../key-files.ts'
import { abbreviateRecipient } from '../../core/format.ts'
import { errors, isUnusableRecordError } from '../../core/errors.ts'
import type { StoreReader } from '../stores/store.ts'
import type { StoredObject } from '../../core/records/schemas.ts'
import { run } from '../../util/process/run.ts'

const VERSION_LINE = 'age-encryption.org/v1\n'
const X25519_HKDF_INFO = 'age-encryption.org/v1/X25519'
const FILE_KEY_BYTES = 16
/**
 * Maximum size of an age header, enough for several hundred recipients. A stream with a longer header is not treated as
 * an age file.
 */
const MAX_HEADER_BYTES = 64 * 1024
const NONCE = Buffer.alloc(12)
const AEAD_OPTIONS = { authTagLength: 16 } as const

/** Returns the length in bytes of the header at the start of `bytes`, or undefined if the header is incomplete. */
export function findHeaderLength(bytes: Buffer): number | undefined {
  const last = bytes.indexOf('\n--- ')
  const end = last < 0 ? -1 : bytes.indexOf('\n', last + 1)
  return end < 0 ? undefined : end + 1
}

/**
 * Reads the age header from the start of a stream. `rest` holds the bytes that were read beyond the header. `header` is
 * undefined if the stream is not an age file.
 */
async function takeHeader(chunks: AsyncIterator<Buffer>): Promise<{ header: Buffer | undefined; rest: Buffer }> {
  let taken = Buffer.alloc(0)
  while (taken.length < MAX_HEADER_BYTES) {
    const { value, done } = await chunks.next()
    if (done) break
    taken = Buffer.concat([taken, value])
    if (!startsWithVersionLine(taken)) break
    const length = findHeaderLength(taken)
    if (length !== undefined) return { header: taken.subarray(0, length), rest: taken.subarray(length) }
  }
  return { header: undefined, rest: taken }
}

const startsWithVersionLine = (bytes: Buffer): boolean => {
  const length = Math.min(bytes.length, VERSION_LINE.length)
  return bytes.subarray(0, length).equals(Buffer.from(VERSION_LINE.slice(0, length)))
}

/**
 * Reads the age header of a stored object without downloading the payload.
 *
 * @throws INTEGRITY if the object is not an age file.
 */
export async function readAgeHeader(store: StoreReader, key: string): Promise<Buffer> {
  const stream = await store.get(key)
  try {
    const { header } = await takeHeader(stream[Symbol.asyncIterator]())
    if (header) return header
  } finally {
    stream.destroy()
  }
  throw errors.integrity(`${key} is not an age file`, { object: key })
}

/**
 * Decrypts the file key in an age header. Returns undefined if none of the identities matches. `object` names the file
 * in error messages.
 *
 * @throws INTEGRITY if the header's MAC is wrong.
 */
export function unwrapFileKey(header: Buffer, identities: readonly AgeIdentity[], object: string): Buffer | undefined {
  for (const { share, body } of parseX25519Stanzas(header)) {
    for (const identity of identities) {
      const fileKey = decryptStanza(body, deriveWrapKey(identity.agree(share), share, identity.recipient))
      if (!fileKey) continue
      if (timingSafeEqual(computeHeaderMac(fileKey, header.subarray(0, findMacOffset(header))), parseHeaderMac(header)))
        return fileKey
      throw errors.integrity(`the header of ${object} was changed: its authentication code is wrong`, { object })
    }
  }
  return undefined
}

/**
 * Builds an age header that wraps the file key for exactly these recipients.
 *
 * @throws CONFIG_INVALID if a recipient is not an X25519 key.
 */
export function buildAgeHeader(fileKey: Buffer, recipients: readonly string[]): Buffer {
  const stanzas = recipients.map((recipient) => {
    const bytes = decodeRecipient(recipient)
    const { share, agree } = generateEphemeralKey()
    const cipher = createCipheriv('chacha20-poly1305', deriveWrapKey(agree(bytes), share, bytes), NONCE, AEAD_OPTIONS)
    const body = Buffer.concat([cipher.update(fileKey), cipher.final(), cipher.getAuthTag()])
    return `-> X25519 ${toUnpaddedBase64(share)}\n${toUnpaddedBase64(body)}\n`
  })
  const signed = Buffer.from(`${VERSION_LINE}${stanzas.join('')}---`)
  return Buffer.concat([signed, Buffer.from(` ${toUnpaddedBase64(computeHeaderMac(fileKey, signed))}\n`)])
}

/** The result of comparing an age header with the recipients that a record lists for it. */
export interface HeaderComparison {
  /** The recipients (`age1…`) of the given identities that open the header. */
  openedBy: string[]
  /** False if the header was certainly not written for exactly the listed recipients. */
  isAsListed: boolean
}

/**
 * Compares an age header with the recipients that a record lists for it. A header does not name its recipients, so this
 * can only count them, and try the given identities.
 *
 * @throws INTEGRITY if the header's MAC is wrong.
 */
export function compareHeader(
  header: Buffer,
  listed: readonly string[],
  identities: readonly AgeIdentity[],
  object: string,
): HeaderComparison {
  const openedBy = identities.filter((identity) => unwrapFileKey(header, [identity], object)).map(encodeRecipient)
  const count = listed.filter((recipient) => decodeBech32Key(recipient, 'age')).length
  const isAsListed =
    parseX25519Stanzas(header).length === count &&
    identities.map(encodeRecipient).every((own) => listed.includes(own) === openedBy.includes(own))
  return { openedBy, isAsListed }
}

const encodeRecipient = ({ recipient }: AgeIdentity): string => bech32.encode('age', bech32.toWords(recipient))

interface Stanza {
  share: Buffer
  body: Buffer
}

/**
 * Returns the X25519 stanzas of an age header. Each stanza holds the file key, encrypted for one recipient, and its
 * body fits on one line.
 */
function parseX25519Stanzas(header: Buffer): Stanza[] {
  const found = header.toString('latin1').matchAll(/^-> X25519 ([A-Za-z0-9+/]{43})\n([A-Za-z0-9+/]{43})$/gm)
  return [...found].map(([, share = '', body = '']) => ({
    share: Buffer.from(share, 'base64'),
    body: Buffer.from(body, 'base64'),
  }))
}

function decryptStanza(body: Buffer, key: Buffer): Buffer | undefined {
  const decipher = createDecipheriv('chacha20-poly1305', key, NONCE, AEAD_OPTIONS)
  decipher.setAuthTag(body.subarray(FILE_KEY_BYTES))
  try {
    return Buffer.concat([decipher.update(body.subarray(0, FILE_KEY_BYTES)), decipher.final()])
  } catch {
    // In the age format, a failed decryption is the only sign that a stanza is for another identity.
    return undefined
  }
}

const deriveWrapKey = (shared: Buffer, share: Buffer, recipient: Buffer): Buffer =>
  deriveKey(shared, Buffer.concat([share, recipient]), X25519_HKDF_INFO)

const computeHeaderMac = (fileKey: Buffer, signed: Buffer): Buffer =>
  createHmac('sha256', deriveKey(fileKey, Buffer.alloc(0), 'header'))
    .update(signed)
    .digest()

/** Returns the length of the part of an age header that the MAC covers. That part ends just after `---`. */
const findMacOffset = (header: Buffer): number => header.lastIndexOf('\n--- ') + '\n---'.length

/**
 * Returns the MAC in the header. A MAC of the wrong length is replaced by zeros, so that the comparison fails instead
 * of throwing.
 */
function parseHeaderMac(header: Buffer): Buffer {
  const mac = Buffer.from(header.subarray(findMacOffset(header)).toString('latin1').trim(), 'base64')
  return mac.length === 32 ? mac : Buffer.alloc(32)
}

function deriveKey(secret: Buffer, salt: Buffer, info: string): Buffer {
  return Buffer.from(hkdfSync('sha256', secret, salt, info, 32))
}

function toUnpaddedBase64(bytes: Buffer): string {
  return bytes.toString('base64').replace(/=+$/, '')
}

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
  throw errors.configInvalid(
    `Cannot rotate keys for ${shown}: existing backups can only be made readable for X25519 keys`,
    {
      object: shown,
      next: 'keep the old identity in encryption.identityFile, below the new one, for as long as you keep the older backups',
    },
  )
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
    return secret
      ? [createIdentity(createPrivateKey({ key: Buffer.concat([PKCS8_PREFIX, secret]), format: 'der', type: 'pkcs8' }))]
      : []
  })
  if (found.length > 0) return found
  throw errors.keyMissing(`Cannot rotate keys with ${file}: it has no unencrypted X25519 identity of age`, {
    object: file,
    next: 'use an identityFile with AGE-SECRET-KEY-1… lines, without plugins or a passphrase',
  })
}

function generateEphemeralKey(): { share: Buffer; agree(recipient: Buffer): Buffer } {
  const { privateKey } = generateKeyPairSync('x25519')
  const { recipient, agree } = createIdentity(privateKey)
  return { share: recipient, agree }
}

function createIdentity(key: KeyObject): AgeIdentity {
  const recipient = createPublicKey(key).export({ type: 'spki', format: 'der' }).subarray(SPKI_PREFIX.length)
  const publicKey = (raw: Buffer) =>
    createPublicKey({ key: Buffer.concat([SPKI_PREFIX, raw]), format: 'der', type: 'spki' })
  // OpenSSL rejects low-order points, which would give a predictable secret.
  return { recipient, agree: (share) => diffieHellman({ privateKey: key, publicKey: publicKey(share) }) }
}

function decodeBech32Key(text: string, prefix: string): Buffer | undefined {
  const found = bech32.decodeUnsafe(text)
  if (!found || found.prefix !== prefix) return undefined
  const bytes = bech32.fromWordsUnsafe(found.words)
  return bytes && bytes.length === 32 ? Buffer.from(bytes) : undefined
}

/**
 * Finds the age headers that key rotations added for an artifact. Returns one loader function per rotation, newest
 * first. A loader returns undefined if its rotation has no header for the artifact.
 */
export type RotatedHeaderLookup = (
  artifact: Pick<StoredObject, 'key'>,
) => Promise<readonly (() => Promise<string | undefined>)[]>

/** Matches the errors that age prints for an identity that is malformed or matches no recipient. */
export const WRONG_KEY_PATTERN =
  /no identity matched|unknown identity type|malformed secret key|failed to read ".*": error at line|age: error: reading "/

interface DecryptionOptions {
  identityFile: string
  signal?: AbortSignal
}

/**
 * Returns the encrypted stream with an age header that the identity can decrypt, using a header from a key rotation if
 * necessary. If no header matches, the original header is kept, so that age reports the error.
 */
export async function substituteDecryptableHeader(
  stream: Readable,
  rotatedHeaders: Awaited<ReturnType<RotatedHeaderLookup>>,
  { identityFile, signal }: DecryptionOptions,
): Promise<Readable> {
  if (rotatedHeaders.length === 0) return stream
  const chunks = (stream as AsyncIterable<Buffer>)[Symbol.asyncIterator]()
  const { header: own, rest } = await takeHeader(chunks)
  const canDecrypt = (header: Buffer) => canDecryptHeader(identityFile, header, signal)
  const rotated = own && !(await canDecrypt(own)) ? await findDecryptableHeader(rotatedHeaders, canDecrypt) : undefined
  const joined = Readable.from(prependChunks([rotated ?? own ?? Buffer.alloc(0), rest], chunks), { objectMode: false })
  // Consumers still receive errors. This handler keeps an error from crashing the worker after the consumer has stopped
  // reading.
  joined.on('error', () => {})
  return joined
}

/**
 * Returns the first age header that `canDecrypt` accepts among the headers that key rotations wrote, or undefined.
 * Corrupt headers are skipped, so that they cannot block a restore. If no header is accepted and one was corrupt,
 * throws that integrity error.
 */
async function findDecryptableHeader(
  rotatedHeaders: Awaited<ReturnType<RotatedHeaderLookup>>,
  canDecrypt: (header: Buffer) => Promise<boolean>,
): Promise<Buffer | undefined> {
  let problem: unknown
  for (const read of rotatedHeaders) {
    try {
      const header = await read()
      if (header !== undefined && (await canDecrypt(Buffer.from(header)))) return Buffer.from(header)
    } catch (error) {
      if (!isUnusableRecordError(error)) throw error
      problem ??= error
    }
  }
  if (problem) throw problem
  return undefined
}

/** Returns true if the private key in `identityFile` can decrypt the header of an age-encrypted file. */
async function canDecryptHeader(
  identityFile: string,
  header: Buffer,
  signal: AbortSignal | undefined,
): Promise<boolean> {
  // Without a payload, age always fails. Only its error message shows whether the key was wrong.
  const { stderr } = await run(
    { program: 'age', args: ['-d', '-i', identityFile], stdin: header },
    { accept: [0, 1], signal },
  )
  return !WRONG_KEY_PATTERN.test(stderr)
}

async function* prependChunks(first: Buffer[], chunks: AsyncIterator<Buffer>): AsyncGenerator<Buffer> {
  yield* first.filter(({ length }) => length > 0)
  yield* { [Symbol.asyncIterator]: () => chunks }
}
