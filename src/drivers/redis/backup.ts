/**
 * Backs up Redis: fetches the RDB file, checks it and, unless `load` is off, loads it into a scratch server.
 *
 * The inventory and the graph exports are read from the scratch server, so they match the RDB file regardless of
 * concurrent writes.
 */
import { rm } from 'node:fs/promises'
import { tmpdir } from 'node:os'
import { join } from 'node:path'
import { Readable } from 'node:stream'
import { errors, hasErrorCode, messageOf } from '../../core/errors.ts'
import { createOmissions, excludedBy, type OmissionCollector } from '../../core/points/omissions.ts'
import type { Artifact, Inventory } from '../../core/records/schemas.ts'
import { copyLargeFile, readChunks } from '../../util/concurrency/watchdog.ts'
import type { Snapshots } from '../../driver-kit/capabilities.ts'
import type { BackupJob, SnapshotHandle } from '../../driver-kit/job.ts'
import type { BackupOutput } from '../../core/records/driver-results.ts'
import { toWarnings } from '../../core/warnings.ts'
import { sumFacts } from '../../driver-kit/manifest.ts'
import { removeServerDir, withServerDir } from '../../driver-kit/scratch-server.ts'
import { ACL_PART, dumpUsers } from './acl.ts'
import {
  GRAPH_MODULE,
  inDatabase,
  listModules,
  readInfo,
  readKeyspace,
  readSetting,
  type RedisClient,
  type RedisJob,
  withLiveServer,
} from './client.ts'
import type { RedisSourceConfig } from './config.ts'
import { exportGraph } from './graph-export.ts'
import { countGraph } from './graph-read.ts'
import { buildInventory } from './inventory.ts'
import { graphInventoryKey, type GraphName, graphPart, listGraphs } from './manifest.ts'
import { checkRdb, fetchByReplication, linkOrCopy, RDB_PART, rdbPath, saveToFile } from './rdb.ts'
import { startScratch, withScratch } from './restore.ts'
import { requireMemory } from '../../util/process/memory.ts'

type RedisBackupJob = BackupJob<RedisSourceConfig>

const tempPath = ({ config, source }: RedisJob, purpose: string, suffix: string): string =>
  join(config.scratchDir ?? tmpdir(), `holdfast-${purpose}-${source}-${suffix}`)

/**
 * Prepares a Redis backup for upload. `create` records the server's write counters, which are later used to detect
 * concurrent writes.
 *
 * With the setting `fetch: folder`, `create` also saves an RDB file for all upload attempts to share, and `remove`
 * deletes the file.
 */
export const snapshots: Snapshots<RedisSourceConfig> = {
  async create(job, { id }): Promise<SnapshotHandle> {
    const before = JSON.stringify(await withLiveServer(job, readCounters))
    if (job.config.fetch !== 'folder') return { before }
    const file = tempPath(job, 'saved', `${id}.rdb`)
    await saveToFile(job, file)
    return { before, file }
  },
  async remove(job, id) {
    for (const suffix of ['rdb.partial', 'rdb']) await rm(tempPath(job, 'saved', `${id}.${suffix}`), { force: true })
  },
}

export async function backup(job: RedisBackupJob): Promise<BackupOutput> {
  const { id, attempt } = job.request
  // Remove the directories of earlier attempts. A stale attempt fails when its directory is gone.
  for (let earlier = 1; earlier < attempt; earlier += 1)
    await removeServerDir(tempPath(job, 'inspect', `${id}-${earlier}`))
  const dir = tempPath(job, 'inspect', `${id}-${attempt}`)
  return withServerDir(dir, () => backUpInDirectory(job, dir))
}

