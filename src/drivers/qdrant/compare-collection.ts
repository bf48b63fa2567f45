/** Compares a restored Qdrant collection with the inventory and the recorded settings of its recovery point. */
import { messageOf } from '../../core/errors.ts'
import type { Inventory, Manifest, VerificationCheck } from '../../core/records/schemas.ts'
import type { VerifyJob } from '../../driver-kit/job.ts'
import { getHttpStatus } from './client.ts'
import { type CollectionCopy, listOverriddenSettings, openCopyReader, withoutLimits } from './collection-copy.ts'
import { getCollectionInfo, getServerVersion } from './collections.ts'
import type { QdrantSourceConfig } from './config.ts'
import { collectionInventoryKey, exportInventoryKey } from './manifest.ts'
import { digestPoints, listMismatches, MAX_MISMATCHES, parseJson, type QdrantPoint } from './sample-points.ts'
import { describeSettings, diffSettings, formatDifferences, type SettingDifference } from './settings.ts'
import { formatShardKey, getShardLayout, groupShards, type QdrantShard, readCollectionSettings } from './shards.ts'
import { getBackupVersion } from './version-compatibility.ts'

type CompareJob = Pick<VerifyJob<QdrantSourceConfig>, 'config' | 'manifest' | 'depth' | 'onProgress'>
type Outcome = { expected: string; actual: string; ok?: boolean }

/** How a copy was loaded. */
interface CopyOrigin {
  isExport: boolean
  /** The stored sample of points, as JSON lines. Empty if the backup has no sample, or if the export was loaded. */
  sample: string
}

/**
 * Returns the point count and digests that a backup recorded for a Qdrant collection.
 *
 * @param isExport - Selects the values of the export, which is taken after the snapshot and can differ from it.
 */
export const getExpectedFacts = (
  { inventory = {} }: Manifest,
  collection: string,
  isExport: boolean,
): Inventory[string] => inventory[(isExport ? exportInventoryKey : collectionInventoryKey)(collection)] ?? {}

/**
 * True if the server reports that it cannot read or accept the data. An unreachable or overloaded server does not
 * indicate damage.
 */
export const isDataError = (error: unknown): boolean =>
  [400, 404, 422, 500].includes(getHttpStatus(error) ?? 0) &&
  !/timed out|timeout error|no space left|not enough.*space|max collections|quota/i.test(messageOf(error))

/** Runs one comparison. A read error that indicates damage fails the check, so that the other checks still run. */
async function check(
  id: string,
  object: string,
  name: string,
  read: () => Promise<Outcome>,
): Promise<VerificationCheck> {
  const outcome = await read().catch((error: unknown) => toUnreadable(error))
  return { id, object, name, ok: outcome.expected === outcome.actual, ...outcome }
}

function toUnreadable(error: unknown): Outcome {
  if (!isDataError(error)) throw error
  return { expected: 'readable', actual: messageOf(error) }
}

/** Compares the points, settings and state of a copy that no application uses. */
export async function compareCollection(
  job: CompareJob,
  copy: CollectionCopy,
  origin: CopyOrigin,
): Promise<VerificationCheck[]> {
  const { nodes, collection } = copy
  const checks = await withoutLimits(copy, () => comparePoints(job, copy, origin)).catch((error: unknown) => [
    {
      id: 'point-count',
      object: collection,
      name: collectionInventoryKey(collection),
      ok: false,
      ...toUnreadable(error),
    },
  ])
  const settings = await check('settings', collection, `settings of ${collection}`, async () => {
    // The server fills unset settings with its own defaults.
    const isDefault = ({ path, expected }: SettingDifference) =>
      expected === null && !/^(payload_schema|shards)\./.test(path)
    const differences = (await listSettingDifferences(job.manifest, copy)).filter(
      (difference) => !isDefault(difference),
    )
    return { expected: 'as recorded', actual: formatDifferences(differences) || 'as recorded' }
  })
  const state = await check('state', collection, `state of ${collection}`, async () => {
    const infos = await Promise.all(copy.names.map((name) => getCollectionInfo(nodes[0], name)))
    const broken = infos.find(
      ({ status, optimizer_status }) => status === 'red' || typeof optimizer_status !== 'string',
    )
    const { status, optimizer_status: optimizer = 'ok' } = broken ?? infos[0] ?? {}
    const actual = `${status}, optimizer ${typeof optimizer === 'string' ? optimizer : optimizer.error}`
    return { ok: !broken, expected: 'green, optimizer ok', actual }
  })
  return [...checks, settings, state]
}

