/** Detects Sentinels that monitor the live server, because they would start a failover during a restore in place. */
import { errors } from '../../core/errors.ts'
import { quoteShellArg } from '../../core/shell.ts'
import { becomesTrue } from '../../util/concurrency/wait.ts'
import { readInfo, type RedisClient, type RedisJob, resolveEndpoint, withLiveServer, withServer } from './client.ts'

/** Channel on which each Sentinel announces itself every two seconds, on every server that it monitors. */
const HELLO = '__sentinel__:hello'
const DOWN_AFTER = 'down-after-milliseconds'
const HOUR_MS = 3_600_000

interface Sentinel {
  host: string
  port: string
  /** The Sentinel's name for the monitored server. */
  master: string
  /**
   * The time in milliseconds that the monitored server may be down before this Sentinel starts a failover. Undefined if
   * the Sentinel does not respond to this worker.
   */
  downAfterMs?: number
}

async function discoverSentinels(job: RedisJob, client: RedisClient): Promise<Sentinel[]> {
  // Check `INFO` first, because it needs no pub/sub permission. A server without subscribed channels has no Sentinel.
  if ((await readInfo(client, 'stats'))['pubsub_channels'] === '0') return []
  const [, subscribers] = (await client.call('PUBSUB', 'NUMSUB', HELLO)) as [string, string]
  if (Number(subscribers) === 0) return []
  const found = await collectHelloMessages(job, Number(subscribers))
  if (found.length === 0)
    throw errors.sourceUnfit(
      'Cannot restore in place: a Sentinel monitors the live server, but does not announce its address',
      {
        next: 'stop the Sentinel, start the restore again, and start the Sentinel afterwards',
      },
    )
  return Promise.all(
    found.map(async (sentinel) => ({ ...sentinel, downAfterMs: await readDownAfterMs(job, sentinel) })),
  )
}

/**
 * Checks that no Sentinel would fail over during the restore. Sentinel treats a master that becomes a replica as failed
 * and promotes another server, which results in two masters.
 * @throws SOURCE_UNFIT with the commands that pause the Sentinels.
 */
export async function requireNoFailover(job: RedisJob, client: RedisClient): Promise<void> {
  const active = (await discoverSentinels(job, client)).filter(({ downAfterMs = 0 }) => downAfterMs < HOUR_MS)
  const master = active[0]?.master
  if (master === undefined) return
  const unreachable = active
    .filter(({ downAfterMs }) => downAfterMs === undefined)
    .map(({ host, port }) => `${host}:${port}`)
  const reachable = active.filter(({ downAfterMs }) => downAfterMs !== undefined)
  const commands = reachable.map((sentinel) => buildDownAfterCommand(sentinel, 24 * HOUR_MS)).join(' && ')
  const current = [...new Set(reachable.map(({ downAfterMs }) => downAfterMs))].join(', ')
  const steps: string[] = []
  if (unreachable.length > 0)
    steps.push(
      `the Sentinel at ${unreachable.join(', ')} does not respond to this worker: stop it, or set sentinel.addresses and sentinel.password of the source`,
    )
  if (commands && job.config.sentinel) steps.push("export Sentinel's password as REDISCLI_AUTH")
  if (commands)
    steps.push(
      `pause Sentinel, then start the restore again (set ${DOWN_AFTER} back to ${current} afterwards): ${commands}`,
    )
  const message = `Cannot restore in place: Sentinel monitors the live server as ${master}, and would promote a replica during the restore`
  throw errors.sourceUnfit(message, { object: master, next: steps.join('; ') })
}

/** Returns notes that remind the operator to re-enable Sentinel failover after the restore. */
export async function buildSentinelReminders(job: RedisJob, client: RedisClient): Promise<string[]> {
  const commands = (await discoverSentinels(job, client)).map((sentinel) => buildDownAfterCommand(sentinel, 30_000))
  return commands.map((command) => `Sentinel is still paused. Restore your previous setting, for example: ${command}`)
}

const buildDownAfterCommand = ({ host, port, master }: Sentinel, ms: number): string =>
  `redis-cli -h ${quoteShellArg(host)} -p ${port} SENTINEL SET ${quoteShellArg(master)} ${DOWN_AFTER} ${ms}`

/**
 * Finds Sentinels by listening to their hello messages (`address,port,run id,epoch,master name,…`). Stops after `count`
 * Sentinels or 10 seconds.
 */
async function collectHelloMessages(job: RedisJob, count: number): Promise<Sentinel[]> {
  const found = new Map<string, Sentinel>()
  await withLiveServer(job, async (client) => {
    client.on('message', (_channel, text: string) => {
      const [host = '', port = '', id = '', , master = ''] = text.split(',')
      found.set(id, { host, port, master })
    })
    await client.subscribe(HELLO)
    await becomesTrue(async () => found.size >= count, { timeoutMs: 10_000, label: 'the Sentinels of the live server' })
  })
  return [...found.values()]
}

async function readDownAfterMs(job: RedisJob, { host, port, master }: Sentinel): Promise<number | undefined> {
  // Any client that can publish a hello message chooses the address, so only configured addresses receive credentials.
  const login = job.config.sentinel?.addresses.includes(`${host}:${port}`) ? job.config.sentinel : undefined
  const [username, password] = await Promise.all(
    [login?.username, login?.password].map((value) => value && job.secret(value)),
  )
  const endpoint = { host, port: Number(port), username, password, tls: (await resolveEndpoint(job)).tls }
  return withServer(endpoint, async (sentinel) => {
    const facts = (await sentinel.call('SENTINEL', 'MASTER', master)) as string[]
    return Number(facts[facts.indexOf(DOWN_AFTER) + 1])
  }).catch(() => undefined)
}
