/**
 * Builds the inventory of a temporary server that has loaded an RDB file. The inventory holds counts and digests, which
 * every later restore of the same file must reproduce.
 */
import type { DriverContext } from '../../core/progress.ts'
import type { Inventory } from '../../core/records/schemas.ts'
import { inDatabase, parseEngine, readInfo, readKeyspace, type RedisClient, type RedisInfo } from './client.ts'
import { graphDigest } from './graph-export.ts'
import { countGraph } from './graph-read.ts'
import { digestLines, graphInventoryKey, type GraphName } from './manifest.ts'

/** Counts the keys, functions and graphs. At depth `full`, it also digests their contents. */
export async function buildInventory(
  context: DriverContext,
  client: RedisClient,
  depth: 'restore' | 'full',
): Promise<Inventory> {
  const inventory: Inventory = {}
  const graphs: GraphName[] = []
  for (const [db, { keys, expires }] of Object.entries(await readKeyspace(client))) {
    const { counts, graphNames } = await inDatabase(client, Number(db), () => countTypes(context, client, db))
    inventory[`db ${db}`] = { keys, expires, ...counts }
    graphs.push(...graphNames.map((name) => ({ db: Number(db), name })))
  }
  const libraries = await listLibraries(client)
  inventory['functions'] = { libraries: libraries.length, ...(depth === 'full' && { digest: digestLines(libraries) }) }
  if (depth === 'full') inventory['content'] = await digestContent(client)
  for (const graph of graphs) {
    const counts = await countGraph(client, graph)
    const digest = depth === 'full' && (await graphDigest(client, graph, context.signal))
    inventory[graphInventoryKey(graph)] = { db: graph.db, ...counts, ...(digest && { digest }) }
    context.onProgress({ phase: graphInventoryKey(graph) })
  }
  return inventory
}

/**
 * Lua script that counts the keys of one `SCAN` step by type. Keys with a TTL are skipped, because a replica hides
 * expired keys and the counts would change over time.
 */
const COUNT_KEYS_SCRIPT = `
local reply = redis.call('SCAN', ARGV[1], 'COUNT', ARGV[2])
local counts, graphs = {}, {}
local function add(name, count) counts[name] = (counts[name] or 0) + count end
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
return {reply[1], cjson.encode(counts), graphs}`

async function countTypes({ signal, onProgress }: DriverContext, client: RedisClient, db: string) {
  const counts: Record<string, number> = {}
  const graphNames: string[] = []
  let cursor = '0'
  do {
    signal.throwIfAborted()
    const [next, json, names] = (await client.eval(COUNT_KEYS_SCRIPT, 0, cursor, '5000')) as [string, string, string[]]
    for (const [type, count] of Object.entries<number>(JSON.parse(json))) counts[type] = (counts[type] ?? 0) + count
    graphNames.push(...names)
    cursor = next
    onProgress({ phase: `db ${db}` })
  } while (cursor !== '0')
  return { counts, graphNames: graphNames.sort() }
}

/**
 * Lists the name and source code of each Redis function library. The individual functions are left out, because the
 * code determines them and the server lists them in varying order.
 */
async function listLibraries(client: RedisClient): Promise<string[]> {
  return ((await client.call('FUNCTION', 'LIST', 'WITHCODE')) as unknown[][])
    .map((library) =>
      JSON.stringify(['library_name', 'library_code'].map((field) => library[library.indexOf(field) + 1])),
    )
    .sort()
}

/**
 * Returns a digest of all data on the server, computed by `DEBUG DIGEST`. The digest covers each key, its type and
 * whether it has a TTL, but not graph contents, consumer groups or expiry times. Two digests are comparable only if
 * they come from the same server version, which is returned as `engine` (such as `7.0.15` or `valkey 8.1.1`).
 */
async function digestContent(client: RedisClient): Promise<Inventory[string]> {
  const info = await readInfo(client, 'server', 'replication', 'keyspace')
  const { name, version } = parseEngine(info)
  const hasExpiringFields = Object.values(info).some((text) => /keys_with_volatile_items=[1-9]/.test(text))
  const digest = await (hasExpiringFields ? digestWithExpiredFields(client, info) : client.call('DEBUG', 'DIGEST'))
  return { digest: String(digest), engine: name === 'redis' ? version : `${name} ${version}` }
}

/**
 * Valkey hides expired hash fields from `DEBUG DIGEST`, even on a replica, so its result would change over time. Only
 * the import source of a master in import mode sees them. A transaction enters and leaves that state, so no other
 * client can write, and no field is deleted.
 *
 * @see https://valkey.io/commands/client-import-source/
 */
async function digestWithExpiredFields(
  client: RedisClient,
  { role, master_host = '', master_port = '' }: RedisInfo,
): Promise<unknown> {
  const commands = [
    'REPLICAOF NO ONE',
    'CONFIG SET import-mode yes',
    'CLIENT IMPORT-SOURCE ON',
    'DEBUG DIGEST',
    'CLIENT IMPORT-SOURCE OFF',
    'CONFIG SET import-mode no',
    ...(role === 'master' ? [] : [`REPLICAOF ${master_host} ${master_port}`]),
  ]
  const replies = (await client.multi(commands.map((command) => ['call', ...command.split(' ')])).exec()) ?? []
  for (const [error] of replies) if (error) throw error
  return replies[commands.indexOf('DEBUG DIGEST')]?.[1]
}
