/** Verifies restored Qdrant collections against the manifest's inventory and runs user-defined checks. */
import { readFile } from 'node:fs/promises'
import { messageOf } from '../../core/errors.ts'
import type { Inventory, Manifest, VerificationCheck } from '../../core/records.ts'
import type { UserDefinedCheck, VerifyJob } from '../job.ts'
import { equalCheck, runCheck } from '../kit/checks.ts'
import { getHttpStatus, type QdrantServer } from './client.ts'
import { countPoints, getCollectionInfo, getServerVersion } from './collections.ts'
import type { QdrantSourceConfig } from './config.ts'
import { getBackupVersion } from './version-compatibility.ts'
import { collectionInventoryKey, digestSettings, exportInventoryKey } from './manifest.ts'
import { canonicalJson, digestCollection, getPoints, listSampleMismatches, parseJson, type QdrantPoint } from './sample-points.ts'
import { openRecordedServer, openScratchRecord, type ScratchRecord, sampleFilePath } from './restore.ts'

export async function verify(job: VerifyJob<QdrantSourceConfig>): Promise<VerificationCheck[]> {
  const record = await openScratchRecord(job.dir).read()
  if (!record) return [equalCheck('engine', 'a restored recovery point', `${job.dir} has no record of a restore`)]
  const server = await openRecordedServer(job, record)
  const expected = `a running server, for snapshots from version ${getBackupVersion(job.manifest)}`
  const checks: VerificationCheck[] = [{ name: 'engine', ok: true, expected, actual: `running version ${await getServerVersion(server)}` }]
  for (const [collection, name] of Object.entries(record.collections)) {
    checks.push(equalCheck(`load of ${collection}`, 'recovered', record.damaged[collection] ?? 'recovered'))
    if (record.damaged[collection] !== undefined) continue
    const sample = await readFile(sampleFilePath(job.dir, collection), 'utf8')
    checks.push(...(await compareCollection(job, server, { collection, name, isExport: record.isExport, sample })))
  }
  for (const check of job.checks) checks.push(await runUserCheck(server, record, check))
  return checks
}

/**
 * Returns the point count and digests that a backup recorded for a Qdrant collection.
 *
 * @param isExport - Selects the values of the collection's JSON export instead of its snapshot. The export is taken after the
 *   snapshot, so the values can differ.
 */
export function getExpectedFacts({ inventory = {} }: Manifest, collection: string, isExport: boolean): Inventory[string] {
  const facts = inventory[collectionInventoryKey(collection)] ?? {}
  if (!isExport) return facts
  const { 'points from': _, 'points to': __, ...rest } = facts
  return { ...rest, ...inventory[exportInventoryKey(collection)] }
}

interface CheckFields extends UserDefinedCheck {
  collection?: string
  point?: number | string
  payload?: Record<string, unknown>
  filter?: Record<string, unknown>
  atLeast?: number
  atMost?: number
}

function runUserCheck(server: QdrantServer, { collections }: ScratchRecord, check: CheckFields): Promise<VerificationCheck> {
  const { collection = '', point, payload = {}, filter, atLeast = 1, atMost } = check
  const range = `${atLeast} ${atMost === undefined ? 'points or more' : `to ${atMost} points`}`
  return runCheck(server, check.name, point === undefined ? range : canonicalJson(payload), async () => {
    const name = collections[collection]
    if (name === undefined) return `no collection ${collection} was restored`
    if (point === undefined) {
      const count = await countPoints(server, name, filter)
      return count >= atLeast && count <= (atMost ?? count) ? range : `${count} points`
    }
    const [found] = await getPoints(server, name, [point])
    if (!found) return `no point ${point}`
    return canonicalJson(Object.fromEntries(Object.keys(payload).map((field) => [field, found.payload[field] ?? null])))
  })
}

