/** Builds the inventory of a scratch server: counts and digests that every later restore of the same RDB file must reproduce. */
import type { Inventory } from '../../core/records.ts'
import { readEngineLabel, readKeyspace, type RedisClient } from './client.ts'
import { digestLines, graphInventoryKey, type GraphName } from './manifest.ts'
import { graphDigest } from './graph-export.ts'
import { countGraph } from './graph-read.ts'

export interface RedisInventoryOptions {
  depth: 'counts' | 'digests'
  signal?: AbortSignal
  onProgress?(phase: string): void
}

type Facts = Record<string, string | number>

export async function buildInventory(client: RedisClient, options: RedisInventoryOptions): Promise<Inventory> {
  const inventory: Inventory = {}
  const graphs: GraphName[] = []
  for (const [db, { keys, expires }] of Object.entries(await readKeyspace(client))) {
    const { counts, graphs: names } = await countTypes(client, Number(db), options)
    inventory[`db ${db}`] = { keys, expires, ...counts }
    graphs.push(...names.map((name) => ({ db: Number(db), name })))
  }
  inventory['functions'] = await describeFunctions(client, options)
  if (options.depth === 'digests') inventory['content'] = await digestContent(client)
  for (const graph of graphs) {
    const counts = await countGraph(client, graph)
    const digest = options.depth === 'digests' && (await graphDigest(client, graph, options.signal))
    inventory[graphInventoryKey(graph)] = { db: graph.db, ...counts, ...(digest && { digest }) }
    options.onProgress?.(graphInventoryKey(graph))
  }
  return inventory
}

/**
 * Lua script that counts the keys of one `SCAN` step by type. It skips keys with a TTL, which become invisible once they expire even though
 * the replica keeps them.
 */
const COUNT_KEYS_SCRIPT = `
local reply = redis.call('SCAN', ARGV[1], 'COUNT', ARGV[2])
local counts, graphs = {}, {}
local function add(what, many) counts[what] = (counts[what] or 0) + many end
for _, key in ipairs(reply[2]) do
  if redis.call('PTTL', key) == -1 then
    local kind = redis.call('TYPE', key).ok
    add(kind, 1)
    if kind == 'graphdata' then graphs[#graphs + 1] = key end
    if kind == 'stream' then
      add('stream entries', redis.call('XLEN', key))
      for _, group in ipairs(redis.call('XINFO', 'GROUPS', key)) do
        add('stream groups', 1)
        for i = 1, #group, 2 do if group[i] == 'pending' then add('pending', group[i + 1]) end end
      end
    end
  end
end
local flat = {}
for what, many in pairs(counts) do flat[#flat + 1] = what; flat[#flat + 1] = tostring(many) end
return {reply[1], flat, graphs}`

async function countTypes(
  client: RedisClient,
  db: number,
  { signal, onProgress }: RedisInventoryOptions,
): Promise<{ counts: Facts; graphs: string[] }> {
  await client.select(db)
  const counts: Record<string, number> = {}
  const graphs: string[] = []
  let cursor = '0'
  do {
    signal?.throwIfAborted()
    const [next, flat, names] = (await client.eval(COUNT_KEYS_SCRIPT, 0, cursor, '5000')) as [string, string[], string[]]
    for (let index = 0; index < flat.length; index += 2) {
      const what = String(flat[index])
      counts[what] = (counts[what] ?? 0) + Number(flat[index + 1])
    }
    graphs.push(...names)
    cursor = next
    onProgress?.(`db ${db}`)
  } while (cursor !== '0')
  await client.select(0)
  return { counts: Object.fromEntries(Object.entries(counts).sort()), graphs: graphs.sort() }
}

async function describeFunctions(client: RedisClient, { depth }: RedisInventoryOptions): Promise<Facts> {
  // Compare only names and code. The code determines the functions, and their listing order varies.
  const libraries = ((await client.call('FUNCTION', 'LIST', 'WITHCODE')) as unknown[][])
    .map((library) => JSON.stringify(['library_name', 'library_code'].map((field) => library[library.indexOf(field) + 1])))
    .sort()
  return { libraries: libraries.length, ...(depth === 'digests' && { digest: digestLines(libraries) }) }
}

/**
 * Returns `DEBUG DIGEST`. It covers each key, its type and whether it has a TTL, but not graph contents, consumer groups or expiry times.
 */
async function digestContent(client: RedisClient): Promise<Facts> {
  return { digest: String(await client.call('DEBUG', 'DIGEST')), engine: await readEngineLabel(client) }
}
