/** Restore in place for Redis: restores selected graphs and ACL users, or delegates to `replace-server.ts` for the whole server. */
import { basename } from 'node:path'
import { errors, type HoldfastError } from '../../core/errors.ts'
import type { Artifact, Inventory, Manifest } from '../../core/records.ts'
import type { InPlaceCommitResult } from '../driver.ts'
import type { InPlaceRestore } from '../legacy.ts'
import type { DriverRestoreOptions } from '../job.ts'
import type { ArtifactSource } from '../../repository/stream/artifact-source.ts'
import type { DriverContext } from '../../core/progress.ts'
import { setUsers } from './acl.ts'
import {
  computeFingerprint,
  type ConfirmedRedisRestore,
  defaultRestoreDir,
  formatAddress,
  GRAPH_MODULE,
  listModules,
  type RedisClient,
  type RedisContext,
  requireConfirmedServer,
  withServer,
} from './client.ts'
import { graphDigest, importGraph } from './graph-export.ts'
import { countGraph } from './graph-read.ts'
import { createServerRestore, type StagedRedisRestore } from './replace-server.ts'
import { graphInventoryKey, type GraphName, type SelectedGraph, selectGraphs, selectUsersArtifact } from './manifest.ts'

export function createInPlaceRestore(work: RedisContext): InPlaceRestore {
  const selectStrategy = (choice: DriverRestoreOptions) =>
    choice.parts ? createPartsRestore(work, choice) : createServerRestore(work, choice)
  return {
    fingerprint: async () => {
      const server = await work.server()
      return withServer(server, (client) => computeFingerprint(client, formatAddress(server)))
    },
    async check(manifest, confirm, choice = {}) {
      requireValidOptions(manifest, choice)
      const server = await work.server()
      await withServer(server, async (client) => {
        await requireConfirmedServer(client, formatAddress(server), { manifest, confirm })
        await selectStrategy(choice).check(client, manifest)
      })
    },
    stage: (context, manifest, source, place) =>
      selectStrategy(place?.choice ?? {}).stage(context, manifest, source, place?.dir ?? defaultRestoreDir(work, manifest.id)),
    commit: (manifest, confirm, stagedId, filling) =>
      selectStrategy(filling?.choice ?? {}).swap(
        filling?.context ?? { signal: new AbortController().signal, onProgress: () => {} },
        { manifest, confirm },
        { stagedId, dir: filling?.dir ?? defaultRestoreDir(work, manifest.id) },
        filling?.source,
      ),
    rollback: (manifest, place) =>
      selectStrategy(place?.choice ?? {}).rollback(manifest, place?.dir ?? defaultRestoreDir(work, manifest.id)),
  }
}

function requireValidOptions(manifest: Manifest, choice: DriverRestoreOptions): void {
  if (choice.mode === 'upsert')
    throw errors.inputInvalid('Cannot use --mode upsert: a graph or a server is always replaced as a whole', {
      object: 'mode',
      next: 'use --mode empty or --mode replace',
    })
  if (choice.parts || choice.into !== undefined) selectGraphs(manifest, choice)
}

/** Returns the steps that restore selected graphs and ACL users. Graphs are imported under staging names and then renamed. */
function createPartsRestore(work: RedisContext, choice: DriverRestoreOptions) {
  const selectedGraphs = (manifest: Manifest) => selectGraphs(manifest, choice)
  return {
    async check(client: RedisClient, manifest: Manifest): Promise<void> {
      const wanted = selectedGraphs(manifest)
      if (wanted.length === 0) return
      if (!(GRAPH_MODULE in (await listModules(client))))
        throw errors.versionUnfit('Cannot restore a graph: the live server does not have the FalkorDB module', {
          object: GRAPH_MODULE,
          next: 'load the module into the server',
        })
      for (const { into } of wanted) if (choice.mode !== 'replace' && (await graphExists(client, into))) throw graphExistsError(into)
    },

    /** Imports each graph under a staging name and verifies it. */
    async stage(context: DriverContext, manifest: Manifest, source: ArtifactSource): Promise<{ database: string; bytes: number }> {
      const server = await work.server()
      const wanted = selectedGraphs(manifest)
      const users = selectUsersArtifact(manifest, choice)
      // Users are applied only in the commit. Read the artifact now to detect damage early.
      if (users) await readArtifactText(source, users)
      await withServer(server, async (client) => {
        for (const graph of wanted) {
          const aside = stagingGraphName(manifest, graph)
          await removeGraph(client, aside)
          context.onProgress({ phase: graphInventoryKey(graph.into) })
          await importGraph(client, aside, await source.read(graph.artifact), context.signal)
          await requireGraphMatches(client, manifest.inventory, graph, aside)
        }
      })
      return { database: formatAddress(server), bytes: wanted.reduce((sum, { artifact }) => sum + (artifact.plainBytes ?? 0), 0) }
    },

    async swap(
      context: DriverContext,
      confirmed: ConfirmedRedisRestore,
      { dir }: StagedRedisRestore,
      source?: ArtifactSource,
    ): Promise<InPlaceCommitResult> {
      const server = await work.server()
      const { manifest } = confirmed
      const kept: string[] = []
      const notes: string[] = []
      await withServer(server, async (client) => {
        await requireConfirmedServer(client, formatAddress(server), confirmed)
        for (const graph of selectedGraphs(manifest)) {
          context.onProgress({ phase: graphInventoryKey(graph.into) })
          // Verify again, because a stale attempt may have started to import the graph again.
          if (await graphExists(client, stagingGraphName(manifest, graph)))
            await requireGraphMatches(client, manifest.inventory, graph, stagingGraphName(manifest, graph))
          const old = await commitGraph(client, {
            aside: stagingGraphName(manifest, graph),
            into: graph.into,
            old: replacedGraphName(graph, dir),
            replace: choice.mode === 'replace',
          })
          if (old) kept.push(old.name)
        }
        const users = selectUsersArtifact(manifest, choice)
        if (users && source) notes.push(await restoreUsers(client, source, users))
      })
      notes.push(...kept.map((name) => `when nobody needs the old graph: GRAPH.DELETE ${name}`))
      return { database: formatAddress(server), ...(kept.length > 0 && { keptAs: kept.join(', ') }), notes }
    },

    async rollback(manifest: Manifest): Promise<void> {
      await withServer(await work.server(), async (client) => {
        for (const graph of selectedGraphs(manifest)) await removeGraph(client, stagingGraphName(manifest, graph))
      })
    },
  }
}

