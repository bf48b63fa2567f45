/** Verifies restored Qdrant collections against the manifest's inventory and runs user-defined checks. */
import { readFile } from 'node:fs/promises'
import { HoldfastError, messageOf } from '../../core/errors.ts'
import type { Inventory, Manifest, VerificationCheck } from '../../core/records.ts'
import type { RestoredInstance, UserDefinedCheck } from '../job.ts'
import type { DriverContext } from '../../core/progress.ts'
import { collectionInfo, exactCount, getServerVersion } from './collections.ts'
import { getBackupVersion } from './load-collection.ts'
import { collectionInventoryKey, digestSettings, exportInventoryKey } from './manifest.ts'
import { getRecordedEndpoint, type QdrantScratchRecord, readScratch, sampleFilePath } from './restore.ts'
import { canonicalJson, compareSample, digestCollection, parseJson, pointsById, type QdrantPoint } from './points.ts'
import { type QdrantContext, type QdrantServer, withServer } from './client.ts'

export interface QdrantVerifyOptions {
  depth: 'restore' | 'full'
  checks: readonly UserDefinedCheck[]
}

export async function verify(
  work: QdrantContext,
  context: DriverContext,
  manifest: Manifest,
  { dir }: Pick<RestoredInstance, 'dir'>,
  { depth, checks }: QdrantVerifyOptions,
): Promise<VerificationCheck[]> {
  const scratch = await readScratch(dir)
  if (!scratch) return [{ name: 'engine', ok: false, expected: 'a restored point', actual: `nothing was restored by way of ${dir}` }]
  return withServer(work, getRecordedEndpoint(work, scratch), context.signal, async (server) => {
    const version = await getServerVersion(server)
    const results: VerificationCheck[] = [buildEngineCheck(manifest, version)]
    for (const [collection, name] of Object.entries(scratch.collections)) {
      const loaded = checkLoaded(collection, scratch)
      results.push(loaded)
      if (!loaded.ok) continue
      const compared = await compareCollection(server, {
        collection,
        name,
        expected: getExpectedFacts(manifest, collection, scratch.from),
        sample: scratch.from === 'export' ? [] : await readSampleFile(dir, collection),
        depth,
        sameVersion: version === getBackupVersion(manifest),
        batchSize: work.config.export.batchSize,
        onPoints: (points) => context.onProgress({ phase: `compare ${collection}`, parts: points }),
      })
      results.push(...compared)
    }
    for (const check of checks) results.push(await runUserCheck(server, scratch, check))
    return results
  })
}

const buildEngineCheck = (manifest: Manifest, version: string): VerificationCheck => ({
  name: 'engine',
  ok: true,
  expected: `answers, for snapshots of ${getBackupVersion(manifest)}`,
  actual: `answers, is ${version}`,
})

function checkLoaded(collection: string, { damaged }: QdrantScratchRecord): VerificationCheck {
  const problem = damaged[collection]
  return { name: `load of ${collection}`, ok: problem === undefined, expected: 'recovered', actual: problem ?? 'recovered' }
}

/** Returns the inventory entry to compare with. The export has its own counts and digests, because it is read after the snapshots. */
export function getExpectedFacts(
  { inventory = {} }: Manifest,
  collection: string,
  from: QdrantScratchRecord['from'],
): Record<string, string | number> {
  const facts = inventory[collectionInventoryKey(collection)] ?? {}
  if (from === 'snapshots') return facts
  const { 'points from': _, 'points to': __, ...rest } = facts
  return { ...rest, ...inventory[exportInventoryKey(collection)] }
}

async function readSampleFile(dir: string, collection: string): Promise<QdrantPoint[]> {
  const text = await readFile(sampleFilePath(dir, collection), 'utf8')
  return text
    .split('\n')
    .filter(Boolean)
    .map((line) => parseJson(line) as QdrantPoint)
}

async function runUserCheck(
  server: QdrantServer,
  { collections }: QdrantScratchRecord,
  check: UserDefinedCheck,
): Promise<VerificationCheck> {
  const collection = String(check['collection'])
  const name = collections[collection]
  const { expected, ask } = createUserCheck(check)
  try {
    const actual = name === undefined ? `no collection ${collection} was restored` : await ask(server, name)
    return { name: check.name, ok: actual === expected, expected, actual }
  } catch (error) {
    // A failed request fails the check.
    if (server.signal?.aborted || !(error instanceof HoldfastError)) throw error
    return { name: check.name, ok: false, expected, actual: messageOf(error) }
  }
}

interface UserCheck {
  expected: string
  ask(server: QdrantServer, name: string): Promise<string>
}

function createUserCheck(check: UserDefinedCheck): UserCheck {
  if (check['point'] !== undefined) return createPayloadCheck(check)
  const { atLeast = 1, atMost } = check as { atLeast?: number; atMost?: number }
  const expected = `${atLeast} ${atMost === undefined ? 'points or more' : `to ${atMost} points`}`
  return {
    expected,
    async ask(server, name) {
      const count = await exactCount(server, name, check['filter'] as Record<string, unknown> | undefined)
      return count >= atLeast && count <= (atMost ?? count) ? expected : `${count} points`
    },
  }
}

function createPayloadCheck({ point, payload = {} }: UserDefinedCheck): UserCheck {
  const wanted = payload as Record<string, unknown>
  return {
    expected: canonicalJson(wanted),
    async ask(server, name) {
      const [found] = await pointsById(server, name, [point as number | string])
      if (!found) return `no point ${String(point)}`
      return canonicalJson(Object.fromEntries(Object.keys(wanted).map((field) => [field, found.payload[field] ?? null])))
    },
  }
}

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
