/** The index: a signed cache of recovery point summaries, written in numbered generations. The manifests remain the source of truth. */
import { z } from 'zod'
import { isIntegrityError } from '../../core/errors.ts'
import type { PointSummary } from '../../core/records.ts'
import { signatureSchema } from '../../core/records.ts'
import { indexPrefix, numberedKey, parseKeyNumber } from './layout.ts'
import { type CatalogContext, isNotFoundError, readRecord, signRecord } from './signed-records.ts'

/** A cached summary. It is valid while `fingerprint` matches the objects that it was computed from. */
export interface IndexEntry {
  fingerprint: string
  summary: PointSummary
}
export interface IndexGeneration {
  number: number
  entries: IndexEntry[]
  /** Generations that were skipped because they are invalid or missing. */
  problems: CatalogProblem[]
}
/** A record that could not be used, with its object key and error code. */
export interface CatalogProblem {
  key: string
  code: string
  message: string
}

const entrySchema = z.object({
  fingerprint: z.string(),
  // A shallow check is enough: the index is signed, and the fields were validated when the manifest was read.
  summary: z.custom<PointSummary>((value) => value !== null && typeof value === 'object' && 'id' in value && 'source' in value),
})
const generationSchema = z.looseObject({
  format: z.literal('holdfast/v1'),
  type: z.literal('index'),
  number: z.number().int().positive(),
  at: z.iso.datetime(),
  entries: z.array(entrySchema),
  signature: signatureSchema.optional(),
})

const KEPT_GENERATIONS = 3

/**
 * Returns the entries of the newest valid generation, or no entries, with the highest generation number. Returns `known` if it is still the
 * newest.
 */
export async function readGeneration(
  context: Pick<CatalogContext, 'store' | 'verifier'>,
  known?: IndexGeneration,
): Promise<IndexGeneration> {
  const numbers = await listGenerationNumbers(context)
  if (known && known.number === (numbers.at(-1) ?? 0)) return known
  const problems: CatalogProblem[] = []
  for (const number of numbers.slice(-KEPT_GENERATIONS).reverse()) {
    const key = numberedKey(indexPrefix, number)
    try {
      const { record } = await readRecord(context, generationSchema, key)
      if (record.number === number) return { number: numbers.at(-1) ?? 0, entries: record.entries, problems }
      problems.push({ key, code: 'INTEGRITY', message: `${key} is generation ${record.number}` })
    } catch (error) {
      // The index is optional. Report the problem and fall back to an older generation or the manifests.
      if (!isIntegrityError(error) && !isNotFoundError(error)) throw error
      problems.push({ key, code: error.code, message: error.message })
    }
  }
  return { number: numbers.at(-1) ?? 0, entries: [], problems }
}

/** Writes a generation and deletes old ones. Returns undefined if another writer has already used the number. */
export async function writeGeneration(
  context: CatalogContext,
  number: number,
  entries: IndexEntry[],
): Promise<IndexGeneration | undefined> {
  const { bytes } = signRecord(context, generationSchema, {
    format: 'holdfast/v1',
    type: 'index',
    number,
    at: new Date().toISOString(),
    entries,
  })
  const outcome = await context.store.put(numberedKey(indexPrefix, number), bytes, { ifAbsent: true })
  if (outcome === 'exists') return undefined
  for (const old of (await listGenerationNumbers(context)).slice(0, -KEPT_GENERATIONS))
    await context.store.delete(numberedKey(indexPrefix, old))
  return { number, entries, problems: [] }
}

async function listGenerationNumbers({ store }: Pick<CatalogContext, 'store'>): Promise<number[]> {
  const numbers: number[] = []
  for await (const { key } of store.list(indexPrefix)) {
    const number = parseKeyNumber(indexPrefix, key)
    if (number !== undefined) numbers.push(number)
  }
  return numbers
}
