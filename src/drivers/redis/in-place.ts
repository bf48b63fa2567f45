/**
 * Restore in place for Redis: restores selected graphs and ACL users, or delegates to `replace-server.ts` for the whole
 * server.
 */
import { basename } from 'node:path'
import { errors } from '../../core/errors.ts'
import type { ConfirmedJob, InPlace, InPlaceCommitResult } from '../../driver-kit/driver.ts'
import { compareFacts } from '../../driver-kit/checks.ts'
import { readPart } from '../../driver-kit/manifest.ts'
import { ACL_PART, setUsers } from './acl.ts'
import { GRAPH_MODULE, identifyServer, inDatabase, listModules, type RedisClient, withLiveServer } from './client.ts'
import type { RedisSourceConfig } from './config.ts'
import { graphDigest, importGraph } from './graph-export.ts'
import { countGraph } from './graph-read.ts'
import { graphInventoryKey, type GraphName, hasUsers, type SelectedGraph, selectGraphs } from './manifest.ts'
import { checkServer, commitServer, rollBackServer, stageServer } from './replace-server.ts'
import { describeExpiredKeys, type RedisRestoreJob } from './restore.ts'

/**
 * The steps that restore a backup into a live Redis server: `stage` prepares the data, and `commit` replaces the live
 * data.
 *
 * To restore a whole server, `stage` loads the backup into a temporary server, whose replication ID is passed to
 * `commit`. When only selected graphs or users are restored, null is passed instead.
 */
export const inPlace: InPlace<RedisSourceConfig, string | null> = {
  restoreOptions: ['parts', 'into', 'mode'],
  identify: (job) => withLiveServer(job, identifyServer),
  async check(job) {
    if (job.options.mode === 'upsert')
      throw errors.inputInvalid('Cannot use --mode upsert: a graph or a server is always replaced as a whole', {
        object: 'mode',
        next: 'use --mode empty or --mode replace',
      })
    const graphs = selectGraphs(job.manifest, job.options)
    if (!job.options.parts) return checkServer(job)
    if (graphs.length > 0)
      await withLiveServer(job, (client) => checkGraphs(client, graphs, job.options.mode === 'replace'))
  },
  stage: (job) => (job.options.parts ? stageParts(job) : stageServer(job)),
  commit: (job, staged) => (job.options.parts ? commitParts(job) : commitWithExpiryNote(job, staged)),
  rollback: (job) => (job.options.parts ? rollBackParts(job) : rollBackServer(job)),
}

async function commitWithExpiryNote(
  job: ConfirmedJob<RedisSourceConfig>,
  staged: string | null,
): Promise<InPlaceCommitResult> {
  const { notes = [], ...result } = await commitServer(job, staged)
  return { ...result, notes: [...(await describeExpiredKeys(job)), ...notes] }
}

async function checkGraphs(client: RedisClient, graphs: SelectedGraph[], canReplace: boolean): Promise<void> {
  if (!(GRAPH_MODULE in (await listModules(client))))
    throw errors.versionUnfit('Cannot restore a graph: the live server does not have the FalkorDB module', {
      object: GRAPH_MODULE,
      next: 'load the module into the server',
    })
  for (const { into } of graphs) if (!canReplace && (await graphExists(client, into))) throw graphExistsError(into)
}

/** Imports each selected graph into the live server under a temporary name, and verifies it against the manifest. */
async function stageParts(job: RedisRestoreJob) {
  const graphs = selectGraphs(job.manifest, job.options)
  // Users are applied only in the commit. Read the artifact now to detect damage early.
  await readSelectedUsers(job)
  return withLiveServer(job, async (client, address) => {
    for (const graph of graphs) {
      await removeGraph(client, graph.staging)
      job.onProgress({ phase: graphInventoryKey(graph.into) })
      await importGraph(client, graph.staging, await job.artifacts.read(graph.artifact), job.signal)
      await verifyStagedGraph(job, client, graph)
    }
    return {
      database: address,
      bytes: graphs.reduce((sum, { artifact }) => sum + (artifact.plainBytes ?? 0), 0),
      staged: null,
    }
  })
}

