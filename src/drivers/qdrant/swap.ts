/**
 * What was filled aside gets in its place: collections that aliases lead to by one change of all aliases, others by a second
 * recovery over the live one. Safe to repeat: what is aside of the latter is removed once its place is filled.
 */
import { HoldfastError } from '../../core/errors.ts'
import type { Manifest } from '../../core/records.ts'
import { quoteShellArg } from '../../core/shell.ts'
import type { InPlaceCommitContext as LiveFilling, InPlaceCommitResult } from '../driver.ts'
import { deleteUploadedSnapshot, deleteMarkerAlias, getRunTag } from './aside.ts'
import {
  type CollectionAlias,
  listUserAliases,
  changeAliases,
  collectionNames,
  exactCount,
  findCollection,
  selectCollections,
  getShardInfo,
  getServerVersion,
} from './collections.ts'
import { compareCollection } from './compare.ts'
import { type CollectionLoadContext, loadFromExport, loadFromSnapshots, readStoredSample } from './fill.ts'
import { stagingPrefix, decodePlan, isExportRestore, type CollectionPlan } from './plan.ts'
import { removeTemporaryCollection, uploadName } from './scratch.ts'
import type { QdrantServer } from './server.ts'
import { getExpectedFacts } from './verify.ts'
import { getBackupVersion } from './versions.ts'
import type { QdrantNodes, QdrantContext } from './work.ts'

interface CommitState {
  work: QdrantContext
  nodes: QdrantNodes
  filling: CollectionLoadContext
  /** If true, upserts the export into the existing collection. */
  merge: boolean
  file: string
}

/**
 * Commits the staged collections. Aliased collections are switched in one alias change, and the others are restored again over the live
 * collection. Idempotent: a staging collection is deleted once its live collection is restored.
 */
export async function commitCollections(
  work: QdrantContext,
  nodes: QdrantNodes,
  manifest: Manifest,
  oid: string | undefined,
  given: LiveFilling | undefined,
): Promise<InPlaceCommitResult> {
  if (!given) throw new HoldfastError('INPUT_INVALID', 'Cannot finish the restore: it needs the repository', { object: manifest.id })
  const plan = decodePlan(oid)
  const swapping: CommitState = {
    work,
    nodes,
    filling: { context: given.context, manifest, source: given.source },
    merge: isExportRestore(given.choice) && given.choice.into === undefined,
    file: uploadName(getRunTag(manifest, given)),
  }
  const warnings: string[] = []
  const inPlace = plan.filter(({ aside, final }) => aside !== final)
  for (const planned of inPlace) {
    await overwriteCollection(swapping, planned)
    warnings.push(...(await verifyCommittedCollection(swapping, planned)))
  }
  await switchAliases(nodes[0], plan)
  for (const { final } of plan) for (const node of nodes) await deleteUploadedSnapshot(node, final, swapping.file)
  await deleteMarkerAlias(nodes[0], stagingPrefix(getRunTag(manifest, given)))
  warnings.push(...warnIfNotSelected(work, plan, await listUserAliases(nodes[0])))
  return buildCommitResult(swapping, plan, warnings)
}

async function overwriteCollection(swapping: CommitState, planned: CollectionPlan): Promise<void> {
  const { nodes, filling, merge, file } = swapping
  const [first] = nodes
  const { collection, aside, final } = planned
  const isStillStaged = async () => aside === undefined || (await collectionNames(first)).includes(aside)
  // A missing staging collection means that an earlier attempt has restored this collection.
  if (!(await isStillStaged())) return
  if (merge) await loadFromExport(filling, collection, first, { name: final })
  else {
    const peers = await Promise.all(
      nodes.map(async (node) => ({ node, peer: nodes.length > 1 ? String((await getShardInfo(node, final)).peer_id) : '' })),
    )
    await loadFromSnapshots(filling, collection, {
      name: final,
      file,
      serverOf: (peer) => peers.find((one) => one.peer === peer)?.node ?? first,
      async last() {
        // A stale attempt must not overwrite data written since another attempt finished the restore.
        if (await isStillStaged()) return
        throw new HoldfastError('CANCELLED', `another attempt has already restored ${final}`, { object: final })
      },
    })
  }
  if (aside !== undefined) await removeTemporaryCollection(first, aside, false)
}