async function backUpInDirectory(job: RedisBackupJob, dir: string): Promise<BackupOutput> {
  const { config, request, sink } = job
  const snapshot = request.snapshot ?? (await snapshots.create(job, request))
  // A root worker changes the owner of a file that it loads, which must not affect the live server's file through a
  // hard link.
  const clone = config.load && process.getuid?.() === 0 ? copyLargeFile : linkOrCopy
  const heardAt = await withLiveServer(job, readLastMasterContact)
  if (snapshot['file'] === undefined) await fetchByReplication(job, rdbPath(dir))
  else await clone(String(snapshot['file']), rdbPath(dir))
  job.onProgress({ phase: 'check' })
  const { savedAt, usedMemory, expired: _, ...rdb } = await checkRdb(config.programs.checkRdb, rdbPath(dir), job.signal)
  const before = JSON.parse(String(snapshot['before'])) as ServerCounters
  const after = await withLiveServer(job, readCounters)

  const omissions = createOmissions()
  const users = config.acl ? await withLiveServer(job, dumpUsers) : undefined
  if (!users) omissions.add(excludedBy('acl'), ['ACL users'])
  // A retry may run on another worker than the preflight did.
  if (config.load) await requireMemory(usedMemory || 0, `test the backup of ${job.source} in a temporary server`)
  const inventory = config.load ? await loadAndInspect(job, dir, after.databases) : undefined
  await withLiveServer(job, async (live) => {
    await requireRdbMatchesServer(live, { before, after, inventory: inventory ?? { rdb } })
    await recordOmissions(job, live, omissions)
  })
  const graphs = inventory && config.graphs.export ? await storeGraphs(job, dir, inventory, omissions) : []

  const dataTime = heardAt === undefined ? undefined : new Date(Math.min(heardAt, savedAt.getTime())).toISOString()
  const stream = Readable.from(readChunks(rdbPath(dir), job.signal))
  const artifacts = [await sink.storeChunked({ part: RDB_PART, role: 'rdb', required: true, stream }), ...graphs]
  if (users)
    artifacts.push(await sink.storeBytes({ part: ACL_PART, role: ACL_PART, required: true, bytes: Buffer.from(users) }))
  return {
    artifacts,
    consistency: { time: savedAt.toISOString(), dataTime, databases: after.databases, usedMemory },
    inventory: { rdb, ...inventory },
    counts: { keys: rdb.keys, ...(inventory && { 'graph nodes': sumFacts(inventory, 'graph ', 'nodes') }) },
    sizeBytes: rdb.bytes,
    fileCount: artifacts.length,
    warnings:
      rdb.checksum === 'off'
        ? toWarnings('settings', 'the server writes RDB files without a checksum (rdbchecksum no)')
        : [],
    omissions: omissions.list(),
  }
}

/**
 * Returns the time, in epoch milliseconds, at which a replica last heard from its master. An idle master sends a ping
 * every ten seconds. Returns undefined for a master.
 *
 * @throws SOURCE_UNFIT if the replica has lost its master since the preflight.
 */
async function readLastMasterContact(live: RedisClient): Promise<number | undefined> {
  const info = await readInfo(live, 'replication')
  if (info['role'] !== 'slave') return undefined
  if (info['master_link_status'] === 'up') return Date.now() - 1000 * Number(info['master_last_io_seconds_ago'])
  throw errors.sourceUnfit('Cannot back up a replica that is disconnected from its master', {
    next: 'back up the master, or repair the replication',
  })
}

/** Records the data of the live server that a recovery point lacks, or holds only in a form that is not compared. */
async function recordOmissions(
  { config }: RedisBackupJob,
  live: RedisClient,
  omissions: OmissionCollector,
): Promise<void> {
  const scripts = Number((await readInfo(live, 'memory'))['number_of_cached_scripts'] ?? 0)
  omissions.add(
    {
      id: 'lua-scripts',
      cause: 'unsupported',
      reason: 'cached Lua scripts are not saved, and clients must load them again',
    },
    [],
    scripts,
  )
  const modules = Object.keys(await listModules(live))
  const settings = modules.map((name) => `the settings of the module ${name}`)
  omissions.add(
    { id: 'module-data', cause: 'unsupported', reason: 'an RDB file has only the data that a module saves' },
    settings,
  )
  if (modules.includes(GRAPH_MODULE) && !(config.load && config.graphs.export))
    omissions.add(excludedBy(config.load ? 'graphs.export' : 'load'), ['the exports of graphs'])
}

/** Loads the RDB file into a scratch server and returns its inventory. If the file does not load, the backup fails. */
async function loadAndInspect(job: RedisBackupJob, dir: string, databases: number): Promise<Inventory> {
  job.onProgress({ phase: 'load' })
  await startScratch({ ...job, dir }, { databases, isTied: true }).catch((error: unknown) => {
    if (job.signal.aborted || !hasErrorCode(error, 'PROCESS_FAILED')) throw error
    throw errors.integrity(
      `Cannot load the RDB file of ${job.source}, although its checksum is valid: ${error.message}`,
      {
        object: job.source,
        cause: error,
        retryable: true,
        next: 'check the server log; if the server uses modules, set "modules" to their paths on the worker',
      },
    )
  })
  return withScratch(dir, (client) => buildInventory(job, client, 'full'))
}

async function storeGraphs(
  job: RedisBackupJob,
  dir: string,
  inventory: Inventory,
  omissions: OmissionCollector,
): Promise<Artifact[]> {
  const required = !job.config.graphs.optional
  const artifacts: Artifact[] = []
  await withScratch(dir, async (client) => {
    const expiring = job.config.modules.length > 0 ? await listExpiringGraphs(client) : []
    omissions.add(
      { id: 'expiring-graph', cause: 'unsupported', reason: 'a graph with an expiry time is only in the RDB file' },
      expiring.map((graph) => `the export of ${graphInventoryKey(graph)}`),
    )
    for (const graph of listGraphs(inventory)) {
      job.onProgress({ phase: graphInventoryKey(graph) })
      const stream = Readable.from(exportGraph(client, graph, job.signal), { objectMode: false })
      try {
        artifacts.push(await job.sink.storeChunked({ part: graphPart(graph), role: 'graph', required, stream }))
      } catch (error) {
        if (required || job.signal.aborted) throw error
        omissions.add({ id: 'export-failed', cause: 'unavailable', reason: messageOf(error) }, [
          `the export of ${graphInventoryKey(graph)}`,
        ])
      }
    }
  })
  return artifacts
}

