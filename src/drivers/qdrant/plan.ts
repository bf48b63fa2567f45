/** What a restore over a live server does with each collection: decided once, before anything is touched, and kept to. */
import { HoldfastError } from '../../core/errors.ts'
import type { Manifest } from '../../core/records.ts'
import type { DriverRestoreOptions } from '../driver.ts'
import { type CollectionAlias, INTERNAL_PREFIX } from './collections.ts'
import { findArtifacts, selectCollectionsToRestore } from './parts.ts'

/** How one collection is restored in place. The plan is fixed before any change and passed from staging to the commit. */
export interface CollectionPlan {
  /** The collection's name in the recovery point. */
  collection: string
  /** Name of the staging collection. Unset for cluster snapshots, which can be restored only to their original shards. */
  aside?: string
  /**
   * The final name. It equals `aside` if the staging collection is kept. Otherwise it is the original collection, which is restored again.
   */
  final: string
  /** Aliases that will point to `final`. `kept` lists their current targets, which are not deleted. */
  aliases: string[]
  kept: string[]
}

export interface CollectionPlanInput {
  manifest: Manifest
  choice: DriverRestoreOptions
  /** Identifies the run. `attempt` identifies the attempt within it. */
  tag: string
  attempt: string
  /** Collections on the live server. `aliases` is also from the live server. */
  collections: readonly string[]
  aliases: readonly CollectionAlias[]
  /** All aliases in the recovery point. */
  recorded: readonly CollectionAlias[]
  cluster: boolean
}

export const isExportRestore = ({ mode }: DriverRestoreOptions): boolean => mode === 'upsert'

/** Name prefix of staging collections that are deleted after the commit. Staging collections that are kept use `restoredNameMarker`. */
export const stagingPrefix = (tag: string): string => `${INTERNAL_PREFIX}aside_${tag}`
export const restoredNameMarker = (tag: string): string => `_restored_${tag}`

export function planCollections(planning: CollectionPlanInput): CollectionPlan[] {
  const { manifest, choice } = planning
  return selectCollectionsToRestore(manifest, choice).map((collection) => planCollection(planning, collection))
}

function planCollection(
  { manifest, choice, tag, attempt, collections, aliases: live, recorded, cluster }: CollectionPlanInput,
  collection: string,
): CollectionPlan {
  const leading = (all: readonly CollectionAlias[]) =>
    all.filter(({ collection_name }) => collection_name === collection).map(({ alias_name }) => alias_name)
  const aliases = [...new Set([...leading(recorded), ...leading(live)])].sort()
  const targets = live.filter(({ alias_name }) => aliases.includes(alias_name)).map(({ collection_name }) => collection_name)
  const { into } = choice
  // Clients that use an alias do not depend on the collection name, so the staging collection can be kept.
  const switched =
    into ??
    (isAliased(collection, targets, collections) && !isExportRestore(choice) && !cluster
      ? `${collection}${restoredNameMarker(tag)}${attempt}`
      : undefined)
  if (switched !== undefined)
    return { collection, aside: switched, final: switched, aliases, kept: [...new Set(targets)].filter((name) => name !== switched).sort() }
  const alone = cluster && !isExportRestore(choice) && findArtifacts(manifest, collection, 'snapshot').length > 0
  return { collection, ...(!alone && { aside: `${stagingPrefix(tag)}${attempt}_${collection}` }), final: collection, aliases, kept: [] }
}

const isAliased = (collection: string, targets: readonly string[], collections: readonly string[]): boolean =>
  targets.length > 0 && collections.includes(collection)

/** Serializes the plan for the `oid` argument of the commit step. */
export const encodePlan = (plan: readonly CollectionPlan[]): string => JSON.stringify(plan)

export function decodePlan(oid: string | undefined): CollectionPlan[] {
  if (oid !== undefined) return JSON.parse(oid) as CollectionPlan[]
  throw new HoldfastError('INPUT_INVALID', 'Cannot finish the restore: no collection was restored', { object: 'oid' })
}
