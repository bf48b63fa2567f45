/**
 * Connects to a Redis server and reads its state, identity and version. Errors name the address and never include the
 * password.
 */
import { readFile } from 'node:fs/promises'
import { isIP } from 'node:net'
import { Redis, type RedisOptions } from 'ioredis'
import { errors, HoldfastError, messageOf } from '../../core/errors.ts'
import { explainNetworkError, toErrorOptions } from '../../util/network/network-errors.ts'
import { run } from '../../util/process/run.ts'
import { currentWatchdog } from '../../util/concurrency/watchdog.ts'
import type { LiveTarget } from '../../driver-kit/driver.ts'
import type { Job } from '../../driver-kit/job.ts'
import type { RedisSourceConfig } from './config.ts'

export type RedisClient = Redis
export type RedisJob = Job<RedisSourceConfig>
/** The output of the Redis `INFO` command, as a map from field name to value. */
export type RedisInfo = Record<string, string>

/** Time limit for a server to save, load or replicate all of its data. */
export const TRANSFER_TIMEOUT_MS = 6 * 3_600_000

/**
 * The address and credentials of a Redis server. The object contains the password, so it is built for each use and not
 * stored.
 */
interface RedisEndpoint {
  host: string
  port: number
  username?: string
  password?: string
  tls?: RedisSourceConfig['tls']
}

export async function resolveEndpoint({ config, secret }: RedisJob): Promise<RedisEndpoint> {
  const url = URL.parse(await secret(config.url))
  if (!url || !['redis:', 'rediss:'].includes(url.protocol) || url.hostname === '' || !['', '/'].includes(url.pathname))
    throw errors.configInvalid(`the source's "url" is not an address like redis://host:6379`, {
      object: 'url',
      next: 'write redis://host:port or rediss://host:port, without a database number, because all databases are backed up',
    })
  return {
    host: url.hostname.replace(/^\[(.*)\]$/, '$1'),
    port: Number(url.port || 6379),
    username: (config.username ? await secret(config.username) : decodeURIComponent(url.username)) || undefined,
    password: (config.password ? await secret(config.password) : decodeURIComponent(url.password)) || undefined,
    tls: url.protocol === 'rediss:' ? config.tls : undefined,
  }
}

export const formatAddress = ({ host, port }: RedisEndpoint): string => `${host}:${port}`

/** A callback that works with an open Redis connection. `address` names the server in messages. */
type UseClient<T> = (client: RedisClient, address: string) => Promise<T>

/** Runs `use` with a new connection to the source's server. */
export const withLiveServer = async <T>(job: RedisJob, use: UseClient<T>): Promise<T> =>
  withServer(await resolveEndpoint(job), use)

/** Opens a TCP connection to a Redis server, passes it to the callback `use`, and closes it afterwards. */
export async function withServer<T>(server: RedisEndpoint, use: UseClient<T>, options: RedisOptions = {}): Promise<T> {
  return withClient(
    { ...options, ...server, tls: server.tls && (await loadTlsOptions(server)) },
    formatAddress(server),
    use,
  )
}

/** Runs `use` with a new connection and always closes it afterwards. */
export async function withClient<T>(options: RedisOptions, address: string, use: UseClient<T>): Promise<T> {
  const client = new Redis({
    ...options,
    // Return numbers as strings, to preserve 64-bit integers.
    stringNumbers: true,
    lazyConnect: true,
    connectTimeout: 15_000,
    enableReadyCheck: false,
    maxRetriesPerRequest: 0,
    retryStrategy: () => null,
  })
  let connectionError: unknown
  client.on('error', (error: unknown) => {
    connectionError ??= error
  })
  const unwatch = watchClient(client, address)
  try {
    await client.connect()
    // Test the connection, but tolerate MISCONF: a server that refuses writes can still be backed up.
    await getWriteRefusal(client)
    return await use(client, address)
  } catch (error) {
    throw toRedisError(address, error, connectionError)
  } finally {
    unwatch?.()
    client.disconnect()
  }
}

/**
 * Registers a Redis connection with the watchdog that detects stalled work. Any data received from Redis counts as
 * progress.
 */
function watchClient(client: RedisClient, address: string): (() => void) | undefined {
  const watchdog = currentWatchdog()
  let bytesRead = 0
  return watchdog?.watch({
    label: `Redis at ${address}`,
    isWorking() {
      const before = bytesRead
      bytesRead = client.stream.bytesRead
      // Replies to polls count too, because polling continues only while Redis reports that it is saving or loading.
      return bytesRead > before
    },
    stop: () => void client.stream?.destroy(),
  })
}

