/**
 * Restore in place for Qdrant: identifies the live server, checks the preconditions and commits the staged collections.
 */
import { join } from 'node:path'
import { errors } from '../../core/errors.ts'
import { createSilentContext } from '../../core/progress.ts'
import { quoteShellArg } from '../../core/shell.ts'
import { toWarnings, type Warning } from '../../core/warnings.ts'
import { openJournal } from '../../util/filesystem/durable-files.ts'
import type { InPlace, InPlaceCommitResult, LiveTarget } from '../../driver-kit/driver.ts'
import { ignoreNotFound, openNodes, type QdrantJob, type QdrantNodes, type QdrantServer } from './client.ts'
import {
  type CollectionCopy,
  createCopy,
  createIndexes,
  createMissingShardKeys,
  openCopyReader,
  planCopy,
} from './collection-copy.ts'
import {
  changeAliases,
  deleteCollection,
  getCollectionInfo,
  getServerVersion,
  hasCollection,
  isTemporaryName,
  listAllAliases,
  listCollections,
  listSourceCollections,
  listUserAliases,
  MAX_NAME_BYTES,
  removeTemporaryCollection,
  selectCollections,
} from './collections.ts'
import { comparePoints, getExpectedFacts, listSettingDifferences } from './compare-collection.ts'
import type { QdrantSourceConfig } from './config.ts'
import { selectOmissions } from './export-gaps.ts'
import {
  applySettings,
  findCollectionSnapshot,
  isExportRestore,
  type LoadHooks,
  loadFromSnapshots,
  type QdrantRestoreJob,
  readRecordedCollection,
  readStoredSample,
  upsertExport,
} from './load-collection.ts'
import { hasExports, requireArtifact, selectCollectionsToRestore } from './manifest.ts'
import { digestJson } from './sample-points.ts'
import {
  type CollectionLimits,
  describeSettings,
  diffSettings,
  digestShape,
  formatDifferences,
  getLimits,
  NO_LIMITS,
  setLimits,
} from './settings.ts'
import {
  formatShardKey,
  getCluster,
  getShardLayout,
  groupShards,
  isRoutable,
  readCollectionSettings,
} from './shards.ts'
import {
  type CollectionPlan,
  deleteUploadedSnapshot,
  planAliases,
  removeStagedCollections,
  stageCollections,
  stagingPrefix,
} from './stage.ts'
import { requireCompatibleVersion } from './version-compatibility.ts'

type CheckJob = Omit<QdrantRestoreJob, 'dir'>

export const inPlace: InPlace<QdrantSourceConfig, CollectionPlan[]> = {
  restoreOptions: ['parts', 'into', 'mode'],
  identify,
  selectOmissions,

  async check(job) {
    const { manifest, options } = job
    const collections = selectCollectionsToRestore(manifest, options)
    if (isTemporaryName(options.into ?? ''))
      throw errors.inputInvalid(
        `Cannot restore into ${options.into}: Holdfast uses such names for temporary collections`,
        {
          object: 'into',
          next: 'choose another name',
        },
      )
    if (Buffer.byteLength(options.into ?? '') > MAX_NAME_BYTES.chosen)
      throw errors.inputInvalid(
        `Cannot restore into ${options.into}: Qdrant cannot take the snapshot of a collection with such a long name, so later backups would fail`,
        { object: 'into', next: `choose a name of at most ${MAX_NAME_BYTES.chosen} bytes` },
      )
    const nodes = await openNodes(job)
    if (isExportRestore(job)) for (const collection of collections) requireArtifact(manifest, collection, 'export')
    else requireCompatibleVersion(manifest, await getServerVersion(nodes[0]), nodes[0].url, collections)
    for (const collection of collections) await requireCompatibleTarget(job, nodes, collection)
    return (await planAliases(job, await listUserAliases(nodes[0]))).flatMap(({ collection, moves }) =>
      moves.map(
        ({ alias_name, collection_name }) =>
          `the alias ${alias_name} will point to ${options.into ?? `the restored ${collection}`}, so its clients no longer see the current data of ${collection_name}`,
      ),
    )
  },

  stage: stageCollections,

  /**
   * Replaces the live collections with the restored data, which is staged in temporary collections.
   *
   * If clients use an alias, the alias is switched to the temporary collection. If clients use the collection's own
   * name, the live collection is overwritten from the backup and the temporary collection is deleted.
   */
  async commit(job, plan) {
    const target = await identify(job)
    await job.requireConfirmed(
      isSameServer(target.fingerprint, job.confirm) ? { ...target, fingerprint: job.confirm } : target,
    )
    const nodes = await openNodes(job)
    const [first] = nodes
    const warnings: Warning[] = []
    for (const planned of plan.filter(({ staging, final }) => staging !== final)) {
      const copy = await planCopy(
        nodes,
        planned.collection,
        planned.final,
        await readRecordedCollection(job, planned.collection),
      )
      await overwriteCollection(job, copy, planned.staging)
      warnings.push(...(await verifyCommittedCollection(job, copy)))
    }
    job.onProgress({ phase: 'switch aliases' })
    await switchAliases(first, plan)
    job.onProgress({ phase: 'clean up' })
    const finalNames = plan.map(({ final }) => final)
    for (const name of finalNames) await deleteUploadedSnapshot(job, nodes, name)
    const markers = (await listAllAliases(first)).filter(({ alias_name }) => alias_name === stagingPrefix(job))
    await changeAliases(
      first,
      markers.map(({ alias_name }) => ({ delete_alias: { alias_name } })),
    )
    const selected = selectCollections(job.config, finalNames, await listUserAliases(first))
    for (const name of finalNames)
      if (!selected.includes(name))
        warnings.push({ id: 'settings', message: `${name} will not be backed up: add it to collections.include` })
    return {
      database: finalNames.join(', '),
      ...(await describeOldData(first, plan)),
      warnings: warnings.length > 0 ? warnings : undefined,
    }
  },

  async rollback(job) {
    await restoreLiftedLimits(job)
    await removeStagedCollections(job)
  },
}

