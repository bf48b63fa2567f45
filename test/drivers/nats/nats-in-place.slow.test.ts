import { mkdtemp, readdir, rm } from 'node:fs/promises'
import { tmpdir } from 'node:os'
import { join } from 'node:path'
import { AckPolicy } from 'nats'
import { afterAll, beforeAll, beforeEach, describe, expect, it } from 'vitest'
import { openJetStream } from '../../../scripts/sources/nats.ts'
import type { Manifest } from '../../../src/core/records/schemas.ts'
import type { Source } from '../../../src/drivers/source.ts'
import type { DriverRestoreOptions } from '../../../src/driver-kit/job.ts'
import { natsSource } from '../../../src/drivers/nats/config.ts'
import { createArtifactSink } from '../../../src/repository/stream/artifact-sink.ts'
import { contextFor, nextRequest, openRepository, type Repository, takePoint } from '../../conformance/driver.ts'
import { type BoundInPlace, bindInPlace } from '../../support/bound-in-place.ts'
import { type Nats, openNats, natsDriver } from '../../support/nats.ts'

let repository: Repository
let dir: string
beforeAll(async () => {
  repository = await openRepository()
  dir = await mkdtemp(join(tmpdir(), 'holdfast-nats-live-'))
})
afterAll(async () => {
  await rm(dir, { recursive: true, force: true })
  await rm(repository.dir, { recursive: true, force: true })
})

const bind = (source: Source) => bindInPlace(source, repository, join(dir, 'swap'))

it('restores every kind of stream, bucket and consumer in place to its state at backup time', async () => {
  const folder = await mkdtemp(join(tmpdir(), 'holdfast-nats-sample-'))
  const sample = await openJetStream(folder)
  try {
    const config = natsSource.parse({ driver: 'nats', repository: 'hot', ...sample.config })
    const driver = natsDriver(config, sample.env['SAMPLE_NATS_TOKEN'] ?? '')
    const live = bind(driver)
    const before = await sample.contents()
    const manifest = await takePoint(driver, repository, nextRequest())
    await sample.change()
    await sample.destroy()
    expect(await sample.contents()).not.toBe(before)
    const confirm = await live.fingerprint()
    await live.check(manifest, confirm)
    expect((await live.stage(manifest)).bytes).toBeGreaterThan(0)
    await live.commit(manifest, confirm)
    expect(await sample.contents()).toBe(before)
    expect(await sample.leftovers()).toEqual([])
  } finally {
    await sample.close()
    await rm(folder, { recursive: true, force: true })
  }
})

