/**
 * Backs up Redis: fetches the RDB file, checks it and, unless `load` is off, loads it into a scratch server.
 *
 * The inventory and the graph exports are read from the scratch server, so they match the RDB file regardless of concurrent writes.
 */
import { createReadStream } from 'node:fs'
import { link, rm } from 'node:fs/promises'
import { Readable } from 'node:stream'
import { errors, HoldfastError, messageOf } from '../../core/errors.ts'
import { createOmissions, excludedBy, type OmissionCollector } from '../../core/omissions.ts'
import type { Artifact, Inventory } from '../../core/records.ts'
import { copyLargeFile } from '../../process/watchdog.ts'
import { orCancelled } from '../kit/cancelled.ts'
import { sumFacts } from '../kit/manifest.ts'
import type { BackupOutput, BackupRequest, SnapshotHandle } from '../job.ts'
import type { ArtifactSink } from '../../repository/stream/artifact-sink.ts'
import type { DriverContext } from '../../core/progress.ts'
import { ACL_PART, dumpUsers } from './acl.ts'
import {
  formatAddress,
  inspectionDir,
  type Keyspace,
  readInfo,
  readKeyspace,
  readSetting,
  type RedisClient,
  type RedisContext,
  savedRdbPath,
  withServer,
} from './client.ts'
import { checkRdb, explainFailedSave, fetchByReplication, type RdbFacts, retainSavedFile, saveAndWait } from './rdb.ts'
import { exportGraph } from './graph-export.ts'
import { countGraph } from './graph-read.ts'
import { buildInventory } from './inventory.ts'
import { graphInventoryKey, graphPart, listGraphs } from './manifest.ts'
import { destroyScratch, makeScratch, rdbPath, startScratch, withScratch } from './restore.ts'

/**
 * Reads the server's counters. With `fetch: folder`, also triggers a save and keeps the file under the recovery point's ID, so that a
 * retried upload needs no new save.
 */
export async function createSnapshot(work: RedisContext, context: DriverContext, { id }: BackupRequest): Promise<SnapshotHandle> {
  const server = await work.server()
  return withServer(server, async (client): Promise<SnapshotHandle> => {
    const before = JSON.stringify(await readCounters(client))
    if (work.config.fetch !== 'folder') return { before }
    const savedAfter = Date.now()
    await saveAndWait(client, formatAddress(server), context).catch(async (error: unknown) => {
      throw context.signal.aborted ? error : await explainFailedSave(server, error)
    })
    const file = savedRdbPath(work, id)
    await retainSavedFile(work.config, { into: file, savedAfter })
    return { before, file }
  })
}

export async function removeSnapshot(work: RedisContext, id: string): Promise<void> {
  const file = savedRdbPath(work, id)
  await rm(`${file}.partial`, { force: true })
  await rm(file, { force: true })
}

export async function backupServer(
  work: RedisContext,
  context: DriverContext,
  request: BackupRequest,
  sink: ArtifactSink,
): Promise<BackupOutput> {
  const dir = inspectionDir(work, request.id, request.attempt)
  // Remove the directories of earlier attempts. A stale attempt fails when its directory is gone.
  for (let earlier = 1; earlier < request.attempt; earlier += 1) await destroyScratch(inspectionDir(work, request.id, earlier))
  await makeScratch(dir)
  try {
    const snapped = request.snapshot ?? (await createSnapshot(work, context, request))
    const before = JSON.parse(String(snapped['before'])) as ServerCounters
    await obtainRdb(work, context, dir, snapped)
    const { config } = work
    context.onProgress({ phase: 'check' })
    const rdb = await checkRdb(config.programs.checkRdb, rdbPath(dir), context.signal)
    const source = await readSourceState(work)
    const omissions = createOmissions()
    if (!config.acl) omissions.add(excludedBy('acl'), ['ACL users'])
    const inspection = config.load
      ? await loadAndInspect(work, context, { dir, databases: source.databases, before, after: source.seen, sink, omissions })
      : undefined
    const artifacts = [await storeRdb(sink, rdbPath(dir)), ...(inspection?.artifacts ?? [])]
    if (source.users !== undefined)
      artifacts.push(await sink.storeBytes({ part: ACL_PART, role: ACL_PART, required: true, bytes: Buffer.from(source.users) }))
    return {
      artifacts,
      consistency: { time: rdb.at.toISOString(), databases: source.databases, usedMemory: rdb.usedMemory },
      inventory: { rdb: rdbEntry(rdb), ...inspection?.inventory },
      counts: { keys: rdb.keys, ...(inspection && { 'graph nodes': sumFacts(inspection.inventory, 'graph ', 'nodes') }) },
      sizeBytes: rdb.bytes,
      fileCount: artifacts.length,
      warnings: [...(rdb.checksum === 'off' ? ['the server writes RDB files without a checksum (rdbchecksum no)'] : [])],
      omissions: omissions.list(),
    }
  } catch (error) {
    throw orCancelled(error, context.signal, `the capture of ${work.source}`, request.id)
  } finally {
    await destroyScratch(dir)
  }
}

async function obtainRdb(work: RedisContext, context: DriverContext, dir: string, { file }: SnapshotHandle): Promise<void> {
  if (file === undefined) return fetchByReplication(work.config, await work.server(), rdbPath(dir), context)
  await link(String(file), rdbPath(dir)).catch(() => copyLargeFile(String(file), rdbPath(dir)))
}

interface SourceState {
  seen: ServerCounters
  databases: number
  users?: string
}

async function readSourceState(work: RedisContext): Promise<SourceState> {
  return withServer(await work.server(), async (client) => {
    const seen = await readCounters(client)
    return { seen, databases: seen.databases, ...(work.config.acl && { users: await dumpUsers(client) }) }
  })
}

