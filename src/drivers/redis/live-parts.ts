/** Single graphs of a point made on the live server from their export, beside those of the same name, then renamed; and its users. */
import { basename } from 'node:path'
import { HoldfastError } from '../../core/errors.ts'
import type { Artifact, Inventory, Manifest } from '../../core/records.ts'
import type { ArtifactSource, DriverContext, RestoreChoice, Swapped } from '../driver.ts'
import { setUsers } from './acl.ts'
import { type Confirmed, requireServer } from './confirm.ts'
import { type Client, placeOf, withServer } from './connect.ts'
import { entryOf, type GraphName } from './facts.ts'
import { graphDigest } from './graph-export.ts'
import { importGraph } from './graph-import.ts'
import { countGraph } from './graph-read.ts'
import type { Place } from './live-whole.ts'
import { graphsWanted, usersWanted, type WantedGraph } from './parts.ts'
import { GRAPH_MODULE, modulesOf } from './versions.ts'
import type { Work } from './work.ts'

/** Returns the steps that restore selected graphs and ACL users. Graphs are imported under staging names and then renamed. */
export function livePartsOf(work: Work, choice: RestoreChoice) {
  const wantedOf = (manifest: Manifest) => graphsWanted(manifest, choice)
  return {
    async check(client: Client, manifest: Manifest): Promise<void> {
      const wanted = wantedOf(manifest)
      if (wanted.length === 0) return
      if (!(GRAPH_MODULE in (await modulesOf(client))))
        throw new HoldfastError('VERSION_UNFIT', 'Cannot restore a graph: the live server does not have the FalkorDB module', {
          object: GRAPH_MODULE,
          next: 'load the module into the server',
        })
      for (const { into } of wanted) if (choice.mode !== 'replace' && (await isThere(client, into))) throw taken(into)
    },

    /** Imports each graph under a staging name and verifies it. */
    async restoreAside(context: DriverContext, manifest: Manifest, source: ArtifactSource): Promise<{ database: string; bytes: number }> {
      const server = await work.server()
      const wanted = wantedOf(manifest)
      const users = usersWanted(manifest, choice)
      // Users are applied only in the commit. Read the artifact now to detect damage early.
      if (users) await textOf(source, users)
      await withServer(server, async (client) => {
        for (const graph of wanted) {
          const aside = asideOf(manifest, graph)
          await removeGraph(client, aside)
          context.onProgress({ phase: entryOf(graph.into) })
          await importGraph(client, aside, await source.read(graph.artifact), context.signal)
          await requireEqual(client, manifest.inventory, graph, aside)
        }
      })
      return { database: placeOf(server), bytes: wanted.reduce((sum, { artifact }) => sum + (artifact.plainBytes ?? 0), 0) }
    },

    async swap(context: DriverContext, confirmed: Confirmed, { dir }: Place, source?: ArtifactSource): Promise<Swapped> {
      const server = await work.server()
      const { manifest } = confirmed
      const kept: string[] = []
      const notes: string[] = []
      await withServer(server, async (client) => {
        await requireServer(client, placeOf(server), confirmed)
        for (const graph of wantedOf(manifest)) {
          context.onProgress({ phase: entryOf(graph.into) })
          // Verify again, because a stale attempt may have started to import the graph again.
          if (await isThere(client, asideOf(manifest, graph)))
            await requireEqual(client, manifest.inventory, graph, asideOf(manifest, graph))
          const old = await rename(client, {
            aside: asideOf(manifest, graph),
            into: graph.into,
            old: oldOf(graph, dir),
            replace: choice.mode === 'replace',
          })
          if (old) kept.push(old.name)
        }
        const users = usersWanted(manifest, choice)
        if (users && source) notes.push(await bringUsers(client, source, users))
      })
      notes.push(...kept.map((name) => `when nobody needs the old graph: GRAPH.DELETE ${name}`))
      return { database: placeOf(server), ...(kept.length > 0 && { keptAs: kept.join(', ') }), notes }
    },

    async removeAside(manifest: Manifest): Promise<void> {
      await withServer(await work.server(), async (client) => {
        for (const graph of wantedOf(manifest)) await removeGraph(client, asideOf(manifest, graph))
      })
    },
  }
}

