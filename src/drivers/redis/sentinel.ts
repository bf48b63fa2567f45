/** Controls the temporary replication from a scratch server to the live server, and detects Sentinels that would interfere. */
import { randomBytes } from 'node:crypto'
import { createServer } from 'node:net'
import { errors } from '../../core/errors.ts'
import { quoteShellArg } from '../../core/shell.ts'
import { becomesTrue, until } from '../../process/wait.ts'
import type { DriverContext } from '../../core/progress.ts'
import { readInfo, readSetting, type RedisClient, type RedisEndpoint, withServer } from './client.ts'
import { withScratch } from './restore.ts'

/** Prefix of the replication passwords that a restore generates. It identifies a `masterauth` value left by a killed attempt. */
export const RESTORE_PASSWORD_PREFIX = 'holdfast-'

export interface ReplicationLink {
  address: string
  port: number
  username?: string
  password: string
}

/** Chooses the scratch server's port and credentials. Reuses the live server's `masterauth` and `masteruser` if they are configured. */
export async function createReplicationLink(live: RedisClient, address: string): Promise<ReplicationLink> {
  const port = await freePort(address)
  const password = await readSetting(live, 'masterauth')
  if (!password || password.startsWith(RESTORE_PASSWORD_PREFIX))
    return { address, port, password: `${RESTORE_PASSWORD_PREFIX}${randomBytes(24).toString('hex')}` }
  const username = await readSetting(live, 'masteruser')
  return { address, port, password, ...(username && { username }) }
}

/** Returns a running scratch server's connection settings and replication state, including its unique replication ID. */
export async function readReplicationLink(dir: string): Promise<ReplicationLink & { replid: string; offset: number; role: string }> {
  return withScratch(dir, async (client) => {
    const info = await readInfo(client, 'replication')
    const setting = async (name: string) => (await readSetting(client, name)) ?? ''
    return {
      address: await setting('bind'),
      port: Number(await setting('port')),
      password: await setting('requirepass'),
      replid: info['master_replid'] ?? '',
      offset: Number(info['master_repl_offset']),
      role: info['role'] ?? '',
    }
  })
}

/**
 * Returns the scratch server's final replication ID. The ID changes when the first replica connects, so this sends a throwaway `PSYNC`
 * before the live server connects.
 */
export async function establishReplicationId(dir: string): Promise<string> {
  return withScratch(dir, async (client) => {
    await client.call('REPLCONF', 'capa', 'eof')
    const [word, replid = ''] = String(await client.call('PSYNC', '?', '-1')).split(' ')
    if (word === 'FULLRESYNC') return replid
    throw errors.processFailed(`Cannot read the restored server in ${dir}: ${word}`, { object: dir })
  })
}

/** Makes the live server a replica of the scratch server. It refuses writes from then on. */
export async function startReplication(live: RedisClient, { address, port, password }: ReplicationLink): Promise<void> {
  if (password.startsWith(RESTORE_PASSWORD_PREFIX)) await live.config('SET', 'masterauth', password)
  await live.call('REPLICAOF', address, String(port))
}

/** Promotes the live server, or points it to another master if one is given. Clears a generated `masterauth`. */
export async function stopReplication(live: RedisClient, ...newMaster: [] | [string, string]): Promise<void> {
  await live.call('REPLICAOF', ...(newMaster.length > 0 ? newMaster : ['NO', 'ONE']))
  if ((await readSetting(live, 'masterauth'))?.startsWith(RESTORE_PASSWORD_PREFIX)) await live.config('SET', 'masterauth', '')
}

export const isReplicaOf = (info: Record<string, string>, { address, port }: ReplicationLink): boolean =>
  info['role'] === 'slave' && info['master_host'] === address && info['master_port'] === String(port)

const SYNC_TIMEOUT_MS = 6 * 3_600_000
/** A replica that cannot store the RDB file requests it again forever, and refuses writes meanwhile. */
const MAX_FULL_SYNCS = 3

/** Waits until the live server has replicated all data. */
export async function awaitSynced(live: RedisClient, dir: string, { signal, onProgress }: DriverContext): Promise<void> {
  const fullSyncs = async () => Number((await withScratch(dir, (client) => readInfo(client, 'stats')))['sync_full'])
  const syncsBefore = await fullSyncs()
  await until(
    async () => {
      onProgress({ phase: 'replicate' })
      const info = await readInfo(live, 'replication')
      const link = await readReplicationLink(dir)
      if (!isReplicaOf(info, link))
        throw errors.storeConflict('somebody else changed the replication of the live server during the restore', {
          next: 'start the restore again',
        })
      if ((await fullSyncs()) - syncsBefore > MAX_FULL_SYNCS)
        throw errors.sourceUnfit(`Cannot restore in place: the live server failed ${MAX_FULL_SYNCS} times to load the restored data`, {
          next: 'read the log of the server: it needs a writable data folder with space for the RDB file. Check its keys, because a failed load may have discarded them, and start the restore again',
        })
      return (
        info['master_link_status'] === 'up' && info['master_replid'] === link.replid && Number(info['slave_repl_offset']) >= link.offset
      )
    },
    { timeoutMs: SYNC_TIMEOUT_MS, everyMs: 50, what: 'the live server to have read it all', signal },
  )
}