async function loadTlsOptions({ host, tls = {} }: RedisEndpoint): Promise<NonNullable<RedisOptions['tls']>> {
  const file = async (path: string | undefined) => (path ? await readFile(path) : undefined)
  const [ca, cert, key] = await Promise.all([file(tls.caFile), file(tls.certFile), file(tls.keyFile)])
  return { ca, cert, key, ...(!isIP(host) && { servername: host }) }
}

/**
 * Checks whether the server refuses writes because it cannot persist its data. Returns the MISCONF error reply if so,
 * and undefined otherwise. The check writes nothing, because PING gets the same reply as a write.
 */
export async function getWriteRefusal(client: RedisClient): Promise<string | undefined> {
  try {
    await client.ping()
    return undefined
  } catch (error) {
    if (MISCONF.test(messageOf(error))) return messageOf(error)
    throw error
  }
}

/** Turns a MISCONF error reply from Redis into a message that says why the server refuses writes and how to fix it. */
export function describeRefusal(address: string, reply: string): string {
  return /AOF/.test(reply)
    ? `${address} now refuses all writes, because it cannot write its append-only file. To fix this, free up space on its disk or repair the disk`
    : `${address} now refuses all writes, because it could not save its data to disk. Fix the cause shown in its log and run BGSAVE. To allow writes immediately: CONFIG SET stop-writes-on-bgsave-error no`
}

/**
 * Builds the error for a server that refuses writes because it cannot save to disk. Not retryable: an operator must fix
 * the disk.
 */
export function refusalError(address: string, reply: string, cause?: unknown): HoldfastError {
  return errors.sourceUnfit(describeRefusal(address, reply), {
    object: address,
    cause,
    next: 'check the server log: the disk may be full or read-only, or there may be too little memory to fork. With "fetch: replication" and "repl-diskless-sync yes", a backup does not use the disk of the server',
  })
}

const MISCONF = /^MISCONF/
const AUTH_ERROR = /^(WRONGPASS|NOAUTH|ERR invalid password|ERR AUTH|ERR Client sent AUTH)/
const CONNECTION_ERROR =
  /Connection is closed|ECONN|ENOENT|EPIPE|ETIMEDOUT|ENOTFOUND|EAI_AGAIN|EHOSTUNREACH|ENETUNREACH|max retries|certificate|SSL|TLS|^LOADING|^MASTERDOWN/i

/**
 * Converts a client error to a `HoldfastError`. After a rejected connection the client reports only "Connection is
 * closed", so the first connection error (`connectionError`) is used instead.
 */
function toRedisError(address: string, error: unknown, connectionError: unknown): unknown {
  if (error instanceof HoldfastError) return error
  const cause =
    /Connection is closed|max retries/i.test(messageOf(error)) && connectionError !== undefined
      ? connectionError
      : error
  const message = messageOf(cause)
  if (AUTH_ERROR.test(message))
    return errors.sourceUnreachable(`${address} rejects the user or the password: ${message}`, {
      object: address,
      cause,
      retryable: false,
      next: 'check the "username" and "password" settings of the source',
    })
  if (MISCONF.test(message)) return refusalError(address, message, cause)
  if (/^NOPERM/.test(message))
    return errors.sourceUnfit(`${address}: ${message}`, {
      object: address,
      cause,
      next: 'grant the command to the ACL user of the source: ACL SETUSER <user> +<command>; docs/drivers/redis.md lists the required commands',
    })
  const { code = '' } = cause as { code?: string }
  const advice = cause === connectionError ? explainNetworkError(code, 'tls.caFile') : undefined
  if (advice || CONNECTION_ERROR.test(message) || CONNECTION_ERROR.test(code))
    return errors.sourceUnreachable(`Cannot connect to ${address}: ${message || code}`, {
      object: address,
      cause,
      next: 'check that the server is running, and that this worker can reach it',
      ...toErrorOptions(advice),
    })
  return error
}

/** Returns the fields of the given `INFO` sections by name. */
export async function readInfo(client: RedisClient, ...sections: string[]): Promise<RedisInfo> {
  // Request one section per call, because older servers accept only one.
  const texts = await Promise.all(sections.map((section) => client.info(section)))
  const lines = texts.join('\r\n').split(/\r?\n/)
  return Object.fromEntries(
    lines
      .filter((line) => line.includes(':'))
      .map((line) => [line.slice(0, line.indexOf(':')), line.slice(line.indexOf(':') + 1)]),
  )
}

