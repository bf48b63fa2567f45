/** Compares and applies the settings of a Qdrant collection, and lifts the limits that would reject a load. */
import type { Schemas } from '@qdrant/js-client-rest'
import type { QdrantServer } from './client.ts'
import { type CollectionSettings, getCollectionInfo, SLOW } from './collections.ts'
import { canonicalJson, digestJson, isSamePayload } from './sample-points.ts'

type CollectionConfig = CollectionSettings['config']

/** The two settings of a collection that can reject or block a load. */
export interface CollectionLimits {
  /** `strict_mode_config.enabled`. Qdrant keeps the individual limits while this is false. */
  isStrict: boolean
  /** `optimizer_config.prevent_unoptimized`, which hides new points until they are indexed. */
  isDeferring: boolean
}

export const NO_LIMITS: CollectionLimits = { isStrict: false, isDeferring: false }

/** Returns the limits of strict mode. The result is empty if strict mode is off. */
export function getStrictMode(config: CollectionConfig): Schemas['StrictModeConfigOutput'] {
  const strict = (config.strict_mode_config ?? {}) as Schemas['StrictModeConfigOutput']
  return strict.enabled ? strict : {}
}

export const getLimits = (config: CollectionConfig): CollectionLimits => ({
  isStrict: getStrictMode(config).enabled === true,
  isDeferring: config.optimizer_config.prevent_unoptimized === true,
})

/** Turns the limits of a collection on or off. Sends no update if they already match. */
export async function setLimits(
  server: QdrantServer,
  collection_name: string,
  { isStrict, isDeferring }: CollectionLimits,
): Promise<void> {
  const current = getLimits((await getCollectionInfo(server, collection_name)).config)
  const changes = {
    ...(current.isStrict !== isStrict && { strict_mode_config: { enabled: isStrict } }),
    ...(current.isDeferring !== isDeferring && { optimizers_config: { prevent_unoptimized: isDeferring } }),
  }
  if (Object.keys(changes).length === 0) return
  await server.request(`the limits of ${collection_name}`, 'updateCollection', { collection_name, ...changes }, SLOW)
}

/**
 * Applies the settings that Qdrant accepts only in an update. A new collection lacks them, even if it was created from
 * a snapshot.
 */
export async function applyReadFanOut(
  server: QdrantServer,
  collection_name: string,
  { params }: CollectionConfig,
): Promise<void> {
  const { read_fan_out_factor, read_fan_out_delay_ms } = params
  if ((read_fan_out_factor ?? read_fan_out_delay_ms ?? null) === null) return
  const body = { collection_name, params: { read_fan_out_factor, read_fan_out_delay_ms } }
  await server.request(`the settings of ${collection_name}`, 'updateCollection', body, SLOW)
}

/** Converts the settings that Qdrant reports to the request that creates such a collection. */
export function toCreateRequest({
  params,
  optimizer_config,
  ...sections
}: CollectionConfig): Schemas['CreateCollection'] {
  const { read_fan_out_factor: _, read_fan_out_delay_ms: __, ...creatable } = params
  // Qdrant reports this section as `optimizer_config` but accepts it as `optimizers_config`.
  return { ...creatable, ...sections, optimizers_config: optimizer_config } as Schemas['CreateCollection']
}

/**
 * Returns the settings in a comparable form. An index's point count is left out, because it is too high after a point
 * is overwritten.
 */
export function describeSettings({ config, payload_schema }: CollectionSettings) {
  const indexes = Object.entries(payload_schema).map(([field, index]) => {
    // A node without a replica reports the long form. It is the only node to ask if `scratch.url` names one node of a
    // cluster.
    const { stopwords } = (index?.params ?? {}) as { stopwords?: unknown }
    const params =
      typeof stopwords === 'string' ? { ...index?.params, stopwords: { languages: [stopwords] } } : index?.params
    return [field, { data_type: index?.data_type, params }]
  })
  return { ...config, payload_schema: Object.fromEntries(indexes) as Record<string, unknown> }
}

/**
 * Returns a digest of the settings that determine which points a collection accepts: its vectors and its sharding
 * method.
 */
export function digestShape({ params }: CollectionConfig): string {
  const vectors = Object.entries(getDenseVectors(params)).map(([name, { size, distance, multivector_config }]) => [
    name,
    { size, distance, isMulti: Boolean(multivector_config) },
  ])
  const sparse = Object.keys(params.sparse_vectors ?? {}).sort()
  return digestJson({ vectors: Object.fromEntries(vectors), sparse, isCustom: params.sharding_method === 'custom' })
}

/** Returns the settings of each dense vector by name. The unnamed vector has the empty name. */
export function getDenseVectors({ vectors = {} }: CollectionConfig['params']): Record<string, Schemas['VectorParams']> {
  return (typeof vectors.size === 'number' ? { '': vectors } : vectors) as Record<string, Schemas['VectorParams']>
}

export interface SettingDifference {
  /** The setting's path, like `hnsw_config.m`. */
  path: string
  expected: unknown
  actual: unknown
}

const isObject = (value: unknown): value is Record<string, unknown> =>
  typeof value === 'object' && value !== null && !Array.isArray(value)

/** Lists the settings that differ, at any depth. Null equals unset. */
export function diffSettings(expected: unknown, actual: unknown, path = ''): SettingDifference[] {
  if (isObject(expected) && isObject(actual))
    return Object.keys({ ...expected, ...actual }).flatMap((key) =>
      diffSettings(expected[key], actual[key], path ? `${path}.${key}` : key),
    )
  const difference = { path, expected: expected ?? null, actual: actual ?? null }
  return isSamePayload(difference.expected, difference.actual) ? [] : [difference]
}

/**
 * Formats differences, like `hnsw_config.m is 16 instead of 24`. Values of `metadata` are user data and are not shown.
 */
export function formatDifferences(differences: readonly SettingDifference[]): string {
  const format = (value: unknown) => (value === null ? 'unset' : canonicalJson(value))
  const describe = ({ path, expected, actual }: SettingDifference) =>
    path.startsWith('metadata') ? `${path} differs` : `${path} is ${format(actual)} instead of ${format(expected)}`
  return differences.map(describe).join('; ')
}