const asideOf = ({ id }: Manifest, { into }: WantedGraph): GraphName => ({ db: into.db, name: `holdfast_restore_${id}_${into.name}` })

/** Returns the name under which the replaced graph is kept. It is the same for all attempts of a run and differs between runs. */
const oldOf = ({ into }: WantedGraph, dir: string): GraphName => ({
  db: into.db,
  name: `${into.name}_pre_restore_${basename(dir).replace(/^restore-/, '')}`,
})

async function inDb<T>(client: Client, db: number, use: () => Promise<T>): Promise<T> {
  await client.select(db)
  return use().finally(() => client.select(0))
}

const isThere = (client: Client, { db, name }: GraphName): Promise<boolean> =>
  inDb(client, db, async () => Number(await client.exists(name)) === 1)

/** Deletes a graph and the query telemetry key that the module keeps for it. */
const removeGraph = (client: Client, { db, name }: GraphName): Promise<unknown> =>
  inDb(client, db, () => client.del(name, `telemetry{${name}}`))

async function requireEqual(client: Client, inventory: Inventory = {}, { graph }: WantedGraph, aside: GraphName): Promise<void> {
  const { nodes, edges, digest } = inventory[entryOf(graph)] ?? {}
  const found = { ...(await countGraph(client, aside)), digest: await graphDigest(client, aside) }
  if (found.nodes === nodes && found.edges === edges && found.digest === digest) return
  await removeGraph(client, aside)
  throw new HoldfastError(
    'VERIFY_FAILED',
    `${entryOf(graph)} differs from the manifest: expected ${nodes} nodes, ${edges} edges, ${digest}; found ${found.nodes}, ${found.edges}, ${found.digest}`,
    { object: graph.name },
  )
}

interface Renaming {
  aside: GraphName
  into: GraphName
  old: GraphName
  replace: boolean
}

/** Atomically renames the staged graph to its final name. Returns the new name of the replaced graph, if any. */
async function rename(client: Client, { aside, into, old, replace }: Renaming): Promise<GraphName | undefined> {
  if (!(await isThere(client, aside))) {
    // An earlier attempt may already have renamed it.
    if (await isThere(client, into)) return (await isThere(client, old)) ? old : undefined
    throw new HoldfastError('NOT_FOUND', `Cannot put the restored graph in place: ${aside.name} is missing`, {
      object: aside.name,
      next: 'start the restore again',
    })
  }
  const present = await isThere(client, into)
  if (present && !replace) throw taken(into)
  await inDb(client, into.db, async () => {
    const steps = client.multi()
    if (present) steps.rename(into.name, old.name)
    steps.renamenx(aside.name, into.name).del(`telemetry{${aside.name}}`)
    const replies = (await steps.exec()) ?? []
    const failed = replies.find(([error]) => error)?.[0]
    if (failed) throw failed
    if (Number(replies[present ? 1 : 0]?.[1]) !== 1) throw taken(into)
  })
  return present ? old : undefined
}

function taken({ name }: GraphName): HoldfastError {
  return new HoldfastError('SOURCE_UNFIT', `Cannot restore the graph ${name}: the live server already has it`, {
    object: name,
    next: 'use --mode replace, which keeps the old graph under another name, or choose a new name with --into',
  })
}

async function textOf(source: ArtifactSource, artifact: Artifact): Promise<string> {
  const chunks: Buffer[] = []
  for await (const chunk of await source.read(artifact)) chunks.push(Buffer.from(chunk as Buffer))
  return Buffer.concat(chunks).toString('utf8')
}

async function bringUsers(client: Client, source: ArtifactSource, users: Artifact): Promise<string> {
  const names = await setUsers(client, await textOf(source, users))
  return `set the users ${names.join(', ')}, until the server starts again: ACL SAVE or CONFIG REWRITE keeps them`
}