/** Lists the settings, payload indexes and shard keys in which a copy differs from the recovery point. */
export async function listSettingDifferences(manifest: Manifest, copy: CollectionCopy): Promise<SettingDifference[]> {
  const { nodes, name, recorded, isSplit } = copy
  const countShards = (shards: readonly QdrantShard[]) =>
    Object.fromEntries(
      groupShards(isSplit ? [] : shards).map(({ key, shards: { length } }) => [formatShardKey(key), length]),
    )
  const { shards } = await getShardLayout(nodes[0], name)
  const actual = { ...describeSettings(await readCollectionSettings(nodes, name)), shards: countShards(shards) }
  const differences = diffSettings({ ...describeSettings(recorded), shards: countShards(recorded.shards) }, actual)
  const overridden = listOverriddenSettings(copy)
  // Another version has other settings, so only the structure is compared.
  const isSameVersion = (await getServerVersion(nodes[0])) === getBackupVersion(manifest)
  const isStructure = (path: string) => /^(shards\.|payload_schema\.[^.]*$)|\.(size|distance|data_type)$/.test(path)
  return differences.filter(({ path }) => !overridden.includes(path) && (isSameVersion || isStructure(path)))
}

/**
 * Compares the number of points, the sample and, at depth `full`, the digests. Keeps to the collection's current
 * limits.
 *
 * If clients wrote during the snapshot, its exact contents are unknown: any point may have been deleted or changed for
 * a moment. Such a snapshot must be readable, and must have at least half of the fewest points that were observed, and
 * half of the sample.
 */
export async function comparePoints(
  job: CompareJob,
  copy: CollectionCopy,
  { isExport, sample }: CopyOrigin,
): Promise<VerificationCheck[]> {
  const { collection } = copy
  const facts = getExpectedFacts(job.manifest, collection, isExport)
  const isBusy = facts['points'] === undefined
  const reader = await openCopyReader(copy)
  const counted = await check('point-count', collection, collectionInventoryKey(collection), async () => {
    const count = await reader.count()
    if (!isBusy) return { expected: `points ${facts['points']}`, actual: `points ${count}` }
    const minimum = Math.floor(Number(facts['points from']) / 2)
    const expected = `points ${minimum} or more (${facts['points from']} to ${facts['points to']} while clients were writing)`
    return { ok: count >= minimum, expected, actual: `points ${count}` }
  })
  const checks = [counted]
  const points = sample.split('\n').flatMap((line) => (line ? (parseJson(line) as QdrantPoint) : []))
  const compareSample = async (): Promise<Outcome> => {
    const mismatches = listMismatches(points, await reader.get(points))
    const equal = points.length - mismatches.length
    const minimum = isBusy ? Math.floor(points.length / 2) : points.length
    const actual = [`${equal} points equal`, ...mismatches.slice(0, MAX_MISMATCHES)].join('; ')
    return {
      ok: equal >= minimum,
      expected: `${isBusy ? `at least ${minimum} of ` : ''}${points.length} points equal`,
      actual,
    }
  }
  if (points.length > 0) checks.push(await check('sample', collection, `sample of ${collection}`, compareSample))
  const compareContent = async (): Promise<Outcome> => {
    const onPoints = (parts: number) => job.onProgress({ phase: `compare ${collection}`, parts })
    const content = await digestPoints(reader.scroll(job.config.export.batchSize, onPoints))
    if (isBusy)
      return {
        ok: true,
        expected: 'readable; no digest, because clients were writing',
        actual: `${content.points} points read`,
      }
    // Another version may round vectors differently, and so may a write. The sample or the load of the export then
    // covers the vectors.
    const hasExactVectors = !isExport && (await getServerVersion(copy.nodes[0])) === getBackupVersion(job.manifest)
    const describe = ({ payloads, vectors }: Inventory[string]) =>
      `payloads ${payloads}${hasExactVectors ? `, vectors ${vectors}` : ''}`
    return { expected: describe(facts), actual: describe(content) }
  }
  if (job.depth === 'full' && (isBusy || facts['payloads'] !== undefined))
    checks.push(await check('contents', collection, `content of ${collection}`, compareContent))
  return checks
}
