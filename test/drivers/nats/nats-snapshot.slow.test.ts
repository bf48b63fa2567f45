import { randomBytes } from 'node:crypto'
import { createWriteStream } from 'node:fs'
import { mkdtemp, readFile, rm, writeFile } from 'node:fs/promises'
import { tmpdir } from 'node:os'
import { join } from 'node:path'
import { pipeline } from 'node:stream/promises'
import { setTimeout as delay } from 'node:timers/promises'
import { AckPolicy, RetentionPolicy } from 'nats'
import { afterAll, beforeAll, describe, expect, it } from 'vitest'
import type { Manifest } from '../../../src/core/records/schemas.ts'
import {
  findStream,
  type JetStream,
  listConsumers,
  type StreamConfig,
  streamInfo,
} from '../../../src/drivers/nats/client.ts'
import { loadStream, recreateMissingConsumers, RESTORE_MARKER_KEY } from '../../../src/drivers/nats/load-stream.ts'
import { readJournal, writeJournal } from '../../../src/drivers/nats/restore-journal.ts'
import { openSnapshot, type StreamSnapshot, type StreamSnapshotOptions } from '../../../src/drivers/nats/snapshot.ts'
import { run } from '../../../src/util/process/run.ts'
import { makeIdentity } from '../../support/age.ts'
import { type Nats, openNats } from '../../support/nats.ts'

let nats: Nats
let dir: string
beforeAll(async () => {
  nats = await openNats()
  dir = await mkdtemp(join(tmpdir(), 'holdfast-nats-snapshot-'))
})
afterAll(async () => {
  await nats?.close()
  await rm(dir, { recursive: true, force: true })
})

/** Creates a stream of incompressible messages. */
async function fill(
  name: string,
  messages: number,
  bytes: number,
  more: Partial<{ retention: RetentionPolicy }> = {},
): Promise<void> {
  await nats.jsm.streams.add({ name, subjects: [`${name}.>`], ...more })
  for (let number = 0; number < messages; number += 1) await nats.js.publish(`${name}.x`, randomBytes(bytes))
}

const open = async (js: JetStream, name: string, more: Partial<StreamSnapshotOptions> = {}): Promise<StreamSnapshot> =>
  openSnapshot(js, name, { created: (await streamInfo(js, name)).created, ...more })

async function toFile(name: string, more: Partial<StreamSnapshotOptions> = {}) {
  const file = join(dir, name)
  const snapshot = await nats.ask(async (js) => {
    const opened = await open(js, name, more)
    await pipeline(opened.stream, createWriteStream(file))
    return opened
  })
  return { ...snapshot, file }
}

const load = (config: StreamConfig, state: StreamSnapshot['state'], file: string) =>
  nats.ask((js) => loadStream(js, { config, state, file, signal: new AbortController().signal, onBytes: () => {} }))

const renameConfig = (config: StreamConfig, name: string, mark = 'test'): StreamConfig => ({
  ...config,
  name,
  subjects: [`${name}.>`],
  metadata: { [RESTORE_MARKER_KEY]: mark },
})

/** Returns a copy of `js` that sends data, such as chunks, through `request`. API requests are unaffected. */
const withDataRequest = (js: JetStream, request: JetStream['nc']['request']): JetStream => ({
  ...js,
  nc: { info: js.nc.info, request, isClosed: () => false } as JetStream['nc'],
})