async function listExpiringGraphs(client: RedisClient): Promise<GraphName[]> {
  const graphs: GraphName[] = []
  for (const [db, { expires }] of Object.entries(await readKeyspace(client))) {
    if (expires === 0) continue
    await inDatabase(client, Number(db), async () => {
      for await (const names of client.scanStream({ type: 'graphdata', count: 5000 }))
        for (const name of names as string[])
          if (Number(await client.pttl(name)) !== -1) graphs.push({ db: Number(db), name })
    })
  }
  return graphs
}

type ServerCounters = Awaited<ReturnType<typeof readCounters>>

/** Reads the counters that are compared before and after a save to detect concurrent writes. */
export async function readCounters(client: RedisClient) {
  const info = await readInfo(client, 'server', 'persistence', 'stats', 'memory')
  const keyspace = await readKeyspace(client)
  const highest = Math.max(-1, ...Object.keys(keyspace).map(Number))
  return {
    runId: info['run_id'],
    changes: Number(info['rdb_changes_since_last_save']),
    saves: Number(info['rdb_saves']),
    // Expired and evicted keys are not counted in `changes`. A hash is removed with its last expired field.
    removedKeys:
      Number(info['expired_keys']) +
      Number(info['evicted_keys']) +
      Number(info['expired_fields'] ?? info['expired_subkeys'] ?? 0),
    isSaving: info['rdb_bgsave_in_progress'] === '1',
    libraries: Number(info['number_of_libraries']),
    keyspace,
    databases: Number((await readSetting(client, 'databases')) ?? Math.max(16, highest + 1)),
  }
}

/**
 * Returns the highest number of keys that may have changed between two readings of the server's counters. The result is
 * infinite if a restart or a save has reset the counters.
 */
function countChanges(before: ServerCounters, after: ServerCounters): number {
  if (before.runId !== after.runId) return Number.POSITIVE_INFINITY
  const removed = after.removedKeys - before.removedKeys
  const changes = after.changes - before.changes
  if (after.saves === before.saves && !before.isSaving && changes >= 0 && removed >= 0) return changes + removed
  return after.saves === before.saves + 1 && after.changes === 0 && removed === 0 ? 0 : Number.POSITIVE_INFINITY
}

/**
 * Compares the RDB file with the live server: the keys of each database, the function libraries, and the nodes and
 * edges of each graph. The counts may differ by the number of writes during the backup, and graphs are compared only if
 * there were no writes.
 *
 * @param inventory - Has only the entry `rdb` if the file was not loaded. The total number of keys is then compared.
 * @throws INTEGRITY if the counts differ.
 */
export async function requireRdbMatchesServer(
  live: RedisClient,
  { before, after, inventory }: { before: ServerCounters; after: ServerCounters; inventory: Inventory },
): Promise<void> {
  const changes = countChanges(before, after)
  const differences: string[] = []
  const graphs = listGraphs(inventory)
  for (const graph of changes === 0 ? graphs : []) {
    const entry = graphInventoryKey(graph)
    const { nodes, edges } = await countGraph(live, graph)
    const saved = inventory[entry] ?? {}
    if (nodes !== saved['nodes'] || edges !== saved['edges'])
      differences.push(
        `${entry} has ${nodes} nodes and ${edges} edges, but the RDB file has ${saved['nodes']} and ${saved['edges']}`,
      )
  }
  // Ignore those differences if the data changed while the graphs were counted.
  if (countChanges(after, await readCounters(live)) > 0) differences.length = 0
  const compare = (owner: string, unit: string, count: number, saved: string | number = 0) => {
    if (Math.abs(count - Number(saved)) > changes)
      differences.push(`${owner} has ${count} ${unit}, but the RDB file has ${saved}`)
  }
  const { rdb, functions } = inventory
  if (functions) compare('the server', 'function libraries', after.libraries, functions['libraries'])
  // Keys are not compared next to graphs, because the module writes its query telemetry key at arbitrary times.
  if (!rdb) {
    for (const db of Object.keys({ ...before.keyspace, ...after.keyspace }))
      if (!graphs.some((graph) => String(graph.db) === db))
        compare(`db ${db}`, 'keys', after.keyspace[db]?.keys ?? 0, inventory[`db ${db}`]?.['keys'])
  } else if (!(GRAPH_MODULE in (await listModules(live))))
    compare('the server', 'keys', sumFacts(after.keyspace, '', 'keys'), rdb['keys'])
  if (differences.length === 0) return
  throw errors.integrity(`the RDB file differs from the server's data: ${differences.join('; ')}`, {
    next: `check the server log, then back up again; clients made ${changes} changes during the backup`,
    retryable: true,
  })
}