/** Returns a configuration value, or undefined if it does not exist or `CONFIG GET` is not allowed. */
export async function readSetting(client: RedisClient, name: string): Promise<string | undefined> {
  const reply = await client.config('GET', name).catch((error: unknown) => {
    if (/^(NOPERM|ERR unknown command)/.test(messageOf(error))) return []
    throw error
  })
  return (reply as string[])[1]
}

/** Returns the key counts of the non-empty databases, by database number. */
export async function readKeyspace(client: RedisClient): Promise<Record<string, { keys: number; expires: number }>> {
  const info = await readInfo(client, 'keyspace')
  const counted = Object.entries(info).map(([name, text]) => {
    const field = (key: string) => Number(new RegExp(`(?:^|,)${key}=(\\d+)`).exec(text)?.[1])
    return [name.replace(/^db/, ''), { keys: field('keys'), expires: field('expires') }] as const
  })
  return Object.fromEntries(counted)
}

/** Runs `use` with the database `db` selected, and then selects database 0 again. */
export async function inDatabase<T>(client: RedisClient, db: number, use: () => Promise<T>): Promise<T> {
  await client.select(db)
  return use().finally(() => client.select(0))
}

/**
 * Identifies the live Redis server, so that the operator can confirm a restore in place. The fingerprint is
 * `<host:port>/<run_id>`. A restart changes the fingerprint and needs a new confirmation, because the server may have
 * loaded other data. The fingerprint does not cover the data, which changes constantly.
 */
export async function identifyServer(client: RedisClient, address: string): Promise<LiveTarget> {
  const fingerprint = `${address}/${(await readInfo(client, 'server'))['run_id']}`
  return { fingerprint, name: `the live server ${address}`, condition: 'this is the server to overwrite' }
}

/** Name of the FalkorDB module in `MODULE LIST`. */
export const GRAPH_MODULE = 'graph'

export interface RedisEngine {
  name: 'redis' | 'valkey'
  version: string
}

/**
 * Determines whether a server is Redis or Valkey, and its version, from `INFO` fields. Valkey always reports
 * `redis_version:7.2.4` for old clients, and its real version in `valkey_version`.
 */
export const parseEngine = ({ valkey_version: valkey, redis_version: redis = '' }: RedisInfo): RedisEngine =>
  valkey === undefined ? { name: 'redis', version: redis } : { name: 'valkey', version: valkey }

/** Identifies a program's engine and version from its `--version` output. */
export async function programEngine(program: string, signal?: AbortSignal): Promise<RedisEngine> {
  const { stdout } = await run({ program, args: ['--version'] }, { signal })
  const version = /(\d+\.\d+(?:\.\d+)*)/.exec(stdout)?.[1]
  if (!version)
    throw errors.versionUnfit(`Cannot read the version of ${program}: it printed ${stdout.trim()}`, { object: program })
  return { name: /valkey/i.test(stdout) ? 'valkey' : 'redis', version }
}

/**
 * Returns the version of the program that checks RDB files, as `{ 'redis-check-rdb': version }`. Returns an empty
 * object if the program does not support `--version`, like `valkey-check-rdb` 9 and later.
 * @throws VERSION_UNFIT if the program accepts `--version` but prints no version.
 */
export async function checkProgramVersion(program: string, signal?: AbortSignal): Promise<Record<string, string>> {
  const { stdout } = await run({ program, args: ['--version'] }, { signal, accept: [0, 1] })
  return /Checking RDB file/.test(stdout) ? {} : { 'redis-check-rdb': (await programEngine(program, signal)).version }
}

/** Compares two versions such as `7.0.15`. The result is negative if `a` is older. */
export const compareVersions = (a: string, b: string): number => a.localeCompare(b, 'en', { numeric: true })

/** Returns the versions of the loaded modules by name, excluding built-in modules. */
export async function listModules(client: RedisClient): Promise<Record<string, string>> {
  const rows = ((await client.call('MODULE', 'LIST')) as unknown[][]).map((row) => {
    const field = (name: string) => String(row[row.indexOf(name) + 1] ?? '')
    return { name: field('name'), version: field('ver'), path: field('path') }
  })
  return Object.fromEntries(
    rows.filter(({ name, path }) => path !== '' && path !== name).map(({ name, version }) => [name, version]),
  )
}
