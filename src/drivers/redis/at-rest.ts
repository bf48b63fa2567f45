/** What the source says of itself around a save: where nobody wrote meanwhile, the RDB must hold just as much. */
import { HoldfastError } from '../../core/errors.ts'
import type { Inventory } from '../../core/records.ts'
import { type RedisClient, readInfo, type Keyspace, readKeyspace, readSetting } from './connect.ts'
import { graphInventoryKey, listGraphs } from './facts.ts'
import { countGraph } from './graph-read.ts'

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
  throw new HoldfastError('INTEGRITY', `the RDB file differs from the data of the server: ${wrong.join('; ')}`, {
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