const stagingGraphName = ({ id }: Manifest, { into }: SelectedGraph): GraphName => ({
  db: into.db,
  name: `holdfast_restore_${id}_${into.name}`,
})

/** Returns the name under which the replaced graph is kept. It is the same for all attempts of a run and differs between runs. */
const replacedGraphName = ({ into }: SelectedGraph, dir: string): GraphName => ({
  db: into.db,
  name: `${into.name}_pre_restore_${basename(dir).replace(/^restore-/, '')}`,
})

async function inDb<T>(client: RedisClient, db: number, use: () => Promise<T>): Promise<T> {
  await client.select(db)
  return use().finally(() => client.select(0))
}

const graphExists = (client: RedisClient, { db, name }: GraphName): Promise<boolean> =>
  inDb(client, db, async () => Number(await client.exists(name)) === 1)

/** Deletes a graph and the query telemetry key that the module keeps for it. */
const removeGraph = (client: RedisClient, { db, name }: GraphName): Promise<unknown> =>
  inDb(client, db, () => client.del(name, `telemetry{${name}}`))

async function requireGraphMatches(
  client: RedisClient,
  inventory: Inventory = {},
  { graph }: SelectedGraph,
  staged: GraphName,
): Promise<void> {
  const { nodes, edges, digest } = inventory[graphInventoryKey(graph)] ?? {}
  const found = { ...(await countGraph(client, staged)), digest: await graphDigest(client, staged) }
  if (found.nodes === nodes && found.edges === edges && found.digest === digest) return
  await removeGraph(client, staged)
  throw errors.verifyFailed(
    `${graphInventoryKey(graph)} differs from the manifest: expected ${nodes} nodes, ${edges} edges, ${digest}; found ${found.nodes}, ${found.edges}, ${found.digest}`,
    { object: graph.name },
  )
}

interface GraphRenameOptions {
  aside: GraphName
  into: GraphName
  old: GraphName
  replace: boolean
}

/** Atomically renames the staged graph to its final name. Returns the new name of the replaced graph, if any. */
async function commitGraph(client: RedisClient, { aside, into, old, replace }: GraphRenameOptions): Promise<GraphName | undefined> {
  if (!(await graphExists(client, aside))) {
    // An earlier attempt may already have renamed it.
    if (await graphExists(client, into)) return (await graphExists(client, old)) ? old : undefined
    throw errors.notFound(`Cannot put the restored graph in place: ${aside.name} is missing`, {
      object: aside.name,
      next: 'start the restore again',
    })
  }
  const present = await graphExists(client, into)
  if (present && !replace) throw graphExistsError(into)
  await inDb(client, into.db, async () => {
    const steps = client.multi()
    if (present) steps.rename(into.name, old.name)
    steps.renamenx(aside.name, into.name).del(`telemetry{${aside.name}}`)
    const replies = (await steps.exec()) ?? []
    const failed = replies.find(([error]) => error)?.[0]
    if (failed) throw failed
    if (Number(replies[present ? 1 : 0]?.[1]) !== 1) throw graphExistsError(into)
  })
  return present ? old : undefined
}

function graphExistsError({ name }: GraphName): HoldfastError {
  return errors.sourceUnfit(`Cannot restore the graph ${name}: the live server already has it`, {
    object: name,
    next: 'use --mode replace, which keeps the old graph under another name, or choose a new name with --into',
  })
}

async function readArtifactText(source: ArtifactSource, artifact: Artifact): Promise<string> {
  const chunks: Buffer[] = []
  for await (const chunk of await source.read(artifact)) chunks.push(Buffer.from(chunk as Buffer))
  return Buffer.concat(chunks).toString('utf8')
}

async function restoreUsers(client: RedisClient, source: ArtifactSource, users: Artifact): Promise<string> {
  const names = await setUsers(client, await readArtifactText(source, users))
  return `set the users ${names.join(', ')}, until the server starts again: ACL SAVE or CONFIG REWRITE keeps them`
}
