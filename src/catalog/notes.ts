/** Reads and writes annotations: the immutable verification, hold and key rotation records that are added to a published recovery point. */
import type { z } from 'zod'
import { HoldfastError } from '../core/errors.ts'
import { type Hold, holdSchema, type KeyNote, keyNoteSchema, type Proof, proofSchema } from '../core/records.ts'
import { readAll } from '../storage/store.ts'
import { mapConcurrently } from './concurrent.ts'
import { holdsPrefix, manifestKey, proofsPrefix, rotationsPrefix, timedKey } from './keys.ts'
import { type CatalogContext, misplaced, readRecord, seal } from './records.ts'

interface Note {
  source: string
  id: string
}
type Reading = Pick<CatalogContext, 'store' | 'verifier'>

/** Stores a verification record and returns its key. Idempotent. */
export function appendProof(context: CatalogContext, proof: Proof): Promise<string> {
  return append(context, proofSchema, proof, proofsPrefix(proof.source, proof.id), proof.completedAt)
}

/** Stores a hold record and returns its key. A record with `held: false` releases earlier holds. */
export function addHold(context: CatalogContext, hold: Hold): Promise<string> {
  return append(context, holdSchema, hold, holdsPrefix(hold.source, hold.id), hold.at)
}

/** Stores a key rotation record, which lets its recipients decrypt the recovery point too. */
export function addKeys(context: CatalogContext, note: KeyNote): Promise<string> {
  return append(context, keyNoteSchema, note, rotationsPrefix(note.source, note.id), note.at)
}

/** Returns the verifications of a recovery point, oldest first. Throws if a record was altered, moved or signed with an unknown key. */
export async function proofsOf(context: Reading, source: string, id: string): Promise<Proof[]> {
  return mapConcurrently(await keysBelow(context, proofsPrefix(source, id)), (key) => readProof(context, source, id, key))
}

export async function holdsOf(context: Reading, source: string, id: string): Promise<Hold[]> {
  return mapConcurrently(await keysBelow(context, holdsPrefix(source, id)), (key) => readHold(context, source, id, key))
}

export async function keysOf(context: Reading, source: string, id: string): Promise<KeyNote[]> {
  return mapConcurrently(await keysBelow(context, rotationsPrefix(source, id)), (key) => readKeys(context, source, id, key))
}

export async function readProof(context: Reading, source: string, id: string, key: string): Promise<Proof> {
  const proof = await readNote(context, proofSchema, key, { source, id })
  return atItsTime(key, proofsPrefix(source, id), proof.completedAt, proof)
}

export async function readHold(context: Reading, source: string, id: string, key: string): Promise<Hold> {
  const hold = await readNote(context, holdSchema, key, { source, id })
  return atItsTime(key, holdsPrefix(source, id), hold.at, hold)
}

export async function readKeys(context: Reading, source: string, id: string, key: string): Promise<KeyNote> {
  const note = await readNote(context, keyNoteSchema, key, { source, id })
  return atItsTime(key, rotationsPrefix(source, id), note.at, note)
}

async function readNote<T extends Note>(context: Reading, schema: z.ZodType<T>, key: string, { source, id }: Note): Promise<T> {
  const { record } = await readRecord(context, schema, key)
  if (record.source !== source || record.id !== id) throw misplaced(key, `it is about ${record.source} ${record.id}`)
  return record
}

/**
 * Throws INTEGRITY unless the key matches the signed timestamp. Otherwise, an old release copied to a newer key could lift a later hold.
 */
function atItsTime<T>(key: string, prefix: string, at: string, note: T): T {
  const stem = timedKey(prefix, at).replace(/\.json$/, '')
  if (key === `${stem}.json` || key.startsWith(`${stem}-`)) return note
  throw misplaced(key, `it is from ${at}`)
}

async function append<T extends object & Note>(
  context: CatalogContext,
  schema: z.ZodType<T>,
  note: T,
  prefix: string,
  at: string,
): Promise<string> {
  const { store } = context
  if (!(await store.head(manifestKey(note.source, note.id)))) {
    throw new HoldfastError('NOT_FOUND', `${note.source} has no recovery point ${note.id}`, {
      object: note.id,
      next: `holdfast list ${note.source}`,
    })
  }
  const { bytes } = seal(context, schema, note)
  for (let attempt = 1; ; attempt++) {
    const key = timedKey(prefix, at, attempt)
    if ((await store.put(key, bytes, { ifAbsent: true })) === 'created' || (await readAll(store, key)).equals(bytes)) return key
  }
}

export async function keysBelow(context: Reading, prefix: string): Promise<string[]> {
  const keys: string[] = []
  for await (const { key } of context.store.list(prefix)) keys.push(key)
  return keys
}
