/**
 * The Sentinels that watch a live server. A master that becomes a replica, as in a restore in place, has failed to them:
 * they promote another server, and then there are two masters.
 */
import { HoldfastError } from '../../core/errors.ts'
import { quoteShellArg } from '../../core/shell.ts'
import { becomesTrue } from '../../process/wait.ts'
import { type RedisClient, readInfo, type RedisEndpoint, withServer } from './connect.ts'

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
    throw new HoldfastError('SOURCE_UNFIT', 'Cannot restore in place: a Sentinel watches the live server, and does not say who it is', {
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
  throw new HoldfastError(
    'SOURCE_UNFIT',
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
