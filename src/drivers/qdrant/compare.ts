/** A collection that was restored beside what its point says of it: a result for each question, whatever is wrong. */
import { HoldfastError, messageOf } from '../../core/errors.ts'
import type { VerificationCheck, Inventory } from '../../core/records.ts'
import type { QdrantPoint } from './canonical.ts'
import { collectionInfo, exactCount } from './collections.ts'
import { collectionInventoryKey, digestSettings } from './facts.ts'
import { compareSample } from './sample.ts'
import { digestCollection } from './scroll.ts'
import type { QdrantServer } from './server.ts'

export interface CollectionComparison {
  /** The collection's name in the recovery point. `name` is its restored name. */
  collection: string
  name: string
  expected: Inventory[string]
  sample: readonly QdrantPoint[]
  depth: 'restore' | 'full'
  /** True if the server runs the same version as at backup time. Vectors and settings must then match exactly. */
  sameVersion: boolean
  batchSize: number
  onPoints(points: number): void
}

/** Compares a restored collection with the inventory. A read error that indicates damage fails one check, and the others still run. */
export async function compareCollection(server: QdrantServer, comparison: CollectionComparison): Promise<VerificationCheck[]> {
  const { collection } = comparison
  const checks = [
    { name: collectionInventoryKey(collection), ask: () => checkCountAndSettings(server, comparison) },
    { name: `sample of ${collection}`, ask: () => checkSample(server, comparison) },
    { name: `content of ${collection}`, ask: () => checkContent(server, comparison) },
    { name: `state of ${collection}`, ask: () => checkCollectionStatus(server, comparison) },
  ]
  const results: VerificationCheck[] = []
  for (const { name, ask } of checks) {
    const found = await ask().catch((error: unknown): CheckOutcome => {
      if (server.signal?.aborted || !isDamage(error)) throw error
      return { expected: 'readable', actual: messageOf(error) }
    })
    if (found) results.push({ name, ok: found.expected === found.actual, ...found })
  }
  return results
}

/** Returns true if the server cannot read its data. An unreachable or busy server does not indicate damage. */
function isDamage(error: unknown): boolean {
  const status = error instanceof HoldfastError ? error.details['status'] : undefined
  return status === 500 || status === 400 || status === 404
}

type CheckOutcome = { expected: string; actual: string; ok?: boolean } | undefined

async function checkCountAndSettings(server: QdrantServer, { name, expected, sameVersion }: CollectionComparison): Promise<CheckOutcome> {
  const settings = digestSettings(await collectionInfo(server, name))
  const points = await exactCount(server, name)
  const { 'points from': from, 'points to': to } = expected
  const range = typeof from === 'number' && typeof to === 'number' ? { from, to } : undefined
  const fields = ['shape', 'schema', ...(sameVersion ? ['config'] : [])] as (keyof typeof settings)[]
  const describe = (count: string, facts: Record<string, unknown>) =>
    [`points ${count}`, ...fields.map((field) => `${field} ${String(facts[field]).slice(0, 16)}`)].join(', ')
  const fits = range && points >= range.from && points <= range.to
  const wanted = range ? (fits ? String(points) : `${range.from} to ${range.to}`) : String(expected['points'])
  return { expected: describe(wanted, expected), actual: describe(String(points), settings) }
}

async function checkSample(server: QdrantServer, { name, sample }: CollectionComparison): Promise<CheckOutcome> {
  if (sample.length === 0) return undefined
  const { equal, problems } = await compareSample(server, name, sample)
  return { expected: `${sample.length} points equal`, actual: `${equal} points equal${problems.map((one) => `; ${one}`).join('')}` }
}

/**
 * Compares the digests of all payloads and vectors. Skips vectors on another server version, which may round them differently; the sample
 * covers those.
 */
async function checkContent(
  server: QdrantServer,
  { name, expected, depth, sameVersion, batchSize, onPoints }: CollectionComparison,
): Promise<CheckOutcome> {
  if (depth !== 'full' || expected['payloads'] === undefined) return undefined
  const actual = await digestCollection(server, { collection: name, batchSize, onPoints })
  const describe = ({ payloads, vectors }: Record<string, unknown>) => `payloads ${payloads}${sameVersion ? `, vectors ${vectors}` : ''}`
  return { expected: describe(expected), actual: describe({ ...actual }) }
}

/** Checks the collection and optimizer status that Qdrant reports. */
async function checkCollectionStatus(server: QdrantServer, { name }: CollectionComparison): Promise<CheckOutcome> {
  const { status, optimizer_status: optimizer } = await collectionInfo(server, name)
  const actual = `${status}, optimizer ${typeof optimizer === 'string' ? optimizer : messageOf(optimizer.error)}`
  return { ok: status !== 'red' && typeof optimizer === 'string', expected: 'green, optimizer ok', actual }
}
