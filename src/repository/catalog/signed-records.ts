/** Serializes signed JSON records, and validates their signature and schema when they are read. */
import type { z } from 'zod'
import type { ExpectedRecords } from '../../contract/expected-records.ts'
import {
  errors,
  HoldfastError,
  messageOf,
  hasErrorCode,
  ignoreErrorCodes,
  isUnusableRecordError,
  type ErrorCode,
} from '../../core/errors.ts'
import { readObject, type StoreReader, type Store } from '../stores/store.ts'
import { blake3Hex, canonicalBytes, type Signer, type Verifier } from './signing.ts'
import { listRequiredFeatures } from '../../core/records/record-features.ts'
import { describeUnknownFeatures, newerRecordError } from './newer-records.ts'
import { parsePointKey } from './layout.ts'
import { formatShortList } from '../../core/format.ts'

/** Remembers outside a repository which records it must have. A scope is a source, `SETS_SCOPE` or `AUDIT_SCOPE`. */
export interface RecordWitness {
  /** Throws TEMPORAL_UNREACHABLE. */
  read(scope: string): Promise<ExpectedRecords>
  /** Applies a change as `applyChange` does. Never throws, so that it cannot fail a backup or a recovery. */
  change(scope: string, change: ExpectedRecords): Promise<void>
}

/** The object store of a repository, and the keys that sign and verify its records. */
export interface CatalogContext {
  store: Store
  /** Signs new records. If the signer is absent, every operation that needs a signature throws. */
  signer?: Signer
  /**
   * The error from loading the configured signing key, if loading failed. Every write that needs a signature throws
   * this error.
   */
  signerError?: HoldfastError
  /** The configured ID of the repository. */
  repositoryId?: string
  /** Absent outside a worker. */
  witness?: RecordWitness
  verifier: Verifier
}

/** The part of a `CatalogContext` that is needed to read records. */
export interface CatalogReadContext {
  store: StoreReader
  verifier: Verifier
}

/**
 * Returns the context's signer. Throws KEY_MISSING if no signing key is configured, or CONFIG_INVALID if the key is
 * unusable.
 */
export function requireSigner({ signer, signerError }: CatalogContext): Signer {
  if (signer) return signer
  const next = 'set signing.privateKeyFile in holdfast.yaml'
  throw signerError ?? errors.keyMissing('Cannot sign a record: this worker has no signing key', { next })
}

/**
 * Validates a record, adds the features that its readers need, and signs it.
 *
 * @returns The bytes to store, their BLAKE3 digest and the signed record.
 * @throws KEY_MISSING if this worker has no signing key.
 */
export function signRecord<T extends object>(context: CatalogContext, schema: z.ZodType<T>, record: T) {
  // Validate the JSON form that readers will see, so that a bad record fails now and not during a restore.
  const valid = schema.parse(JSON.parse(JSON.stringify(record)))
  const features = listRequiredFeatures(valid)
  const signed: T = requireSigner(context).sign(features ? { ...valid, features } : valid)
  const bytes = canonicalBytes(signed)
  return { bytes, digest: blake3Hex(bytes), signed }
}

/**
 * Runs an optional write, and returns its error instead of throwing. Restores, verifications and listings use this
 * function, because they must work with read-only access.
 *
 * @returns The result of the write, or its error, such as a full disk, a read-only repository or a missing signing key.
 * @throws Any error that is not a HoldfastError.
 */
export async function writeIfPossible<T>(write: () => Promise<T>): Promise<{ written?: T; error?: HoldfastError }> {
  try {
    return { written: await write() }
  } catch (error) {
    if (error instanceof HoldfastError) return { error }
    throw error
  }
}

/**
 * Reads a record and validates its signature and schema.
 *
 * @returns The record, and the stored bytes with their BLAKE3 digest.
 * @throws NOT_FOUND, SIGNATURE_INVALID, INTEGRITY or UPGRADE_REQUIRED.
 */
export async function readRecord<T>({ store, verifier }: CatalogReadContext, schema: z.ZodType<T>, key: string) {
  return parseSignedRecord(verifier, schema, key, await readObject(store, key))
}

/** Parses the bytes of a stored record, and validates its signature and schema. `key` is used in error messages. */
export function parseSignedRecord<T>(verifier: Verifier, schema: z.ZodType<T>, key: string, bytes: Buffer) {
  const json = parseJsonObject(key, bytes)
  verifier.verify(json, key)
  const unknown = describeUnknownFeatures(json)
  const parsed = schema.safeParse(json, { reportInput: true })
  if (parsed.success && !unknown) return { record: parsed.data, bytes, digest: blake3Hex(bytes) }

  // Anyone with write access can copy a signed record over another one, which must not pass for the work of a newer
  // version.
  const issues = parsed.error?.issues ?? []
  const point = parsePointKey(key)
  if (issues.some(({ path }) => path.join() === 'type'))
    throw misplacedRecordError(key, `it has the type ${JSON.stringify(json['type'])}`)
  if (point && (point.source !== json['source'] || point.id !== json['id']))
    throw misplacedRecordError(key, `it belongs to ${json['source']} ${json['id']}`)

  // Every version validates a record before it signs it, so a mismatch of the schema does not indicate damage either.
  const reason = unknown ?? formatShortList(issues.map(describeIssue))
  throw newerRecordError(key, json, reason)
}

const describeIssue = ({ code, path, input, message }: z.core.$ZodIssue): string =>
  `${path.join('.')}: ${code === 'invalid_value' ? `the value ${JSON.stringify(input)} is unknown` : message}`

/** A record that could not be used, with its object key and error code. */
export interface CatalogProblem {
  key: string
  code: ErrorCode
  message: string
}

/**
 * Reads a record with the function `read`. If the record is invalid or needs a newer version, adds an entry to
 * `problems` instead of throwing.
 *
 * @returns The record, or undefined if it is invalid or no longer exists.
 */
export async function readOrReport<T>(
  problems: CatalogProblem[],
  key: string,
  read: () => Promise<T>,
): Promise<T | undefined> {
  try {
    return await read()
  } catch (error) {
    if (isUnusableRecordError(error)) problems.push({ key, code: error.code, message: error.message })
    else if (!hasErrorCode(error, 'NOT_FOUND')) throw error
    return undefined
  }
}

/** Returns the record at a key, or undefined if it is missing or invalid. Throws UPGRADE_REQUIRED. */
export async function findValidRecord<T>(
  context: CatalogReadContext,
  schema: z.ZodType<T>,
  key: string,
): Promise<T | undefined> {
  return (await readRecord(context, schema, key).catch(ignoreErrorCodes('NOT_FOUND', 'SIGNATURE_INVALID', 'INTEGRITY')))
    ?.record
}

/** Returns true if a record is intact, and only a newer version of Holdfast can read it. */
export const needsUpgrade = ({ code }: { code?: string }): boolean => code === 'UPGRADE_REQUIRED'

/** Creates the INTEGRITY error for a record whose content does not match its key. */
export function misplacedRecordError(key: string, reason: string): HoldfastError {
  return errors.integrity(`${key} is an invalid record: ${reason}`, { object: key })
}

function parseJsonObject(key: string, bytes: Buffer): Record<string, unknown> {
  try {
    const json: unknown = JSON.parse(bytes.toString('utf8'))
    if (json !== null && typeof json === 'object' && !Array.isArray(json)) return json as Record<string, unknown>
  } catch (error) {
    throw errors.integrity(`${key} is not JSON: ${messageOf(error)}`, { object: key, cause: error })
  }
  throw errors.integrity(`${key} is not a JSON object`, { object: key })
}