describe('a snapshot', () => {
  it.each([
    ['none', 0, 0],
    ['less than one chunk', 3, 100],
    ['many chunks', 64, 64 * 1024],
  ])('is restored with every message (size: %s)', async (_, messages, bytes) => {
    const name = `S${messages}`
    await fill(name, messages, bytes)
    const { config, state, file } = await toFile(name)
    expect(state.messages).toBe(messages)
    const restored = await load(renameConfig(config, `${name}-AGAIN`), state, file)
    expect(restored.state).toMatchObject({
      messages,
      first_seq: Math.max(1, state.first_seq),
      last_seq: state.last_seq,
      bytes: state.bytes,
    })
  })

  it('survives a reader pause that exceeds the flow control timeout of the server', async () => {
    await fill('PAUSE', 40, 4096)
    const read = async (more: Partial<StreamSnapshotOptions>) =>
      nats.ask(async (js) => {
        const { stream } = await open(js, 'PAUSE', { chunkBytes: 1024, windowBytes: 2048, ...more })
        let bytes = 0
        for await (const chunk of stream) {
          // The pause itself is under test, so there is no condition to wait for instead.
          if (bytes === 0) await delay(7_000)
          bytes += (chunk as Buffer).length
        }
        return bytes
      })
    expect(await read({})).toBeGreaterThan(40 * 4096)
    await expect(read({ maxBufferedBytes: 0 })).rejects.toMatchObject({
      code: 'SOURCE_UNREACHABLE',
      message: expect.stringContaining('408 No Flow Response'),
      retryable: true,
    })
  })

  it('buffers at most maxBufferedBytes during a pause, and then times out', async () => {
    await fill('BOUND', 100, 4096)
    const pause = nats.ask(async (js) => {
      const { stream } = await open(js, 'BOUND', {
        chunkBytes: 1024,
        windowBytes: 2048,
        earlyAckIntervalMs: 20,
        maxBufferedBytes: 16 * 1024,
      })
      let chunks = 0
      for await (const _ of stream) if (++chunks === 1) await delay(7_000)
    })
    await expect(pause).rejects.toMatchObject({ message: expect.stringContaining('408') })
  })

  it('fails with NOT_FOUND if the stream is deleted while it is read', async () => {
    await fill('GONE', 64, 64 * 1024)
    const read = nats.ask(async (js) => {
      const { stream } = await open(js, 'GONE', { windowBytes: 128 * 1024 })
      let first = true
      for await (const _ of stream) {
        if (first) await js.request('STREAM.DELETE.GONE')
        first = false
      }
    })
    await expect(read).rejects.toMatchObject({ code: 'NOT_FOUND', object: 'GONE' })
  })

  it('fails with CANCELLED if the signal is aborted', async () => {
    await fill('STOP', 64, 64 * 1024)
    const cancel = new AbortController()
    const { withJetStream } = await import('../../../src/drivers/nats/client.ts')
    const read = withJetStream(nats.endpoint, cancel.signal, async (js) => {
      const { stream } = await open(js, 'STOP', { windowBytes: 128 * 1024 })
      for await (const _ of stream) cancel.abort()
    })
    await expect(read).rejects.toMatchObject({ code: 'CANCELLED' })
  })
})

describe('a subject without a subscriber', () => {
  /**
   * Returns a connection on which the server answers "no responders" to the data requests that `isRejected` selects by
   * their number.
   */
  function withRejections(js: JetStream, isRejected: (number: number) => boolean): JetStream {
    let number = 0
    return withDataRequest(js, (subject, ...rest) =>
      js.nc.request(isRejected(++number) ? 'no.subscriber' : subject, ...rest),
    )
  }
  let point: StreamSnapshot & { file: string }
  beforeAll(async () => {
    await fill('ROUTED', 40, 64 * 1024)
    point = await toFile('ROUTED')
  })
  const loadAs = (name: string, isRejected: (number: number) => boolean) => {
    const options = {
      ...point,
      config: renameConfig(point.config, name),
      signal: new AbortController().signal,
      onBytes: () => {},
    }
    return nats.ask((js) => loadStream(withRejections(js, isRejected), options))
  }

  // In a cluster, the server's response can arrive before its subscription has reached the other servers.
  it('delays a restore until the first chunk is accepted', async () => {
    expect((await loadAs('LATE', (number) => number <= 2)).state.messages).toBe(40)
  })

  it('delays the restore journal until its new stream accepts the message', async () => {
    const job = { manifest: { source: 'late', id: 'point' } as Manifest }
    const journal = { id: 'point', confirm: 'fingerprint', replaced: {}, notes: [] }
    await nats.ask((js) => {
      const late = withRejections(js, (number) => number <= 2)
      return writeJournal(late, job, journal, 0)
    })
    expect(await nats.ask((js) => readJournal(js, job))).toEqual(journal)
  })

  it('fails a restore with a retryable error once a chunk has been accepted', async () => {
    await expect(loadAs('ABANDONED', (number) => number > 1)).rejects.toMatchObject({
      code: 'SOURCE_UNREACHABLE',
      retryable: true,
      message: 'Cannot restore ABANDONED: the server is not receiving the snapshot',
    })
  })
})

