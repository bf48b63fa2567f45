import { GetObjectCommand, PutObjectCommand } from '@aws-sdk/client-s3'
import { afterEach, describe, expect, it } from 'vitest'
import { findProgram, lookUpProgram } from '../../../../scripts/toolbox/find.ts'
import { type NatsServer, startNats } from '../../../../scripts/toolbox/nats.ts'
import { type RedisServer, startRedisCompatible, startRedis } from '../../../../scripts/toolbox/redis.ts'
import { type S3Server, startS3 } from '../../../../scripts/toolbox/s3.ts'
import { startVault, type VaultServer } from '../../../../scripts/toolbox/vault.ts'
import { startValkey } from '../../../../scripts/toolbox/valkey.ts'
import { createShopClient } from '../../../../scripts/sources/bucket.ts'
import type { Server } from '../../../../scripts/toolbox/server.ts'
import { run } from '../../../../src/util/process/run.ts'
import { natsRequest } from '../../../support/nats-request.ts'
import { commandLines } from '../../../support/processes.ts'
import { serverPromises } from '../../../support/server-promises.ts'

const REDIS = ['redis-server', 'redis-cli']
const withRedis = it.skipIf(!REDIS.every(lookUpProgram))

async function redis({ port }: RedisServer, args: string[], password?: string): Promise<string> {
  const env = password ? { REDISCLI_AUTH: password } : undefined
  const { stdout } = await run(
    { program: findProgram('redis-cli'), args: ['-p', String(port), ...args], env },
    { accept: [0, 1] },
  )
  return stdout.trim()
}

async function stream(
  { port }: NatsServer,
  verb: string,
  config?: object,
): Promise<{ state?: { messages: number }; error?: object }> {
  return JSON.parse(await natsRequest(port, `$JS.API.STREAM.${verb}.ORDERS`, config ? JSON.stringify(config) : ''))
}

serverPromises<RedisServer>({
  name: 'a Redis server',
  needs: REDIS,
  start: startRedis,
  write: async (server) => {
    expect(await redis(server, ['set', 'order', '42'])).toBe('OK')
  },
  read: async (server) => (await redis(server, ['get', 'order'])) || undefined,
})

serverPromises<RedisServer>({
  name: 'a Valkey server',
  needs: ['valkey-server', 'redis-cli'],
  start: startValkey,
  write: async (server) => {
    expect(await redis(server, ['set', 'order', '42'])).toBe('OK')
    expect(await redis(server, ['info', 'server'])).toContain('server_name:valkey')
  },
  read: async (server) => (await redis(server, ['get', 'order'])) || undefined,
})

for (const program of ['vault', 'bao'] as const)
  serverPromises<VaultServer>({
    name: `a Vault server (${program})`,
    needs: [program],
    start: (options) => startVault({ ...options, program }),
    write: async ({ request }) => {
      await request('POST', 'sys/mounts/shop', { type: 'kv' })
      await request('POST', 'shop/order', { total: 42 })
    },
    read: async ({ request }) => (await request('GET', 'shop/order'))?.data,
  })

serverPromises<S3Server>({
  name: 'a SeaweedFS server',
  needs: ['weed'],
  start: (options) =>
    startS3({
      ...options,
      program: 'weed',
      credentials: { accessKeyId: 'shop', secretAccessKey: 'a secret of the shop' },
    }),
  write: async (server) => {
    await server.createBucket('orders', { objectLock: true })
    await createShopClient(server).send(new PutObjectCommand({ Bucket: 'orders', Key: 'new/42', Body: 'paid' }))
  },
  read: async (server) => {
    const found = createShopClient(server).send(new GetObjectCommand({ Bucket: 'orders', Key: 'new/42' }))
    return (await found.catch(() => undefined))?.Body?.transformToString()
  },
})

serverPromises<NatsServer>({
  name: 'a NATS server',
  needs: ['nats-server'],
  start: startNats,
  write: async (server) => {
    await stream(server, 'CREATE', { name: 'ORDERS', subjects: ['orders.>'], storage: 'file' })
    expect(await natsRequest(server.port, 'orders.new', '42')).toContain('"seq":1')
  },
  read: async (server) => (await stream(server, 'INFO')).state?.messages,
})

withRedis('reports a slow startup failure even if another server responds on the same port', async () => {
  const { port, stop } = await startRedis()
  try {
    const slow = {
      name: 'Slow',
      program: findProgram('sh'),
      before: ['-c', 'sleep 0.5; echo no; exit 1'],
      settings: [],
    }
    await expect(startRedisCompatible(slow, { port })).rejects.toMatchObject({
      code: 'PROCESS_FAILED',
      message: expect.stringContaining('during start-up: no'),
    })
  } finally {
    await stop()
  }
})

describe('a test server password', () => {
  let server: Server | undefined
  afterEach(() => server?.stop())

  withRedis('is required by Redis, and does not appear in the process list', async () => {
    const password = 'a "secret" word'
    // By default, Redis overwrites its arguments in the process list soon after startup.
    const started = await startRedis({ password, args: ['--set-proc-title', 'no'] })
    server = started
    expect(await redis(started, ['ping'])).toContain('NOAUTH')
    expect(await redis(started, ['ping'], password)).toBe('PONG')
    expect(decodeURIComponent(new URL(started.url).password)).toBe(password)
    expect((await commandLines()).filter((line) => line.includes('"secret"'))).toEqual([])
  })

  it('is required by NATS as a token, and does not appear in the process list', async () => {
    const token = 'a "secret" token'
    const started = await startNats({ token })
    server = started
    await expect(natsRequest(started.port, '$JS.API.INFO', '')).rejects.toThrow('Authorization Violation')
    expect(await natsRequest(started.port, '$JS.API.INFO', '', token)).toContain('account_info_response')
    expect((await commandLines()).filter((line) => line.includes('"secret"'))).toEqual([])
  })
})

describe('test server settings', () => {
  withRedis('can be passed to Redis as command-line arguments', async () => {
    const server = await startRedis({ appendonly: true, args: ['--enable-debug-command', 'local'] })
    try {
      expect(await redis(server, ['config', 'get', 'appendonly'])).toContain('yes')
      expect(await redis(server, ['debug', 'digest'])).toMatch(/^0{40}$/)
    } finally {
      await server.stop()
    }
  })

  it('can be passed to NATS in its configuration syntax', async () => {
    const server = await startNats({ config: 'server_name: east' })
    try {
      expect(await (await fetch(`${server.monitorUrl}/varz`)).json()).toMatchObject({ server_name: 'east' })
    } finally {
      await server.stop()
    }
  })
})