/**
 * Identifies the live Qdrant server, so that the operator can confirm a restore in place. The fingerprint is
 * `host:port/peers/digest`. The digest covers the selected collections, their settings and their aliases.
 */
async function identify(job: QdrantJob): Promise<LiveTarget> {
  const nodes = await openNodes(job)
  const [first] = nodes
  const { all, selected, selectedAliases: aliases } = await listSourceCollections(job.config, first)
  const collections: Record<string, string> = {}
  for (const name of selected) collections[name] = digestJson((await getCollectionInfo(first, name)).config)
  const readPeerId = async (node: QdrantServer): Promise<string> => {
    const cluster = await getCluster(node)
    if (cluster) return cluster.peer
    // A standalone server reveals its ID only through a collection. Any of them may have been deleted since the
    // listing.
    for (const name of [...selected, ...all]) {
      const layout = await ignoreNotFound(getShardLayout(node, name))
      if (layout) return layout.peer
    }
    return '-'
  }
  const peers = (await Promise.all(nodes.map(readPeerId))).sort().join('+')
  const fingerprint = `${new URL(first.url).host}/${peers}/${digestJson({ collections, aliases }).slice(0, 12)}`
  return { fingerprint, name: 'the live server', condition: 'this is the server to restore to' }
}

/**
 * Returns true if two fingerprints (`host:port/peer IDs/digest of the collections`) identify the same Qdrant server.
 * The digest is ignored, because the restore itself may have changed the collections since the operator confirmed the
 * fingerprint.
 */
function isSameServer(fingerprint: string, confirm: string): boolean {
  const [host, peers] = fingerprint.split('/')
  const [confirmedHost, confirmedPeers] = confirm.split('/')
  return host === confirmedHost && (peers === confirmedPeers || confirmedPeers === '-')
}