const commitParts = (job: ConfirmedJob<RedisSourceConfig>): Promise<InPlaceCommitResult> =>
  withLiveServer(job, async (client, address) => {
    await job.requireConfirmed(await identifyServer(client, address))
    const oldGraphNames: string[] = []
    for (const graph of selectGraphs(job.manifest, job.options)) {
      job.onProgress({ phase: graphInventoryKey(graph.into) })
      const oldGraphName = await commitGraph(job, client, graph)
      if (oldGraphName) oldGraphNames.push(oldGraphName)
    }
    const notes = oldGraphNames.map(
      (name) => `to delete the old graph when it is no longer needed: GRAPH.DELETE ${name}`,
    )
    const users = await readSelectedUsers(job)
    if (users !== undefined) {
      const names = await setUsers(client, users)
      notes.unshift(
        `restored the users ${names.join(', ')}. To keep them after a restart, run ACL SAVE or CONFIG REWRITE`,
      )
    }
    return { database: address, keptAs: oldGraphNames.join(', ') || undefined, notes }
  })

const rollBackParts = (job: RedisRestoreJob): Promise<void> =>
  withLiveServer(job, async (client) => {
    for (const { staging } of selectGraphs(job.manifest, job.options)) await removeGraph(client, staging)
  })

const readSelectedUsers = async ({ manifest, artifacts, options }: RedisRestoreJob): Promise<string | undefined> =>
  options.parts?.includes(ACL_PART) && hasUsers(manifest) ? readPart(manifest, artifacts, ACL_PART) : undefined

const graphExists = (client: RedisClient, { db, name }: GraphName): Promise<boolean> =>
  inDatabase(client, db, async () => Number(await client.exists(name)) === 1)

/** Deletes a graph and the query telemetry key that the module keeps for it. */
const removeGraph = (client: RedisClient, { db, name }: GraphName): Promise<unknown> =>
  inDatabase(client, db, () => client.del(name, `telemetry{${name}}`))

/**
 * Compares a staged FalkorDB graph with the manifest. If the two differ, deletes the staged graph and throws
 * VERIFY_FAILED.
 */
async function verifyStagedGraph(
  { manifest }: RedisRestoreJob,
  client: RedisClient,
  { graph, staging }: SelectedGraph,
): Promise<void> {
  const name = graphInventoryKey(graph)
  const facts = { ...(await countGraph(client, staging)), digest: await graphDigest(client, staging) }
  const { ok, expected, actual } = compareFacts(name, manifest.inventory?.[name], facts, ['db'])
  if (ok) return
  await removeGraph(client, staging)
  throw errors.verifyFailed(`${name} differs from the manifest: expected ${expected}; found ${actual}`, {
    object: graph.name,
  })
}

/** Atomically renames the staged graph to its final name. Returns the new name of the replaced graph, if any. */
async function commitGraph(
  job: RedisRestoreJob,
  client: RedisClient,
  graph: SelectedGraph,
): Promise<string | undefined> {
  const { staging, into } = graph
  // The name is the same for all attempts of a run, and differs between runs.
  const oldGraphName = `${into.name}_pre_restore_${basename(job.dir).replace(/^restore-/, '')}`
  if (!(await graphExists(client, staging))) {
    // An earlier attempt may already have renamed it.
    if (await graphExists(client, into))
      return (await graphExists(client, { db: into.db, name: oldGraphName })) ? oldGraphName : undefined
    throw errors.notFound(`Cannot commit the restored graph: ${staging.name} is missing`, {
      object: staging.name,
      next: 'start the restore again',
    })
  }
  // Verify again, because a stale attempt may have started to import the graph again.
  await verifyStagedGraph(job, client, graph)
  const isReplacing = await graphExists(client, into)
  if (isReplacing && job.options.mode !== 'replace') throw graphExistsError(into)
  await inDatabase(client, into.db, async () => {
    const transaction = client.multi()
    if (isReplacing) transaction.rename(into.name, oldGraphName)
    transaction.renamenx(staging.name, into.name).del(`telemetry{${staging.name}}`)
    const replies = (await transaction.exec()) ?? []
    const failure = replies.find(([error]) => error)?.[0]
    if (failure) throw failure
    if (Number(replies[isReplacing ? 1 : 0]?.[1]) !== 1) throw graphExistsError(into)
  })
  return isReplacing ? oldGraphName : undefined
}

const graphExistsError = ({ name }: GraphName) =>
  errors.sourceUnfit(`Cannot restore the graph ${name}: it already exists on the live server`, {
    object: name,
    next: 'use --mode replace, which keeps the old graph under another name, or choose a new name with --into',
  })