/** Verifies the committed collection. Differences are only warnings, because clients may already be writing to it. */
async function verifyCommittedCollection(
  { work, nodes: [first], filling, merge }: CommitState,
  { collection, final }: CollectionPlan,
): Promise<string[]> {
  const { manifest, context } = filling
  if (merge) {
    const wanted = Number(getExpectedFacts(manifest, collection, 'export')['points'])
    const count = await exactCount(first, final)
    return count >= wanted ? [] : [`${final} has ${count} points after ${wanted} were written`]
  }
  const compared = await compareCollection(first, {
    collection,
    name: final,
    expected: getExpectedFacts(manifest, collection, 'snapshots'),
    sample: await readStoredSample(filling, collection),
    depth: 'restore',
    sameVersion: (await getServerVersion(first)) === getBackupVersion(manifest),
    batchSize: work.config.export.batchSize,
    onPoints: (points) => context.onProgress({ phase: `compare ${collection}`, parts: points }),
  })
  const failed = compared.filter(({ ok }) => !ok)
  return failed.map(
    ({ name, expected, actual }) => `${name}, restored: expected ${expected}, found ${actual}; clients may already write to it`,
  )
}

/** Warns about restored collections that the source's patterns do not select. Later backups would omit them. */
function warnIfNotSelected({ config }: QdrantContext, plan: readonly CollectionPlan[], aliases: readonly CollectionAlias[]): string[] {
  const finals = plan.map(({ final }) => final)
  const chosen = selectCollections(config, finals, aliases)
  const missing = finals.filter((name) => !chosen.includes(name))
  return missing.map((name) => `${name} will not be backed up: add it to collections of the source`)
}

/** Switches all aliases in one atomic request and checks the result. */
async function switchAliases(server: QdrantServer, plan: readonly CollectionPlan[]): Promise<void> {
  const now = new Map((await listUserAliases(server)).map(({ alias_name, collection_name }) => [alias_name, collection_name]))
  const names = await collectionNames(server)
  const wanted = plan.flatMap(({ aliases, final }) => aliases.map((alias_name) => ({ alias_name, collection_name: final })))
  const changes = wanted.filter(({ alias_name, collection_name }) => now.get(alias_name) !== collection_name)
  const gone = changes.find(({ collection_name }) => !names.includes(collection_name))
  if (gone)
    throw new HoldfastError(
      'NOT_FOUND',
      `Cannot switch ${gone.alias_name} to the restored collection: ${gone.collection_name} is missing, or belongs to another attempt`,
      {
        object: gone.collection_name,
        next: 'start the restore again',
      },
    )
  await changeAliases(
    server,
    changes.flatMap((create_alias) => [
      ...(now.has(create_alias.alias_name) ? [{ delete_alias: { alias_name: create_alias.alias_name } }] : []),
      { create_alias },
    ]),
  )
  const after = new Map((await listUserAliases(server)).map(({ alias_name, collection_name }) => [alias_name, collection_name]))
  const wrong = wanted.find(({ alias_name, collection_name }) => after.get(alias_name) !== collection_name)
  if (wrong)
    throw new HoldfastError(
      'VERIFY_FAILED',
      `Qdrant accepted the alias change, but ${wrong.alias_name} points to ${after.get(wrong.alias_name) ?? 'nothing'} instead of ${wrong.collection_name}`,
      { object: wrong.alias_name, retryable: true, next: 'stop other programs that change aliases, then start the restore again' },
    )
}

async function buildCommitResult(
  { nodes: [first] }: CommitState,
  plan: readonly CollectionPlan[],
  warnings: string[],
): Promise<InPlaceCommitResult> {
  const switched = plan.filter(({ aside, final }) => aside === final)
  const kept = [...new Set(switched.flatMap((planned) => planned.kept))].sort()
  const keptCollections: string[] = []
  for (const name of kept) if (await findCollection(first, name)) keptCollections.push(name)
  const notes = [
    ...switched.map(({ collection, final, aliases }) =>
      aliases.length > 0
        ? `${aliases.join(', ')} now ${aliases.length === 1 ? 'points' : 'point'} to ${final}. The name ${collection} still has the old data`
        : `no alias points to ${final}: use this name`,
    ),
    ...keptCollections.map(
      (name) =>
        `the old collection is kept as ${name}. To delete it: curl -X DELETE ${quoteShellArg(`${first.url}/collections/${encodeURIComponent(name)}`)}`,
    ),
    ...(plan.length > switched.length ? ['the old data of collections without an alias is only in the safety backup'] : []),
  ]
  return {
    database: plan.map(({ final }) => final).join(', '),
    ...(keptCollections.length > 0 && { keptAs: keptCollections.join(', ') }),
    notes,
    ...(warnings.length > 0 && { warnings }),
  }
}