async function requireCompatibleTarget(job: CheckJob, nodes: QdrantNodes, collection: string): Promise<void> {
  const [first] = nodes
  const { into, mode } = job.options
  const name = into ?? collection
  const existing = (await hasCollection(first, name)) ? await ignoreNotFound(getCollectionInfo(first, name)) : undefined
  if (existing && (into !== undefined || mode === 'empty'))
    throw errors.sourceUnfit(`Cannot restore into ${name}: the server already has a collection of that name`, {
      object: name,
      next: into === undefined ? 'omit --mode to replace the collection' : 'choose another name',
    })
  if ((await listUserAliases(first)).some(({ alias_name }) => alias_name === name))
    throw errors.sourceUnfit(`Cannot restore into ${name}: it is now an alias`, {
      object: name,
      next: 'choose another name with --into',
    })
  const recorded = await readRecordedCollection(job, collection)
  const refuse = (reason: string, next: string) =>
    errors.sourceUnfit(`Cannot restore ${collection}: ${reason}`, { object: collection, next })
  const cluster = await getCluster(first)
  const groups = groupShards(recorded.shards)
  if (!cluster && groups.some(({ key }) => key !== undefined))
    throw refuse(
      `it has shard keys, and ${first.url} runs in standalone mode`,
      'start Qdrant with cluster.enabled; one node is enough',
    )
  if (isExportRestore(job)) {
    if (!existing || digestShape(existing.config) === digestShape(recorded.config)) return
    throw refuse(
      `its vectors or its sharding method changed since ${job.manifest.id}`,
      'choose another name with --into, or delete the collection first',
    )
  }
  const known = new Set((await Promise.all(nodes.map(getCluster))).map((node) => node?.peer))
  const unknown = cluster?.peers.filter((peer) => !known.has(peer)) ?? []
  if (unknown.length > 0)
    throw refuse(
      `the source has no address for peer ${unknown.join(', ')}`,
      'add all nodes of the cluster to nodes, and remove lost peers from the cluster',
    )
  const resharded = groups.find((group) => !isRoutable(group))
  if (!resharded) return
  throw refuse(
    `its shard key ${formatShardKey(resharded.key)} was resharded, and Qdrant cannot create the same shard IDs again`,
    hasExports(job.manifest, [collection])
      ? 'restore its export: --mode upsert'
      : 'restore it to a new instance, and copy its points',
  )
}

async function overwriteCollection(job: QdrantRestoreJob, copy: CollectionCopy, staging: string): Promise<void> {
  const { nodes, name } = copy
  const [first] = nodes
  // A missing staging collection means that another attempt has restored this collection.
  if (!(await hasCollection(first, staging))) return
  // A stale attempt must not overwrite data written since another attempt finished the restore.
  const requireCurrent = async () => {
    if (!(await hasCollection(first, staging)))
      throw errors.cancelled(`another attempt has already restored ${name}`, { object: name })
  }
  // A snapshot does not change the settings of an existing collection, and an update cannot unset them. Only a new
  // collection has them all.
  const makeRoom = async () => {
    const live = await ignoreNotFound(readCollectionSettings(nodes, name))
    if (!live) return
    const hasSameSettings = diffSettings(describeSettings(copy.recorded), describeSettings(live)).length === 0
    if (!hasSameSettings || !findCollectionSnapshot(job, copy.collection)) await deleteCollection(first, name)
  }
  if (isExportRestore(job)) await upsertIntoLiveCollection(job, copy, { requireCurrent })
  else await loadFromSnapshots(job, copy, { requireCurrent, makeRoom })
  job.onProgress({ phase: `clean up ${name}` })
  await removeTemporaryCollection(first, staging)
}

/**
 * Records the live collection that an upsert has started on, so that a retry or a rollback can finish its settings
 * after a crash.
 */
interface UpsertRecord {
  name: string
  /** The limits to set afterwards. */
  limits: CollectionLimits
  /** True if the collection was missing when the upsert started. */
  isNew: boolean
}

const openUpsertRecord = ({ dir }: QdrantRestoreJob) =>
  openJournal<Partial<UpsertRecord>>(join(dir, 'qdrant-upsert.json'))

/**
 * Adds the export to a live collection, with its limits lifted meanwhile. Creates the collection and its shard keys if
 * they are missing.
 */
async function upsertIntoLiveCollection(job: QdrantRestoreJob, copy: CollectionCopy, hooks: LoadHooks): Promise<void> {
  const { nodes, name, recorded } = copy
  const live = await ignoreNotFound(getCollectionInfo(nodes[0], name))
  const earlier = await openUpsertRecord(job).read()
  const record = earlier?.name === name ? earlier : { name, limits: getLimits((live ?? recorded).config), isNew: !live }
  await openUpsertRecord(job).write(record)
  try {
    if (live) {
      await setLimits(nodes[0], name, NO_LIMITS)
      await createMissingShardKeys(copy, false)
      if (record.isNew) await createIndexes(nodes[0], name, recorded)
    } else await createCopy(copy, { keepsShardIds: false })
    for await (const _ of upsertExport(job, copy, hooks));
    if (record.isNew) await applySettings(copy)
  } finally {
    await restoreLiftedLimits(job)
  }
  await openUpsertRecord(job).write({})
}

/** Sets the limits that an upsert has lifted, even after a cancellation. */
async function restoreLiftedLimits(job: QdrantRestoreJob): Promise<void> {
  const { name, limits } = (await openUpsertRecord(job).read()) ?? {}
  if (name === undefined || !limits) return
  const [server] = await openNodes({ ...job, ...createSilentContext() })
  await ignoreNotFound(setLimits(server, name, limits))
}