describe('a failed snapshot restore', () => {
  let whole: Buffer
  let point: StreamSnapshot & { file: string }
  beforeAll(async () => {
    await fill('SOUND', 80, 64 * 1024)
    point = await toFile('SOUND')
    whole = await readFile(point.file)
  })
  const restoreDamaged = async (bytes: Buffer): Promise<unknown> => {
    const file = join(dir, 'damaged')
    await writeFile(file, bytes)
    return load(renameConfig(point.config, 'DAMAGED'), point.state, file).catch((error: unknown) => error)
  }
  const shares = [0, 0.0001, 0.3, 0.7, 0.95, 0.9999]

  it.each(shares)(
    'throws INTEGRITY and leaves no partial stream if the snapshot is truncated at fraction %d',
    async (share) => {
      expect(await restoreDamaged(whole.subarray(0, Math.floor(whole.length * share)))).toMatchObject({
        code: 'INTEGRITY',
      })
      expect(await nats.ask((js) => findStream(js, 'DAMAGED'))).toBeUndefined()
    },
  )

  it.each(shares)('throws INTEGRITY and leaves no partial stream if a bit is flipped at fraction %d', async (share) => {
    const flipped = Buffer.from(whole)
    const at = Math.floor(whole.length * share)
    flipped[at] = (flipped[at] as number) ^ 1
    expect(await restoreDamaged(flipped)).toMatchObject({ code: 'INTEGRITY' })
    expect(await nats.ask((js) => findStream(js, 'DAMAGED'))).toBeUndefined()
  })

  it('keeps an existing stream with the same name', async () => {
    const config = renameConfig(point.config, 'THEIRS', 'of somebody')
    await load(config, point.state, point.file)
    await expect(load(renameConfig(point.config, 'THEIRS'), point.state, point.file)).rejects.toThrow('10130')
    expect((await nats.ask((js) => streamInfo(js, 'THEIRS'))).state.messages).toBe(80)
  })

  it('keeps a stream that another client creates under the same name during the restore', async () => {
    const config = renameConfig(point.config, 'RACE')
    const racing = nats.ask((js) => {
      let theirs: Promise<unknown> | undefined
      const request: typeof js.nc.request = async (...args) => {
        // Create the stream after the server accepts the restore and before the first chunk is sent.
        theirs ??= js.request('STREAM.CREATE.RACE', { ...config, metadata: {} })
        await theirs
        return js.nc.request(...args)
      }
      const options = {
        config,
        state: point.state,
        file: point.file,
        signal: new AbortController().signal,
        onBytes: () => {},
      }
      return loadStream(withDataRequest(js, request), options)
    })
    await expect(racing).rejects.toThrow()
    expect(await nats.ask((js) => findStream(js, 'RACE'))).toBeDefined()
  })
})

it('memory use does not grow with the size of the stream', async () => {
  const script = join(import.meta.dirname, '../../support/nats-memory-probe.ts')
  const { recipient } = await makeIdentity(dir)
  const rss = async (name: string, messages: number) => {
    await fill(name, messages, 512 * 1024)
    const { stdout } = await run({ program: process.execPath, args: [script, nats.server.url, name, recipient] })
    await nats.jsm.streams.delete(name)
    return Number(stdout)
  }
  const [little, much] = [await rss('LITTLE', 40), await rss('MUCH', 340)]
  // The larger stream has 150 MiB more data and is read twice.
  expect(much - little).toBeLessThan(100)
})

describe('consumers that are missing from a snapshot', () => {
  it.each([RetentionPolicy.Limits, RetentionPolicy.Workqueue])(
    'are recreated after their last acknowledged message in a stream with retention %s',
    async (retention) => {
      const name = `Q-${retention}`
      await fill(name, 10, 10, { retention })
      const { jsm } = nats
      for (const durable of retention === RetentionPolicy.Limits ? ['kept', 'lost'] : ['lost'])
        await jsm.consumers.add(name, { durable_name: durable, ack_policy: AckPolicy.Explicit })
      await jsm.consumers.add(name, { ack_policy: AckPolicy.Explicit, inactive_threshold: 60e9 }).catch(() => {})
      const batch = await (await nats.js.consumers.get(name, 'lost')).fetch({ max_messages: 7 })
      let taken = 0
      for await (const message of batch) if (++taken <= 4) await message.ackAck()
      const recorded = await nats.ask((js) => listConsumers(js, name))
      await jsm.consumers.delete(name, 'lost')
      const { config } = await nats.ask((js) => streamInfo(js, name))
      expect(await nats.ask((js) => recreateMissingConsumers(js, config, { consumers: recorded }))).toEqual(['lost'])
      const next = await (await nats.js.consumers.get(name, 'lost')).next({ expires: 60_000 })
      expect(next?.seq).toBe(5)
      expect(await nats.ask((js) => recreateMissingConsumers(js, config, { consumers: recorded }))).toEqual([])
    },
  )
})
