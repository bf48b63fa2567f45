/** Helpers that fill and inspect Redis servers. */
import { readdir } from 'node:fs/promises'
import { Redis } from 'ioredis'
import { findProgram } from '../../scripts/toolbox/find.ts'
import { redisSource, type RedisSourceConfig } from '../../src/drivers/redis/config.ts'
import { driver } from '../../src/drivers/redis/driver.ts'
import type { Source } from '../../src/drivers/source.ts'
import { openTestSource } from '../conformance/driver.ts'

export const REDIS_PROGRAMS = () => ({
  server: findProgram('redis-server'),
  cli: findProgram('redis-cli'),
  checkRdb: findProgram('redis-check-rdb'),
})

export function redisConfig(url: string, scratchDir: string, more: Record<string, unknown> = {}): RedisSourceConfig {
  return redisSource.parse({
    driver: 'redis',
    url,
    repository: 'hot',
    scratchDir,
    ...more,
    programs: { ...REDIS_PROGRAMS(), ...(more['programs'] as object) },
  })
}

export const redisDriver = (config: RedisSourceConfig): Source =>
  openTestSource(driver, config, { source: 'cache', secret: async (reference) => reference })

/** Runs `use` with a client for a server URL or a scratch server's `unix://` socket. */
export async function withRedis<T>(at: string, use: (client: Redis) => Promise<T>): Promise<T> {
  const options = { retryStrategy: () => null, maxRetriesPerRequest: 0 }
  const client = at.startsWith('unix://')
    ? new Redis({ path: at.slice('unix://'.length), ...options })
    : new Redis(at, options)
  client.on('error', () => {})
  try {
    return await use(client)
  } finally {
    client.disconnect()
  }
}

/** Runs one command on a new connection. */
export const ask = (at: string, command: string, ...words: string[]): Promise<unknown> =>
  withRedis(at, (client) => client.call(command, ...words))

/** Creates every data type, two databases, an expiring key, a function, and a consumer group with pending entries. */
export async function fillRedis(url: string): Promise<void> {
  await withRedis(url, async (client) => {
    const pipeline = client.pipeline()
    for (let i = 0; i < 300; i += 1) {
      pipeline.set(`user:${i}`, `name ${i}`)
      pipeline.sadd(`set:${i % 10}`, `member ${i}`, String(i * 7))
      pipeline.hset('big hash', `field ${i}`, `value ${i}`)
      pipeline.zadd('scores', i / 3, `player ${i}`)
      pipeline.rpush('jobs', `job ${i}`)
      pipeline.xadd('events', '*', 'n', String(i))
    }
    for (let i = 0; i < 600; i += 1) pipeline.sadd('big set', `a member that is too long for a small encoding ${i}`)
    pipeline.set('session:1', 'ends late', 'EX', 86_400)
    pipeline.set('binary', Buffer.from([0, 255, 10, 13, 0]))
    await pipeline.exec()
    await client.xgroup('CREATE', 'events', 'workers', '0')
    await client.xreadgroup('GROUP', 'workers', 'one', 'COUNT', 5, 'STREAMS', 'events', '>')
    await client.call('FUNCTION', 'LOAD', '#!lua name=lib\nredis.register_function("two", function() return 2 end)')
    await client.select(3)
    await client.set('elsewhere', 'in database 3')
  })
}

/** Returns all keys of all databases with their values as text. Sets and hashes are sorted. */
export async function contentsOf(url: string): Promise<string> {
  return withRedis(url, async (client) => {
    const lines: string[] = []
    for (const db of (await client.info('keyspace')).matchAll(/^db(\d+):/gm)) {
      await client.select(Number(db[1]))
      const lineOf = async (key: string) => {
        const type = await client.type(key)
        const value =
          type === 'set'
            ? (await client.smembers(key)).sort()
            : type === 'hash'
              ? Object.entries(await client.hgetall(key)).sort()
              : (await client.dumpBuffer(key))?.toString('hex')
        return `${db[1]} ${key} ${type} ${await client.call('PEXPIRETIME', key)} ${JSON.stringify(value)}`
      }
      lines.push(...(await Promise.all((await client.keys('*')).sort().map(lineOf))))
    }
    return lines.join('\n')
  })
}

/** Lists Holdfast's temporary entries in a scratch directory. */
export const leftIn = async (dir: string): Promise<string[]> =>
  (await readdir(dir)).filter((name) => name.startsWith('holdfast-'))