const rdbEntry = ({ bytes, keys, expires, version, checksum }: RdbFacts): Inventory[string] => ({ bytes, keys, expires, version, checksum })

const storeRdb = (sink: ArtifactSink, file: string): Promise<Artifact> =>
  sink.storeStream({ part: 'dump.rdb', role: 'rdb', required: true, stream: createReadStream(file) })

interface InspectionInput {
  dir: string
  databases: number
  before: ServerCounters
  after: ServerCounters
  sink: ArtifactSink
  omissions: OmissionCollector
}

interface InspectionResult {
  inventory: Inventory
  artifacts: Artifact[]
}

/** Loads the RDB file, builds the inventory and exports the graphs. If the file does not load, the backup fails. */
async function loadAndInspect(
  work: RedisContext,
  context: DriverContext,
  { dir, databases, before, after, sink, omissions }: InspectionInput,
): Promise<InspectionResult> {
  const { config } = work
  const { signal } = context
  context.onProgress({ phase: 'load' })
  await startScratch({ config, dir, databases, tied: true, signal }).catch((error: unknown) => {
    if (signal.aborted || !(error instanceof HoldfastError) || error.code !== 'PROCESS_FAILED') throw error
    throw errors.integrity(`Cannot load the RDB file of ${work.source}, although its checksum is right: ${error.message}`, {
      object: work.source,
      cause: error,
      retryable: true,
      next: 'read the log of the server; if it uses modules, set modules of the source to their paths on the worker',
    })
  })
  return withScratch(dir, async (client) => {
    const inventory = await buildInventory(client, { depth: 'digests', signal, onProgress: (phase) => context.onProgress({ phase }) })
    await withServer(await work.server(), (live) => requireRdbMatchesServer(live, { before, after, inventory }))
    const artifacts: Artifact[] = []
    for (const graph of config.graphs.export ? listGraphs(inventory) : []) {
      context.onProgress({ phase: graphInventoryKey(graph) })
      const stream = Readable.from(exportGraph(client, graph, signal), { objectMode: false })
      const stored = sink.storeStream({ part: graphPart(graph), role: 'graph', required: !config.graphs.optional, stream })
      const artifact = await stored.catch((error: unknown) => {
        if (!config.graphs.optional || signal.aborted) throw error
        omissions.add({ cause: 'unavailable', reason: messageOf(error) }, [`the export of ${graphInventoryKey(graph)}`])
        return undefined
      })
      if (artifact) artifacts.push(artifact)
    }
    return { inventory, artifacts }
  })
}

/** Server counters, read before and after a save to detect concurrent writes. */
export interface ServerCounters {
  runId: string
  /** Number of writes since the last save. */
  changes: number
  saves: number
  /** Number of expired and evicted keys, which are not counted in `changes`. */
  gone: number
  keyspace: Keyspace
  databases: number
}

export async function readCounters(client: RedisClient): Promise<ServerCounters> {
  const info = await readInfo(client, 'server', 'persistence', 'stats')
  const keyspace = await readKeyspace(client)
  const highest = Math.max(-1, ...Object.keys(keyspace).map(Number))
  return {
    runId: info['run_id'] ?? '',
    changes: Number(info['rdb_changes_since_last_save']),
    saves: Number(info['rdb_saves']),
    gone: Number(info['expired_keys']) + Number(info['evicted_keys']),
    keyspace,
    databases: Number((await readSetting(client, 'databases')) ?? Math.max(16, highest + 1)),
  }
}

/** Returns true if the data certainly did not change between the two readings. */
function isUnchanged(before: ServerCounters, after: ServerCounters): boolean {
  if (before.runId !== after.runId || before.gone !== after.gone) return false
  return after.saves === before.saves ? after.changes === before.changes : after.saves === before.saves + 1 && after.changes === 0
}

/**
 * Compares the RDB's key, node and edge counts with the live server. Skipped if the data changed during the backup.
 * @throws INTEGRITY if the counts differ.
 */
export async function requireRdbMatchesServer(
  live: RedisClient,
  { before, after, inventory }: { before: ServerCounters; after: ServerCounters; inventory: Inventory },
): Promise<void> {
  if (!isUnchanged(before, after)) return
  const wrong: string[] = []
  const graphs = listGraphs(inventory)
  for (const db of new Set([...Object.keys(before.keyspace), ...Object.keys(after.keyspace)])) {
    // Skip databases with graphs, because the module writes its query telemetry key at arbitrary times.
    if (graphs.some((graph) => String(graph.db) === db)) continue
    const has = after.keyspace[db]?.keys ?? 0
    const held = Number(inventory[`db ${db}`]?.['keys'] ?? 0)
    if (has !== held) wrong.push(`db ${db} has ${has} keys, but the RDB file has ${held}`)
  }
  wrong.push(...(await findGraphMismatches(live, after, inventory)))
  if (wrong.length === 0) return
  throw errors.integrity(`the RDB file differs from the data of the server: ${wrong.join('; ')}`, {
    next: 'check the log of the server, then back up again: nothing wrote to it meanwhile',
    retryable: true,
  })
}

async function findGraphMismatches(live: RedisClient, after: ServerCounters, inventory: Inventory): Promise<string[]> {
  const wrong: string[] = []
  for (const graph of listGraphs(inventory)) {
    const entry = graphInventoryKey(graph)
    const { nodes, edges } = await countGraph(live, graph)
    const held = inventory[entry]
    if (nodes !== held?.['nodes'] || edges !== held?.['edges'])
      wrong.push(`${entry} has ${nodes} nodes and ${edges} edges and the RDB ${held?.['nodes']} and ${held?.['edges']}`)
  }
  // Ignore differences if the data changed while the graphs were counted.
  return isUnchanged(after, await readCounters(live)) ? wrong : []
}
