/** Reads and writes annotations: the immutable verification, hold and key rotation records that are added to a published recovery point. */
import type { z } from 'zod'
import { errors } from '../../core/errors.ts'
import {
  type Hold,
  holdSchema,
  type KeyRotationRecord,
  keyRotationRecordSchema,
  type Manifest,
  type VerificationRecord,
  verificationRecordSchema,
} from '../../core/records.ts'
import type { RotatedHeaderLookup } from '../stream/rotated-header.ts'
import { readObject } from '../stores/store.ts'
import { mapConcurrently } from '../../process/concurrency.ts'
import { dataPrefix, holdsPrefix, manifestKey, parsePointKey, rotationsPrefix, timestampedKey, verificationsPrefix } from './layout.ts'
import { readManifest } from './manifests.ts'
import { type CatalogContext, misplacedRecordError, readRecord, signRecord } from './signed-records.ts'

interface Annotation {
  source: string
  id: string
}
type CatalogReadContext = Pick<CatalogContext, 'store' | 'verifier'>

/** Stores a verification record and returns its key. Idempotent. */
export function appendVerification(context: CatalogContext, verification: VerificationRecord): Promise<string> {
  return appendAnnotation(
    context,
    verificationRecordSchema,
    verification,
    verificationsPrefix(verification.source, verification.id),
    verification.completedAt,
  )
}

/** Stores a hold record and returns its key. A record with `held: false` releases earlier holds. */
export function addHold(context: CatalogContext, hold: Hold): Promise<string> {
  return appendAnnotation(context, holdSchema, hold, holdsPrefix(hold.source, hold.id), hold.at)
}

/** Stores a key rotation record, which lets its recipients decrypt the recovery point too. */
export function addKeyRotation(context: CatalogContext, note: KeyRotationRecord): Promise<string> {
  return appendAnnotation(context, keyRotationRecordSchema, note, rotationsPrefix(note.source, note.id), note.at)
}

/** Returns the verifications of a recovery point, oldest first. Throws if a record was altered, moved or signed with an unknown key. */
export async function listVerifications(context: CatalogReadContext, source: string, id: string): Promise<VerificationRecord[]> {
  return mapConcurrently(await listObjectKeys(context, verificationsPrefix(source, id)), (key) =>
    readVerification(context, source, id, key),
  )
}

export async function listHolds(context: CatalogReadContext, source: string, id: string): Promise<Hold[]> {
  return mapConcurrently(await listObjectKeys(context, holdsPrefix(source, id)), (key) => readHold(context, source, id, key))
}

export async function listKeyRotations(context: CatalogReadContext, source: string, id: string): Promise<KeyRotationRecord[]> {
  return mapConcurrently(await listObjectKeys(context, rotationsPrefix(source, id)), (key) => readKeyRotation(context, source, id, key))
}

export async function readVerification(context: CatalogReadContext, source: string, id: string, key: string): Promise<VerificationRecord> {
  const verification = await readAnnotation(context, verificationRecordSchema, key, { source, id })
  return requireMatchingTimestamp(key, verificationsPrefix(source, id), verification.completedAt, verification)
}

export async function readHold(context: CatalogReadContext, source: string, id: string, key: string): Promise<Hold> {
  const hold = await readAnnotation(context, holdSchema, key, { source, id })
  return requireMatchingTimestamp(key, holdsPrefix(source, id), hold.at, hold)
}

async function readKeyRotation(context: CatalogReadContext, source: string, id: string, key: string): Promise<KeyRotationRecord> {
  const note = await readAnnotation(context, keyRotationRecordSchema, key, { source, id })
  return requireMatchingTimestamp(key, rotationsPrefix(source, id), note.at, note)
}

async function readAnnotation<T extends Annotation>(
  context: CatalogReadContext,
  schema: z.ZodType<T>,
  key: string,
  { source, id }: Annotation,
): Promise<T> {
  const { record } = await readRecord(context, schema, key)
  if (record.source !== source || record.id !== id) throw misplacedRecordError(key, `it is about ${record.source} ${record.id}`)
  return record
}

/**
 * Throws INTEGRITY unless the key matches the signed timestamp. Otherwise, an old release copied to a newer key could lift a later hold.
 */