/**
 * Compares a live collection after its restore. Differences are returned as warnings, because the data is already
 * replaced.
 */
async function verifyCommittedCollection(job: QdrantRestoreJob, copy: CollectionCopy): Promise<Warning[]> {
  const { collection, name } = copy
  const isExport = isExportRestore(job)
  const differences = formatDifferences(await listSettingDifferences(job.manifest, copy))
  const cause = isExport ? '. --mode upsert keeps the settings of an existing collection' : ''
  const warnings = differences
    ? toWarnings('settings', `the settings of ${name} differ from the recovery point: ${differences}${cause}`)
    : []
  if (isExport) {
    const written = Number(getExpectedFacts(job.manifest, collection, true)['points'])
    const count = await (await openCopyReader(copy)).count()
    return count >= written
      ? warnings
      : [...warnings, { id: 'not-restored', message: `${name} has ${count} points after ${written} were written` }]
  }
  const checks = await comparePoints({ ...job, depth: 'restore' }, copy, {
    isExport,
    sample: await readStoredSample(job, collection),
  })
  for (const { name: check, ok, expected, actual } of checks)
    if (!ok)
      warnings.push({
        id: 'restored-differently',
        message: `${check} after the restore: expected ${expected}, found ${actual}. The staged copy of the same snapshot matched`,
      })
  return warnings
}

/**
 * Switches all aliases in one request and checks the result. Qdrant keeps the earlier actions of a request that fails,
 * so an alias is overwritten and never deleted first.
 */
async function switchAliases(server: QdrantServer, plan: readonly CollectionPlan[]): Promise<void> {
  const desired = plan.flatMap(({ aliases, final }) =>
    aliases.map((alias_name) => ({ alias_name, collection_name: final })),
  )
  const listPending = async () => {
    const targets = new Map(
      (await listUserAliases(server)).map(({ alias_name, collection_name }) => [alias_name, collection_name]),
    )
    return desired
      .map((alias) => ({ ...alias, current: targets.get(alias.alias_name) }))
      .filter((alias) => alias.current !== alias.collection_name)
  }
  const pending = await listPending()
  const names = await listCollections(server)
  const missing = pending.find(({ collection_name }) => !names.includes(collection_name))
  if (missing)
    throw errors.notFound(
      `Cannot switch ${missing.alias_name} to the restored collection: ${missing.collection_name} is missing, or belongs to another attempt`,
      { object: missing.collection_name, next: 'start the restore again' },
    )
  const actions = pending.map(({ current: _, ...create_alias }) => ({ create_alias }))
  await changeAliases(server, actions)
  const [wrong] = await listPending()
  if (wrong)
    throw errors.verifyFailed(
      `Qdrant accepted the alias change, but ${wrong.alias_name} points to ${wrong.current ?? 'nothing'} instead of ${wrong.collection_name}`,
      {
        object: wrong.alias_name,
        retryable: true,
        next: 'stop other programs that change aliases, then start the restore again',
      },
    )
}

async function describeOldData(
  server: QdrantServer,
  plan: readonly CollectionPlan[],
): Promise<Pick<InPlaceCommitResult, 'keptAs' | 'overwritten' | 'notes'>> {
  const switched = plan.filter(({ staging, final }) => staging === final)
  const notes = switched.map(({ collection, final, aliases }) =>
    aliases.length > 0
      ? `${aliases.join(', ')} now ${aliases.length === 1 ? 'points' : 'point'} to ${final}. The collection ${collection} still has the old data`
      : `no alias points to ${final}: clients must use this collection name`,
  )
  for (const { staging, final, kept } of plan)
    if (staging !== final && kept.length > 0)
      notes.push(`aliases were moved from ${[...new Set(kept)].join(', ')} back to ${final}`)
  const isRestored = (name: string) => plan.some(({ final }) => final === name)
  const kept = (await listCollections(server)).filter(
    (name) => !isRestored(name) && plan.some((planned) => planned.kept.includes(name)),
  )
  for (const name of kept) {
    const url = `${server.url}/collections/${encodeURIComponent(name)}`
    notes.push(`the old collection is kept as ${name}. To delete it: curl -X DELETE ${quoteShellArg(url)}`)
  }
  const overwritten = plan.length > switched.length ? 'the old data of collections without an alias' : undefined
  return { keptAs: kept.join(', ') || undefined, overwritten, notes }
}