describe('a restore in place of streams', () => {
  let nats: Nats
  let live: BoundInPlace
  let first: Manifest | undefined
  let manifest: Manifest
  const send = async (subject: string, ...texts: string[]) => {
    for (const text of texts) await nats.js.publish(subject, text)
  }
  const info = async (stream: string) => nats.jsm.streams.info(stream)
  const names = async () => (await nats.jsm.streams.list().next()).map(({ config }) => config.name).sort()
  const texts = async (stream: string) => {
    const { state } = await info(stream)
    const { jsm } = nats
    const all: string[] = []
    for (let seq = state.first_seq; seq <= state.last_seq; seq += 1)
      all.push((await jsm.streams.getMessage(stream, { seq })).string())
    return all
  }
  const openLive = (more: Record<string, unknown> = {}) => bind(nats.driver(more))
  const restore = async (options: DriverRestoreOptions = {}, over = live) => {
    const confirm = await over.fingerprint()
    await over.check(manifest, confirm, options)
    return over.commit(manifest, confirm, null, { options })
  }

  beforeEach(async () => {
    nats = await openNats()
    const { jsm } = nats
    await jsm.streams.add({ name: 'A', subjects: ['a.>'] })
    await jsm.streams.add({ name: 'B', subjects: ['b.>'] })
    await jsm.consumers.add('A', { durable_name: 'w', ack_policy: AckPolicy.Explicit, filter_subject: 'a.x' })
    await send('a.x', '1', '2', '3')
    await send('b.x', '1', '2')
    const batch = await (await nats.js.consumers.get('A', 'w')).fetch({ max_messages: 2 })
    for await (const message of batch) await message.ackAck()
    live = openLive()
    // The streams are the same on every server, so all tests share one recovery point.
    first ??= await takePoint(nats.driver(), repository, nextRequest())
    manifest = first
    await send('a.x', '4', '5')
    await send('b.x', '3')
    return () => nats.close()
  })

  it('is refused without the right fingerprint, and the error shows the command to run', async () => {
    const fingerprint = await live.fingerprint()
    expect(fingerprint).toMatch(/^unnamed\/-\/\$G\/[0-9a-f]{16}$/)
    const refused = {
      code: 'CONFIRM_MISMATCH',
      details: { fingerprint },
      next: expect.stringContaining(`--in-place --confirm '${fingerprint}'`),
    }
    await expect(live.check(manifest, '')).rejects.toMatchObject(refused)
    await expect(live.check(manifest, fingerprint.replace('$G', '$H'))).rejects.toMatchObject(refused)
    await expect(live.commit(manifest, 'other')).rejects.toMatchObject(refused)
    await live.check(manifest, fingerprint)
    const { jsm } = nats
    await jsm.streams.delete('B')
    await jsm.streams.add({ name: 'B', subjects: ['b.>'] })
    expect(await live.fingerprint()).not.toBe(fingerprint)
    expect(await texts('A')).toHaveLength(5)
  })

  it('replaces the streams, restores consumer positions, and notes that message IDs are forgotten', async () => {
    const { notes = [] } = await restore()
    expect(await texts('A')).toEqual(['1', '2', '3'])
    expect(await texts('B')).toEqual(['1', '2'])
    const message = await (await nats.js.consumers.get('A', 'w')).next({ expires: 60_000 })
    expect(message?.string()).toBe('3')
    await send('a.x', 'new')
    expect((await info('A')).state.last_seq).toBe(4)
    expect(notes.join('\n')).toMatch(/the restore resets duplicate detection.*\(A, B\)/)
    expect(await names()).toEqual(['A', 'B'])
  })

  it('is idempotent and keeps messages that were published between the two commits', async () => {
    const confirm = await live.fingerprint()
    await live.commit(manifest, confirm)
    const { created } = await info('A')
    await send('a.x', 'new')
    await live.commit(manifest, confirm)
    expect((await info('A')).created).toBe(created)
    expect(await texts('A')).toEqual(['1', '2', '3', 'new'])
  })

  it('changes only the selected streams', async () => {
    await restore({ parts: ['A'] })
    expect([await texts('A'), await texts('B')]).toEqual([
      ['1', '2', '3'],
      ['1', '2', '3'],
    ])
    await expect(restore({ parts: ['C'] })).rejects.toMatchObject({
      code: 'INPUT_INVALID',
      next: expect.stringContaining('A, B'),
    })
  })

  it('restores only missing streams in mode empty, and rejects mode upsert', async () => {
    await expect(restore({ mode: 'empty' })).rejects.toMatchObject({
      code: 'SOURCE_UNFIT',
      message: expect.stringContaining('A, B'),
    })
    await nats.jsm.streams.delete('A')
    await restore({ mode: 'empty', parts: ['A'] })
    expect(await texts('A')).toEqual(['1', '2', '3'])
    await expect(restore({ mode: 'upsert' })).rejects.toMatchObject({ code: 'INPUT_INVALID' })
  })

  it('is refused for a stream that the source excludes by now, because the safety backup lacks it', async () => {
    const withoutA = openLive({ streams: { exclude: ['A'] } })
    await expect(restore({}, withoutA)).rejects.toMatchObject({ code: 'SOURCE_UNFIT', object: 'A' })
    await restore({ parts: ['B'] }, withoutA)
    expect([await texts('A'), await texts('B')]).toEqual([
      ['1', '2', '3', '4', '5'],
      ['1', '2'],
    ])
  })

  it('is refused if the subjects overlap with those of another stream', async () => {
    const { jsm } = nats
    await jsm.streams.delete('A')
    await jsm.streams.add({ name: 'A2', subjects: ['a.*.more', 'a.x'] })
    await expect(restore()).rejects.toMatchObject({
      code: 'SOURCE_UNFIT',
      message: 'Cannot restore A: its subject a.> overlaps with a.*.more of A2, which is not restored',
    })
    expect(await texts('B')).toHaveLength(3)
  })

  it('is refused if the artifacts belong to a different stream', async () => {
    const point = structuredClone(manifest)
    for (const artifact of point.artifacts)
      artifact.part = artifact.part.replace(/^[AB]/, (name) => (name === 'A' ? 'B' : 'A'))
    const confirm = await live.fingerprint()
    await expect(live.commit(point, confirm)).rejects.toMatchObject({ code: 'INTEGRITY' })
    expect([await texts('A'), await texts('B')].map(({ length }) => length)).toEqual([5, 3])
  })

  it('is refused if the server is older than the server that took the snapshot', async () => {
    const newer = structuredClone(manifest)
    for (const stream of Object.values(newer.consistency['streams'] as Record<string, { version: string }>))
      stream.version = '2.99.0'
    await expect(live.check(newer, await live.fingerprint())).rejects.toMatchObject({
      code: 'VERSION_UNFIT',
      next: expect.stringContaining('2.99.0'),
    })
  })

  it('is refused if the worker has too little disk space', async () => {
    const huge = structuredClone(manifest)
    for (const stream of Object.values(huge.consistency['streams'] as Record<string, { bytes: number }>))
      stream.bytes = 1e17
    await expect(live.check(huge, await live.fingerprint())).rejects.toMatchObject({ code: 'SPACE_SHORT' })
  })

  it.each(['fetch A', 'restore A', 'fetch B', 'restore B'])(
    'resumes with the same confirmation after it is cancelled at %s',
    async (phase) => {
      const confirm = await live.fingerprint()
      const context = contextFor((progress) => progress.phase === phase)
      await expect(live.commit(manifest, confirm, null, { context })).rejects.toMatchObject({ code: 'CANCELLED' })
      const first = phase.endsWith('B') ? await info('A') : undefined
      await live.check(manifest, confirm)
      await live.commit(manifest, confirm)
      expect([await texts('A'), await texts('B')]).toEqual([
        ['1', '2', '3'],
        ['1', '2'],
      ])
      if (first) expect((await info('A')).created).toBe(first.created)
      expect(await names()).toEqual(['A', 'B'])
    },
  )

  it('does not delete a stream that was recreated by another client between attempts', async () => {
    const confirm = await live.fingerprint()
    const context = contextFor(({ phase }) => phase === 'fetch B')
    await expect(live.commit(manifest, confirm, null, { context })).rejects.toMatchObject({ code: 'CANCELLED' })
    const { jsm } = nats
    await jsm.streams.delete('B')
    await jsm.streams.add({ name: 'B', subjects: ['b.>'] })
    await send('b.x', 'of somebody')
    await expect(live.commit(manifest, confirm)).rejects.toMatchObject({ code: 'STORE_CONFLICT', object: 'B' })
    expect(await texts('B')).toEqual(['of somebody'])
    await jsm.streams.delete('B')
    await live.commit(manifest, confirm)
    expect(await texts('B')).toEqual(['1', '2'])
  })

  it('fails during staging and leaves the live stream unchanged if the data differs from the manifest', async () => {
    const altered = structuredClone(manifest)
    Object.assign(altered.inventory?.['stream A'] ?? {}, { content: '0'.repeat(64) })
    await expect(live.stage(altered)).rejects.toMatchObject({
      code: 'VERIFY_FAILED',
      message: expect.stringContaining('content A'),
    })
    expect(await readdir(dir)).toEqual([])
    expect(await texts('A')).toHaveLength(5)
  })

  it('rejects publishes to a restored stream that fails verification, until a retry succeeds', async () => {
    const confirm = await live.fingerprint()
    const altered = structuredClone(manifest)
    Object.assign(altered.inventory?.['stream A'] ?? {}, { messages: 4 })
    await expect(live.commit(altered, confirm)).rejects.toMatchObject({ code: 'VERIFY_FAILED', object: 'A' })
    await expect(send('a.x', 'too early')).rejects.toThrow()
    await live.commit(manifest, confirm)
    expect(await texts('A')).toEqual(['1', '2', '3'])
  })

  it('keeps the live stream if the server rejects the restored configuration', async () => {
    const confirm = await live.fingerprint()
    const answer = manifest.artifacts.find(({ part }) => part === 'A/backup.json')
    const sink = createArtifactSink({
      store: repository.store,
      prefix: 'altered/',
      attempt: 1,
      recipients: [repository.identity.recipient],
    })
    const altered = await sink.storeBytes({
      part: 'A/backup.json',
      role: 'stream-config',
      required: true,
      bytes: Buffer.from(
        JSON.stringify({ config: { name: 'A', subjects: ['a.>'], of_a_newer_server: true }, state: {} }),
      ),
    })
    const point = {
      ...manifest,
      artifacts: manifest.artifacts.map((artifact) => (artifact === answer ? altered : artifact)),
    }
    await expect(live.commit(point, confirm)).rejects.toThrow('unknown field "of_a_newer_server"')
    expect(await texts('A')).toHaveLength(5)
  })

  describe('that other streams source or mirror', () => {
    beforeEach(async () => {
      const { jsm } = nats
      await jsm.streams.add({ name: 'COPY', sources: [{ name: 'A' }] })
      await expect.poll(async () => (await info('COPY')).state.messages).toBe(5)
    })

    it('repositions a sourcing stream so that it receives new messages without duplicates', async () => {
      const { notes = [] } = await restore()
      expect(notes.join('\n')).toContain('COPY continues to copy from A at message 4')
      await send('a.x', 'new')
      await expect.poll(async () => texts('COPY'), { timeout: 90_000 }).toEqual(['1', '2', '3', '4', '5', 'new'])
    })

    it('delivers new messages without duplicates to a sourcing stream that is restored with its origin', async () => {
      manifest = await takePoint(nats.driver(), repository, nextRequest())
      await send('a.x', '6')
      await restore({ parts: ['A', 'COPY'] })
      await send('a.x', 'new')
      await expect.poll(async () => texts('COPY'), { timeout: 90_000 }).toEqual(['1', '2', '3', '4', '5', 'new'])
    })

    it('is refused, with instructions, if sourcing is set to refuse', async () => {
      const refusing = openLive({ sourcing: 'refuse' })
      await expect(restore({ parts: ['A'] }, refusing)).rejects.toMatchObject({
        code: 'SOURCE_UNFIT',
        object: 'COPY',
        next: expect.stringContaining('opt_start_seq'),
      })
      await restore({ parts: ['B'] }, refusing)
    })

    it('is refused if a mirror is ahead of the recovery point', async () => {
      const { jsm } = nats
      await jsm.streams.add({ name: 'MIRROR', mirror: { name: 'A' } })
      await expect.poll(async () => (await info('MIRROR')).state.last_seq).toBe(5)
      await expect(restore()).rejects.toMatchObject({
        code: 'SOURCE_UNFIT',
        object: 'MIRROR',
        next: expect.stringContaining('MIRROR'),
      })
      expect(await texts('A')).toHaveLength(5)
    })
  })
})