interface RestoredCollection {
  /** The collection's original name, as recorded in the backup. The restored collection is called `name`. */
  collection: string
  name: string
  isExport: boolean
  /**
   * A sample of the collection's points (Qdrant records) at backup time, as JSON lines, to compare with the restored collection. Empty if
   * the backup has no sample, or if the collection was restored from exported points instead of a snapshot.
   */
  sample: string
}

/** The HTTP statuses with which a server reports that it cannot read its data. An unreachable or busy server does not indicate damage. */
const DAMAGE_STATUSES = [400, 404, 500]
const MAX_MISMATCHES = 5

/** Compares a restored collection with the inventory. A read error that indicates damage fails one check, and the others still run. */
export async function compareCollection(
  { config, manifest, depth, onProgress }: Pick<VerifyJob<QdrantSourceConfig>, 'config' | 'manifest' | 'depth' | 'onProgress'>,
  server: QdrantServer,
  { collection, name, isExport, sample }: RestoredCollection,
): Promise<VerificationCheck[]> {
  const facts = getExpectedFacts(manifest, collection, isExport)
  // Another version may report more settings, and round vectors differently. The sample then covers the vectors.
  const isSameVersion = (await getServerVersion(server)) === getBackupVersion(manifest)
  const checks: VerificationCheck[] = []
  const check = async (checkName: string, read: () => Promise<{ expected: string; actual: string; ok?: boolean }>) => {
    const outcome = await read().catch((error: unknown) => {
      if (!DAMAGE_STATUSES.includes(getHttpStatus(error) ?? 0)) throw error
      return { expected: 'readable', actual: messageOf(error) }
    })
    checks.push({ name: checkName, ok: outcome.expected === outcome.actual, ...outcome })
  }

  await check(collectionInventoryKey(collection), async () => {
    const settings = digestSettings(await getCollectionInfo(server, name))
    const points = await countPoints(server, name)
    const fields = isSameVersion ? ['shape', 'schema', 'config'] : ['shape', 'schema']
    const describe = (count: unknown, digests: Inventory[string]) =>
      [`points ${count}`, ...fields.map((field) => `${field} ${String(digests[field]).slice(0, 16)}`)].join(', ')
    return { expected: describe(getExpectedCount(facts, points), facts), actual: describe(points, settings) }
  })
  const points = sample.split('\n').flatMap((line) => (line ? (parseJson(line) as QdrantPoint) : []))
  if (points.length > 0)
    await check(`sample of ${collection}`, async () => {
      const mismatches = await listSampleMismatches(server, name, points)
      const actual = [`${points.length - mismatches.length} points equal`, ...mismatches.slice(0, MAX_MISMATCHES)].join('; ')
      return { expected: `${points.length} points equal`, actual }
    })
  if (depth === 'full' && facts['payloads'] !== undefined)
    await check(`content of ${collection}`, async () => {
      const onPoints = (parts: number) => onProgress({ phase: `compare ${collection}`, parts })
      const content = await digestCollection(server, { collection: name, batchSize: config.export.batchSize, onPoints })
      const describe = ({ payloads, vectors }: Inventory[string]) => `payloads ${payloads}${isSameVersion ? `, vectors ${vectors}` : ''}`
      return { expected: describe(facts), actual: describe(content) }
    })
  await check(`state of ${collection}`, async () => {
    const { status, optimizer_status: optimizer } = await getCollectionInfo(server, name)
    const actual = `${status}, optimizer ${typeof optimizer === 'string' ? optimizer : optimizer.error}`
    return { ok: status !== 'red' && typeof optimizer === 'string', expected: 'green, optimizer ok', actual }
  })
  return checks
}

/**
 * Returns the number of points that a restored collection should have. If the collection changed during its snapshot, the backup recorded a
 * range, and any count within that range is accepted.
 */
function getExpectedCount({ points, 'points from': from, 'points to': to }: Inventory[string], actual: number) {
  if (typeof from !== 'number' || typeof to !== 'number') return points
  return actual >= from && actual <= to ? actual : `${from} to ${to}`
}
