/**
 * Reads and writes the index, a signed cache of recovery point summaries. Each update writes a new numbered version,
 * called a generation. The manifests remain the source of truth.
 */
import { z } from 'zod'
import { isIntegrityError, hasErrorCode } from '../../core/errors.ts'
import { type PointSummary, defineRecord } from '../../core/records/schemas.ts'
import { type Store, tolerateDeniedCleanup } from '../stores/store.ts'
import { indexPrefix, numberedKey, listKeyNumbers } from './layout.ts'
import {
  type CatalogContext,
  readRecord,
  signRecord,
  type CatalogProblem,
  type CatalogReadContext,
} from './signed-records.ts'

/**
 * The cached summary of one recovery point. `fingerprint` is a hash of the names, sizes and modification times of the
 * recovery point's metadata files. If that hash changes, the summary is stale.
 */
export type IndexEntry = z.infer<typeof entrySchema>
export interface IndexGeneration {
  number: number
  entries: IndexEntry[]
  /**
   * The errors of the index versions that were skipped as unreadable. `entries` comes from the newest readable version,
   * if any.
   */
  problems: CatalogProblem[]
}

const entrySchema = z.object({
  fingerprint: z.string(),
  // A shallow check is enough: the index is signed, and the fields were validated when the manifest was read.
  summary: z.custom<PointSummary>(
    (value) => value !== null && typeof value === 'object' && 'id' in value && 'source' in value,
  ),
})
const generationSchema = defineRecord('index', {
  number: z.number().int().positive(),
  at: z.iso.datetime(),
  entries: z.array(entrySchema),
})

const KEPT_GENERATIONS = 3

/**
 * Reads the newest valid generation (version) of the index, or returns an empty index if none is valid. Skips the
 * download if `cached` is still current. The result's `number` is always the highest stored generation number, even if
 * that generation is invalid.
 */
export async function readGeneration(context: CatalogReadContext, cached?: IndexGeneration): Promise<IndexGeneration> {
  const numbers = await listKeyNumbers(context.store, indexPrefix)
  const newest = numbers.at(-1) ?? 0
  if (cached?.number === newest) return cached
  const problems: CatalogProblem[] = []
  for (const number of numbers.slice(-KEPT_GENERATIONS).reverse()) {
    const key = numberedKey(indexPrefix, number)
    try {
      const { record } = await readRecord(context, generationSchema, key)
      if (record.number === number) return { number: newest, entries: record.entries, problems }
      problems.push({
        key,
        code: 'INTEGRITY',
        message: `${key} is stored under the wrong key: it is index generation ${record.number}`,
      })
    } catch (error) {
      // The index of a newer version is of no use here, and no problem either.
      if (hasErrorCode(error, 'UPGRADE_REQUIRED')) break
      // The index is optional. Report the problem and fall back to an older generation or the manifests.
      if (!isIntegrityError(error) && !hasErrorCode(error, 'NOT_FOUND')) throw error
      problems.push({ key, code: error.code, message: error.message })
    }
  }
  return { number: newest, entries: [], problems }
}

/**
 * Writes a new generation (version) of the index and deletes old ones. Returns undefined if another writer has already
 * used the number.
 */
export async function writeGeneration(
  context: CatalogContext,
  number: number,
  entries: IndexEntry[],
): Promise<IndexGeneration | undefined> {
  const record = { format: 'holdfast/v1', type: 'index', number, at: new Date().toISOString(), entries } as const
  const { bytes } = signRecord(context, generationSchema, record)
  const outcome = await context.store.put(numberedKey(indexPrefix, number), bytes, { ifAbsent: true })
  if (outcome === 'exists') return undefined
  await deleteOldGenerations(tolerateDeniedCleanup(context.store))
  return { number, entries, problems: [] }
}

/** Deletes all generations of the index except the newest three. */
export async function deleteOldGenerations(store: Store): Promise<void> {
  for (const old of (await listKeyNumbers(store, indexPrefix)).slice(0, -KEPT_GENERATIONS))
    await store.delete(numberedKey(indexPrefix, old))
}
