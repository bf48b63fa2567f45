/** Tests WAL streaming over a slow connection to the repository, on which one segment takes more than a minute. */
import { type AddressInfo, connect, createServer } from 'node:net'
import { pipeline } from 'node:stream/promises'
import { setTimeout as delay } from 'node:timers/promises'
import { expect, it, onTestFinished } from 'vitest'
import { createCleanup } from '../../scripts/quickstart/stack.ts'
import type { Overview } from '../../src/monitoring/status/health.ts'
import { openContinuous, SOURCE, startBucket } from '../support/continuous.ts'

const MB = 1024 * 1024
/** 2 Mbit/s. */
const BYTES_PER_MS = 250

/** Starts a proxy that limits and counts the bytes that all its clients send. */
async function startUplink(endpoint: string) {
  const url = new URL(endpoint)
  const upstream = { host: url.hostname, port: Number(url.port) }
  const link = { sentBytes: 0, freeAt: 0 }
  async function* throttle(chunks: AsyncIterable<Buffer>) {
    for await (const chunk of chunks) {
      link.sentBytes += chunk.length
      link.freeAt = Math.max(link.freeAt, performance.now()) + chunk.length / BYTES_PER_MS
      await delay(link.freeAt - performance.now())
      yield chunk
    }
  }
  const server = createServer((client) => {
    const onward = connect(upstream)
    void Promise.allSettled([pipeline(client, throttle, onward), pipeline(onward, client)])
  })
  await new Promise<void>((resolve) => server.listen(0, '127.0.0.1', resolve))
  onTestFinished(() => void server.close())
  return { link, endpoint: `http://127.0.0.1:${(server.address() as AddressInfo).port}` }
}

it('sends a backlog once, over one connection, and says that streaming is behind', { timeout: 400_000 }, async () => {
  const cleanup = createCleanup()
  onTestFinished(() => cleanup.end(), 180_000)
  const bucket = await startBucket(cleanup, { isLocked: false })
  const { link, endpoint } = await startUplink(bucket.settings.endpoint)
  const site = await openContinuous({ segmentMb: 16 })
  cleanup.add(site.close)
  const sql = (text: string) => site.cluster.query(text)
  await site.install(({ repositories, archives }) => {
    repositories.far = { ...bucket.settings, endpoint }
    archives[SOURCE].repository = 'far'
  })
  await sql('create extension pgcrypto; select pg_switch_wal()')
  await site.catchUp()
  const listReceivers = () => sql(`select pid from pg_stat_replication where state = 'streaming'`)
  const [receivers, sentBefore] = [await listReceivers(), link.sentBytes]

  // One record, so that the whole backlog exists at once. Random bytes cannot be compressed.
  await sql(`select pg_logical_emit_message(true, 'test', string_agg(gen_random_bytes(1024), ''))
    from generate_series(1, 19 * 1024)`)
  const readCodes = async () => {
    const { reasons }: Overview = JSON.parse((await site.cli('status', '--json')).stdout)
    return reasons.map(({ code }) => code)
  }
  const seen = new Set<string>()
  const caughtUp = site.catchUp().then(() => true)
  while (!(await Promise.race([caughtUp, delay(2_000, false)]))) for (const code of await readCodes()) seen.add(code)

  expect([...seen]).toEqual(['streamingBehind'])
  expect((link.sentBytes - sentBefore) / MB).toBeLessThan(21)
  expect(await listReceivers()).toEqual(receivers)
  await expect.poll(readCodes, { timeout: 60_000 }).toEqual([])
})