function requireMatchingTimestamp<T>(key: string, prefix: string, at: string, note: T): T {
  const stem = timestampedKey(prefix, at).replace(/\.json$/, '')
  if (key === `${stem}.json` || key.startsWith(`${stem}-`)) return note
  throw misplacedRecordError(key, `it is from ${at}`)
}

async function appendAnnotation<T extends object & Annotation>(
  context: CatalogContext,
  schema: z.ZodType<T>,
  note: T,
  prefix: string,
  at: string,
): Promise<string> {
  const { store } = context
  if (!(await store.head(manifestKey(note.source, note.id)))) {
    throw errors.notFound(`${note.source} has no recovery point ${note.id}`, {
      object: note.id,
      next: `holdfast point list ${note.source}`,
    })
  }
  const { bytes } = signRecord(context, schema, note)
  for (let attempt = 1; ; attempt++) {
    const key = timestampedKey(prefix, at, attempt)
    if ((await store.put(key, bytes, { ifAbsent: true })) === 'created' || (await readObject(store, key)).equals(bytes)) return key
  }
}

async function listObjectKeys(context: CatalogReadContext, prefix: string): Promise<string[]> {
  const keys: string[] = []
  for await (const { key } of context.store.list(prefix)) keys.push(key)
  return keys
}

type HeadersByKey = ReadonlyMap<string, string>

/**
 * Creates a lookup for the rotated age headers of artifacts. It reads the annotations of the recovery point that owns the object, lazily
 * and at most once.
 */
export function createRotatedHeaderLookup(context: CatalogReadContext): RotatedHeaderLookup {
  const points = new Map<string, Promise<(() => Promise<HeadersByKey>)[]>>()
  return async ({ key }) => {
    const point = parsePointKey(key)
    if (!point) return []
    const prefix = rotationsPrefix(point.source, point.id)
    const notes = points.get(prefix) ?? listHeaderLoaders(context, point, prefix)
    points.set(prefix, notes)
    return (await notes).map((read) => async () => (await read()).get(key))
  }
}

async function listHeaderLoaders(context: CatalogReadContext, { source, id }: { source: string; id: string }, prefix: string) {
  const keys = (await listObjectKeys(context, prefix)).reverse()
  return keys.map((key) => {
    let found: Promise<HeadersByKey> | undefined
    return () => (found ??= readKeyRotation(context, source, id, key).then(indexHeaders))
  })
}

const indexHeaders = ({ headers }: KeyRotationRecord): HeadersByKey => new Map(headers.map(({ key, header }) => [key, header]))

/** Returns the recipients that can decrypt a recovery point's own objects: the original recipients and all that key rotations added. */
export function listPointRecipients(
  { encryption }: Pick<Manifest, 'encryption'>,
  notes: readonly Pick<KeyRotationRecord, 'recipients'>[],
): string[] {
  return [...new Set([...encryption.recipients, ...notes.flatMap(({ recipients }) => recipients)])]
}

/** Returns the recipients that can decrypt every artifact, including those shared with parents. Empty if nothing is encrypted. */
export async function findCommonRecipients(context: CatalogReadContext, manifest: Manifest): Promise<string[]> {
  const encrypted = manifest.artifacts.filter(({ encryption }) => encryption === 'age')
  const owners = [...new Set(encrypted.flatMap(({ key }) => parsePointKey(key)?.id ?? []))]
  const each = await mapConcurrently(owners, async (id) => {
    const of = id === manifest.id ? manifest : (await readManifest(context, manifest.source, id)).manifest
    return listPointRecipients(of, await listKeyRotations(context, manifest.source, id))
  })
  return each.length === 0 ? [] : each.reduce((some, others) => some.filter((one) => others.includes(one)))
}

/** Returns the encrypted artifacts stored under this recovery point, excluding those shared with its parents. */
export function listOwnEncryptedArtifacts({ source, id, artifacts }: Pick<Manifest, 'source' | 'id' | 'artifacts'>): Manifest['artifacts'] {
  const own = dataPrefix(source, id)
  return artifacts.filter(({ key, encryption }) => encryption === 'age' && key.startsWith(own))
}