function freePort(address: string): Promise<number> {
  return new Promise((resolve, reject) => {
    const server = createServer()
    server.once('error', (error) =>
      reject(
        errors.configInvalid(`Cannot listen on ${address}: ${error.message}`, {
          object: 'address',
          cause: error,
          next: 'set address of the source to an address of this worker that the server can reach',
        }),
      ),
    )
    server.listen(0, address, () => {
      const bound = server.address()
      server.close(() => resolve(typeof bound === 'object' && bound ? bound.port : 0))
    })
  })
}

/** Channel on which each Sentinel announces itself every two seconds, on every server that it monitors. */
const HELLO = '__sentinel__:hello'
const DOWN_AFTER = 'down-after-milliseconds'
const HOUR_MS = 3_600_000

export interface Sentinel {
  host: string
  port: string
  /** The Sentinel's name for the monitored server. */
  master: string
  /** How long the server may be down before a failover. Undefined if the Sentinel does not respond to this worker. */
  downAfterMs: number | undefined
}

export async function discoverSentinels(server: RedisEndpoint, client: RedisClient): Promise<Sentinel[]> {
  // Check `INFO` first, because it needs no pub/sub permission. A server without subscribed channels has no Sentinel.
  if ((await readInfo(client, 'stats'))['pubsub_channels'] === '0') return []
  const [, subscribers] = (await client.call('PUBSUB', 'NUMSUB', HELLO)) as [string, string]
  if (Number(subscribers) === 0) return []
  const found = await collectHelloMessages(server, Number(subscribers))
  if (found.length === 0)
    throw errors.sourceUnfit('Cannot restore in place: a Sentinel watches the live server, and does not say who it is', {
      next: 'stop the Sentinel, start the restore again, and start the Sentinel afterwards',
    })
  return Promise.all(found.map(async (one) => ({ ...one, downAfterMs: await readDownAfterMs(server, one) })))
}

/**
 * Checks that no Sentinel would fail over during the restore. Sentinel treats a master that becomes a replica as failed and promotes
 * another server, which results in two masters.
 * @throws SOURCE_UNFIT with the commands that pause the Sentinels.
 */
export async function requireNoFailover(server: RedisEndpoint, client: RedisClient): Promise<void> {
  const awake = (await discoverSentinels(server, client)).filter(({ downAfterMs = 0 }) => downAfterMs < HOUR_MS)
  if (awake.length === 0) return
  const silent = awake.filter(({ downAfterMs }) => downAfterMs === undefined).map(({ host, port }) => `${host}:${port}`)
  const others = awake.filter(({ downAfterMs }) => downAfterMs !== undefined)
  const commands = others.map((one) => buildDownAfterCommand(one, 24 * HOUR_MS)).join(' && ')
  const now = [...new Set(others.map(({ downAfterMs }) => downAfterMs))].join(', ')
  throw errors.sourceUnfit(
    `Cannot restore in place: Sentinel watches the live server as ${awake[0]?.master}, and would promote a replica during the restore`,
    {
      object: awake[0]?.master ?? '',
      next: [
        ...(silent.length > 0 ? [`stop the Sentinel at ${silent.join(', ')}, which does not answer this worker`] : []),
        ...(commands ? [`pause Sentinel, then start the restore again (set ${DOWN_AFTER} back to ${now} afterwards): ${commands}`] : []),
      ].join('; '),
    },
  )
}

/** Returns reminders to re-enable failover after the restore. */
export const buildSentinelReminders = (sentinels: readonly Sentinel[]): string[] =>
  sentinels.map((one) => `Sentinel is still paused. Set your own value again, for example: ${buildDownAfterCommand(one, 30_000)}`)

const buildDownAfterCommand = ({ host, port, master }: Sentinel, ms: number): string =>
  `redis-cli -h ${quoteShellArg(host)} -p ${port} SENTINEL SET ${quoteShellArg(master)} ${DOWN_AFTER} ${ms}`

/** Collects hello messages (`address,port,run id,epoch,master name,…`) until `count` Sentinels are found or 10 seconds pass. */
async function collectHelloMessages(server: RedisEndpoint, count: number): Promise<Omit<Sentinel, 'downAfterMs'>[]> {
  const found = new Map<string, Omit<Sentinel, 'downAfterMs'>>()
  await withServer(server, async (client) => {
    client.on('message', (_channel, text: string) => {
      const [host = '', port = '', id = '', , master = ''] = text.split(',')
      found.set(id, { host, port, master })
    })
    await client.subscribe(HELLO)
    await becomesTrue(async () => found.size >= count, { timeoutMs: 10_000, what: 'the Sentinels of the live server' })
  })
  return [...found.values()]
}

async function readDownAfterMs({ tls }: RedisEndpoint, { host, port, master }: Omit<Sentinel, 'downAfterMs'>): Promise<number | undefined> {
  const endpoint = { host, port: Number(port), ...(tls && { tls }) }
  return withServer(endpoint, async (sentinel) => {
    const facts = (await sentinel.call('SENTINEL', 'MASTER', master)) as string[]
    return Number(facts[facts.indexOf(DOWN_AFTER) + 1])
  }).catch(() => undefined)
}
