import { randomBytes } from 'node:crypto'
import { mkdtemp, rm } from 'node:fs/promises'
import { tmpdir } from 'node:os'
import { join } from 'node:path'
import { AckPolicy, headers, Match, RetentionPolicy, StorageType, type StreamConfig } from 'nats'
import { afterAll, beforeAll, beforeEach, describe, expect, it } from 'vitest'
import type { Manifest } from '../../../src/core/records/schemas.ts'
import type { Source } from '../../../src/drivers/source.ts'
import type { BackupOutput } from '../../../src/core/records/driver-results.ts'
import type { ArtifactSink } from '../../../src/repository/stream/artifact-sink.ts'
import { findMessage, streamInfo } from '../../../src/drivers/nats/client.ts'
import { withScratch } from '../../../src/drivers/nats/scratch.ts'
import { createArtifactSink } from '../../../src/repository/stream/artifact-sink.ts'
import { createArtifactSource } from '../../../src/repository/stream/artifact-source.ts'
import { contextFor, failures, nextRequest, openRepository, type Repository } from '../../conformance/driver.ts'
import { bindInPlace } from '../../support/bound-in-place.ts'
import { manifestOf } from '../../support/manifest.ts'
import { type Nats, openNats } from '../../support/nats.ts'

let nats: Nats
let repository: Repository
let root: string
let driver: Source
beforeAll(async () => {
  repository = await openRepository()
  root = await mkdtemp(join(tmpdir(), 'holdfast-scratch-'))
})
afterAll(async () => {
  for (const dir of [repository?.dir, root]) if (dir) await rm(dir, { recursive: true, force: true })
})
beforeEach(async () => {
  nats = await openNats()
  driver = nats.driver()
  return () => nats.close()
})

const add = async (name: string, more: Partial<StreamConfig> = {}) =>
  nats.jsm.streams.add({ name, subjects: [`${name}.>`], ...more })
const send = async (subject: string, count: number, more: Record<string, string> = {}) => {
  for (let number = 1; number <= count; number += 1) {
    const own = headers()
    for (const [key, value] of Object.entries(more)) own.set(key, value, Match.Exact)
    await nats.js.publish(subject, `${subject} ${number}`, { headers: own })
  }
}
const state = async (name: string) => (await nats.jsm.streams.info(name)).state

/**
 * Runs a backup. `meanwhile` maps artifact parts to actions that run just before the part is stored, while its snapshot
 * is in progress. The backup waits for `onChunk` after each chunk of a snapshot.
 */
async function take(
  meanwhile: Record<string, () => Promise<unknown>> = {},
  by = driver,
  onChunk?: (chunk: Buffer) => Promise<void>,
): Promise<Manifest> {
  const request = nextRequest()
  const context = contextFor()
  const { versions } = await by.preflight(context)
  const prefix = `holdfast/v1/orders/${request.id}/data/`
  const sink = createArtifactSink({
    store: repository.store,
    prefix,
    attempt: 1,
    recipients: [repository.identity.recipient],
  })
  const disturbed: ArtifactSink = {
    ...sink,
    async storeChunked(part) {
      await meanwhile[part.part]?.()
      const observe = async (chunk: Buffer) => onChunk?.(chunk).then(() => chunk)
      return sink.storeChunked(onChunk ? { ...part, stream: part.stream.map(observe) } : part)
    },
  }
  const captured: BackupOutput = await by.backup(context, request, disturbed)
  return manifestOf('nats', request, captured, versions)
}

const artifacts = () => createArtifactSource({ store: repository.store, identityFile: repository.identity.file })

async function restoreAndVerify(
  manifest: Manifest,
  tamper: (dir: string) => Promise<unknown> = async () => {},
  parts?: string[],
) {
  const dir = join(root, manifest.id)
  try {
    const { target } = await driver.restore(contextFor(), manifest, artifacts(), {
      dir,
      ...(parts && { options: { parts } }),
    })
    await tamper(dir)
    return await driver.verify(contextFor(), manifest, target, { depth: 'full', checks: [] })
  } finally {
    await driver.destroy({ dir })
  }
}

describe('a stream that changes during the backup', () => {
  const disturb = async () => {
    await send('BUSY.more', 20)
    const { jsm } = nats
    for (const seq of [1, 2, 3, 150, 450]) await jsm.streams.deleteMessage('BUSY', seq)
    await jsm.streams.purge('BUSY', { filter: 'BUSY.b' })
  }
  beforeEach(async () => {
    // More messages than the 256 slices in which a stream is read.
    await add('BUSY')
    await send('BUSY.a', 300)
    await send('BUSY.b', 300)
  })

  it('is verified by the contents of the remaining messages and a count range, which detects a lost message', async () => {
    const manifest = await take({ 'BUSY/snapshot': disturb })
    const facts = manifest.inventory?.['stream BUSY'] ?? {}
    expect(facts).toMatchObject({ messages: 600, messagesAtLeast: 296, contentMessages: 296, lastSeq: 600 })
    expect(manifest.warnings).toEqual([])
    expect(failures(await restoreAndVerify(manifest))).toEqual([])
    const drop = (dir: string) => withScratch({ dir }, (js) => js.request('STREAM.MSG.DELETE.BUSY', { seq: 200 }))
    expect(failures(await restoreAndVerify(manifest, drop)).map(({ name }) => name)).toEqual(['content BUSY'])
  })

  it('is verified only by a count range, with a warning, if it exceeds digestUpTo', async () => {
    const manifest = await take({ 'BUSY/snapshot': disturb }, nats.driver({ digestUpTo: '1kB' }))
    expect(manifest.inventory?.['stream BUSY']).not.toHaveProperty('content')
    expect(manifest.warnings).toEqual([
      { id: 'source-changed', message: expect.stringMatching(/BUSY: up to \d+ messages were deleted/) },
    ])
    expect(failures(await restoreAndVerify(manifest))).toEqual([])
    const purge = (dir: string) => withScratch({ dir }, (js) => js.request('STREAM.PURGE.BUSY', {}))
    expect(failures(await restoreAndVerify(manifest, purge)).map(({ name }) => name)).toEqual(['stream BUSY'])
  })

  it('is verified exactly if messages are only appended', async () => {
    const manifest = await take({ 'BUSY/snapshot': () => send('BUSY.more', 50) })
    expect(manifest.inventory?.['stream BUSY']).toMatchObject({ messages: 600, deleted: 0, contentMessages: 600 })
    expect(manifest.inventory?.['stream BUSY']).not.toHaveProperty('messagesAtLeast')
    expect(failures(await restoreAndVerify(manifest))).toEqual([])
  })

  it('has the positions of active consumers verified as a range', async () => {
    const { jsm } = nats
    await jsm.consumers.add('BUSY', { durable_name: 'w', ack_policy: AckPolicy.Explicit })
    const work = async (count: number) => {
      const batch = await (await nats.js.consumers.get('BUSY', 'w')).fetch({ max_messages: count })
      for await (const message of batch) await message.ackAck()
    }
    await work(10)
    const manifest = await take({ 'BUSY/snapshot': () => work(20) })
    expect(manifest.inventory?.['consumer BUSY/w']).toMatchObject({
      ackFloor: 10,
      ackFloorUpTo: 30,
      delivered: 10,
      deliveredUpTo: 30,
    })
    expect(failures(await restoreAndVerify(manifest))).toEqual([])
  })
})

describe('a subject that is overwritten during the snapshot', () => {
  const KEYS = 600
  // The values exceed the server's send window, so it reads the last keys only after the backup has consumed the first.
  const value = (text: string) => `${text} ${randomBytes(15_000).toString('hex')}${'padding '.repeat(2_000)}`
  const put = (key: number, text: string) => nats.js.publish(`KEYS.${key}`, value(text))
  const fill = async (config: Partial<StreamConfig>) => {
    await add('KEYS', config)
    for (let key = 0; key < KEYS; key += 1) await put(key, 'old')
  }
  const overwrite = async () => {
    for (const key of [0, KEYS - 2, KEYS - 1]) await put(key, 'new')
  }
  const expectAllKeys = (dir: string) =>
    withScratch({ dir }, async (js) =>
      expect((await streamInfo(js, 'KEYS')).state).toMatchObject({ num_subjects: KEYS, messages: KEYS }),
    )

  it.each([
    { storage: StorageType.File, digestUpTo: '256MB' },
    { storage: StorageType.Memory, digestUpTo: '0B' },
  ])(
    'is restored in place with its new revision ($storage, digestUpTo $digestUpTo)',
    async ({ storage, digestUpTo }) => {
      await fill({ max_msgs_per_subject: 1, storage })
      const manifest = await take({ 'KEYS/snapshot': overwrite }, nats.driver({ digestUpTo }))
      expect(failures(await restoreAndVerify(manifest, expectAllKeys))).toEqual([])
      const readLast = () => nats.ask((js) => findMessage(js, 'KEYS', { last_by_subj: `KEYS.${KEYS - 1}` }))
      const original = await readLast()
      await nats.jsm.streams.purge('KEYS')
      const live = bindInPlace(driver, repository, join(root, manifest.id))
      await live.commit(manifest, await live.fingerprint())
      expect(await state('KEYS')).toMatchObject({ num_subjects: KEYS, messages: KEYS })
      expect(await readLast()).toEqual(original)
    },
  )

  it('displaces no other key from a stream that is nearly full', async () => {
    await fill({ max_msgs_per_subject: 1, max_bytes: 100e6 })
    await nats.jsm.streams.update('KEYS', { max_bytes: (await state('KEYS')).bytes + 50_000 })
    const overwriteEarly = async () => {
      for (const key of [1, 2, 3, 4, KEYS - 1]) await put(key, 'new')
    }
    const manifest = await take({ 'KEYS/snapshot': overwriteEarly })
    const live = bindInPlace(driver, repository, join(root, manifest.id))
    await live.commit(manifest, await live.fingerprint())
    expect(await state('KEYS')).toMatchObject({ num_subjects: KEYS })
  })

  it('fails the verification if it is missing, even without a digest', async () => {
    await fill({ max_msgs_per_subject: 1 })
    const manifest = await take({ 'KEYS/snapshot': overwrite }, nats.driver({ digestUpTo: '0B' }))
    const drop = (dir: string) =>
      withScratch({ dir }, (js) => js.request('STREAM.PURGE.KEYS', { filter: `KEYS.${KEYS - 1}` }))
    expect(failures(await restoreAndVerify(manifest, drop))).toMatchObject([
      { name: 'stream KEYS', actual: expect.stringContaining('missing subjects 1') },
    ])
  })

  it('is in the backup although writers never stop', async () => {
    await fill({ max_msgs_per_subject: 1 })
    let isWriting = true
    const writers = [1, 7, 11, 13].map(async (step) => {
      for (let turn = 0; isWriting; turn += 1) await nats.js.publish(`KEYS.${KEYS - 1 - ((turn * step) % 200)}`, 'new')
    })
    const manifest = await take({ 'KEYS/snapshot': overwrite }).finally(() => {
      isWriting = false
      return Promise.all(writers)
    })
    expect(failures(await restoreAndVerify(manifest, expectAllKeys))).toEqual([])
  })

  it('has its chunks in the backup if it is an object', async () => {
    const os = await nats.js.views.os('o')
    await os.putBlob({ name: 'large' }, randomBytes(20e6))
    await os.putBlob({ name: 'small' }, Buffer.from('old'))
    const replacement = randomBytes(300_000)
    const manifest = await take({ 'OBJ_o/snapshot': () => os.putBlob({ name: 'small' }, replacement) })
    expect(failures(await restoreAndVerify(manifest))).toEqual([])
    const live = bindInPlace(driver, repository, join(root, manifest.id))
    await live.commit(manifest, await live.fingerprint())
    expect(replacement.equals((await os.getBlob('small')) ?? Buffer.alloc(0))).toBe(true)
  })

  it('is verified in a snapshot of one frame', async () => {
    await add('KEYS', { max_msgs_per_subject: 1 })
    await send('KEYS.a', 1)
    const manifest = await take({ 'KEYS/snapshot': () => send('KEYS.a', 2, { Reason: 'test' }) })
    expect(manifest.inventory?.['stream KEYS']).toMatchObject({ lastSeq: 3, contentMessages: 1 })
    expect(failures(await restoreAndVerify(manifest))).toEqual([])
  })
})

describe('an object store', () => {
  const NAMES = Array.from({ length: 20 }, (_, number) => `object-${number}`)
  /**
   * The first object exceeds the server's send window, so the server reads the others only after the backup has
   * consumed it.
   */
  async function fill() {
    const os = await nats.js.views.os('o')
    await os.putBlob({ name: 'large' }, randomBytes(20e6))
    for (const name of NAMES) await os.putBlob({ name }, randomBytes(200_000))
    return os
  }
  async function restoreInPlace(manifest: Manifest) {
    const live = bindInPlace(driver, repository, join(root, manifest.id))
    await live.stage(manifest)
    return live.commit(manifest, await live.fingerprint())
  }
  const countChunks = async (nuid = '') =>
    (await nats.jsm.streams.info('OBJ_o', { subjects_filter: `$O.o.C.${nuid}` })).state.subjects

  it('has the data of objects that are replaced again while the backup reads their replacement', async () => {
    const os = await fill()
    const contents = new Map<string, Buffer>()
    const replaceAll = async () => {
      for (const name of NAMES) await os.putBlob({ name }, contents.set(name, randomBytes(200_000)).get(name) as Buffer)
    }
    // Replaces the objects once more when the backup has read the first chunk that follows the snapshot.
    let interruptions = 0
    const manifest = await take({ 'OBJ_o/snapshot': replaceAll }, driver, async (chunk) => {
      const isAppended = chunk.includes(contents.get('object-0')?.subarray(0, 64) ?? 'none')
      if (isAppended && interruptions++ === 0) await replaceAll()
    })
    expect(interruptions).toBeGreaterThan(0)
    expect(manifest.omissions).toEqual([])
    await restoreInPlace(manifest)
    for (const name of NAMES)
      expect(Object.values((await countChunks((await os.info(name))?.nuid)) ?? {}), name).toEqual([2])
    expect(contents.get('object-19')?.equals((await os.getBlob('object-19')) ?? Buffer.alloc(0))).toBe(true)
  })

  it('has an object that is renamed during the snapshot, and not one that is deleted', async () => {
    const os = await fill()
    const content = Buffer.from((await os.getBlob('object-19')) ?? [])
    const change = async () => {
      await os.delete('object-18')
      // The JavaScript client keeps the old name, so purge it as the Go client does.
      await os.update('object-19', { name: 'renamed' })
      await nats.jsm.streams.purge('OBJ_o', { filter: `$O.o.M.${btoa('object-19')}` })
    }
    await restoreInPlace(await take({ 'OBJ_o/snapshot': change }))
    expect(content.equals((await os.getBlob('renamed')) ?? Buffer.alloc(0))).toBe(true)
    expect(await os.getBlob('object-18')).toBeNull()
  })

  it('fails the verification if the data of an object does not match its digest', async () => {
    const os = await nats.js.views.os('o')
    await os.putBlob({ name: 'empty' }, Buffer.alloc(0))
    await os.link('link', await os.putBlob({ name: 'intact' }, randomBytes(200_000)))
    const { nuid } = await os.putBlob({ name: 'damaged' }, Buffer.from('right'))
    await nats.jsm.streams.purge('OBJ_o', { filter: `$O.o.C.${nuid}` })
    await nats.js.publish(`$O.o.C.${nuid}`, 'wrong')
    expect(failures(await restoreAndVerify(await take()))).toMatchObject([
      { name: 'objects OBJ_o', actual: '1 of 3 objects have missing or wrong data: damaged' },
    ])
  })

  it('names an object that lacks chunks on the live server, and restores the others', async () => {
    const os = await nats.js.views.os('o')
    await os.putBlob({ name: 'intact' }, randomBytes(200_000))
    const { nuid } = await os.putBlob({ name: 'truncated' }, randomBytes(200_000))
    await nats.jsm.streams.purge('OBJ_o', { filter: `$O.o.C.${nuid}`, keep: 1 })
    const manifest = await take()
    expect(manifest.omissions).toMatchObject([{ cause: 'unavailable', count: 1, names: ['OBJ_o/truncated'] }])
    expect((await restoreInPlace(manifest)).notes).toContainEqual(expect.stringContaining('OBJ_o/truncated'))
    expect(await os.getBlob('intact')).toHaveLength(200_000)
  })
})

it('records streams that are deleted during the backup as omissions, and backs up the others', async () => {
  for (const name of ['A', 'B', 'C']) {
    await add(name)
    await send(`${name}.x`, 10)
  }
  const { jsm } = nats
  const manifest = await take({
    'B/snapshot': () => jsm.streams.delete('A'),
    'C/snapshot': () => jsm.streams.delete('C'),
  })
  // Streams are backed up in reverse order.
  expect(manifest.omissions).toContainEqual(expect.objectContaining({ cause: 'vanished', names: ['C', 'A'] }))
  expect(Object.keys(manifest.inventory ?? {})).toEqual(['stream B'])
  expect(failures(await restoreAndVerify(manifest))).toEqual([])
})

it('keeps streams with similar, long or unusual names separate', async () => {
  const names = ['A', 'a', 'A-1', 'A1', 'A%2F', "it's", 'x=1&y', 'Ünïcødé', 'Z'.repeat(250), 'Ü'.repeat(120)]
  for (const [index, name] of names.entries()) {
    await add(name, { subjects: [`s${index}.>`] })
    await send(`s${index}.x`, index + 1)
  }
  const manifest = await take()
  expect(failures(await restoreAndVerify(manifest))).toEqual([])
  expect(manifest.artifacts).toHaveLength(3 * names.length)
  const dir = join(root, 'named')
  const { target } = await driver.restore(contextFor(), manifest, artifacts(), {
    dir,
    options: { parts: ['A1', 'Ünïcødé'] },
  })
  expect(target.database).toBe('A1, Ünïcødé')
  await driver.destroy({ dir })
})

it('selects streams by include and exclude, and fails preflight if a pattern matches nothing', async () => {
  for (const name of ['ORDERS', 'ORDERS-DLQ', 'KV_settings', 'AUDIT']) await add(name)
  const chosen = nats.driver({ streams: { include: ['ORDERS*', 'KV_*'], exclude: ['*-DLQ'] } })
  const manifest = await take({}, chosen)
  expect(Object.keys(manifest.inventory ?? {})).toEqual(['stream ORDERS', 'stream KV_settings'])
  expect(manifest.inventory?.['stream KV_settings']).toMatchObject({ holds: 'key-value bucket settings' })
  const misspelt = nats.driver({ streams: { include: ['ORDER', 'AUDIT'] } })
  const { checks } = await misspelt.preflight(contextFor())
  expect(checks.find(({ name }) => name === 'streams')).toMatchObject({
    ok: false,
    required: true,
    detail: 'no stream matches ORDER',
  })
})

it('verifies a backup whose messages have since expired by max_age or a per-message TTL', async () => {
  // The backup must end before the first message expires, even on a busy machine.
  const seconds = 30
  await add('SHORT', { max_age: seconds * 1e9 })
  await nats.ask((js) =>
    js.request('STREAM.CREATE.TTL', {
      name: 'TTL',
      subjects: ['TTL.>'],
      storage: 'file',
      retention: 'limits',
      allow_msg_ttl: true,
    }),
  )
  await send('TTL.stays', 10)
  await send('TTL.goes', 10, { 'Nats-TTL': `${seconds}s` })
  await send('SHORT.x', 20)
  const manifest = await take()
  const remaining = async () => [(await state('SHORT')).messages, (await state('TTL')).messages]
  await expect.poll(remaining, { timeout: 120_000, interval: 1_000 }).toEqual([0, 10])
  expect(manifest.inventory?.['stream SHORT']).toMatchObject({ messages: 20 })
  expect(manifest.inventory?.['stream TTL']).toMatchObject({ messages: 20, messagesAtLeast: 10, contentMessages: 10 })
  const checks = await restoreAndVerify(manifest)
  expect(failures(checks)).toEqual([])
  expect(checks.find(({ name }) => name === 'config SHORT')?.actual).toContain('apart from subjects, max_age')
  const drop = (dir: string) => withScratch({ dir }, (js) => js.request('STREAM.MSG.DELETE.TTL', { seq: 5 }))
  expect(failures(await restoreAndVerify(manifest, drop)).map(({ name }) => name)).toContain('content TTL')
})

it('verifies sealed, size-limited, work queue and interest streams on the scratch server', async () => {
  await add('LARGE', { max_bytes: 1024 * 1024 * 1024 })
  await add('WORK', { retention: RetentionPolicy.Workqueue })
  await add('IDLE', { retention: RetentionPolicy.Interest })
  await send('LARGE.x', 3)
  await send('WORK.x', 3)
  // Without consumers, an interest stream advances its sequence but retains no messages.
  await send('IDLE.x', 3)
  await nats.ask(async (js) =>
    js.request('STREAM.UPDATE.LARGE', {
      ...(await js.request<{ config: object }>('STREAM.INFO.LARGE')).config,
      sealed: true,
    }),
  )
  const checks = await restoreAndVerify(await take())
  expect(failures(checks)).toEqual([])
  expect(checks.find(({ name }) => name === 'config LARGE')?.actual).toContain('apart from subjects, max_bytes')
})

it('restores deleted key-value and object buckets byte for byte', async () => {
  const { js } = nats
  const kv = await js.views.kv('k', { history: 3 })
  const bytes = Buffer.from(Array.from({ length: 256 }, (_, index) => index))
  for (const value of ['one', 'two', bytes]) await kv.put('key', value)
  const os = await js.views.os('o')
  const large = Buffer.concat(Array.from({ length: 3000 }, () => bytes))
  await os.putBlob({ name: 'large' }, large)
  const manifest = await take()
  const { jsm } = nats
  for (const name of ['KV_k', 'OBJ_o']) await jsm.streams.delete(name)
  const live = bindInPlace(driver, repository, join(root, 'buckets'))
  await live.commit(manifest, await live.fingerprint())
  const again = await js.views.kv('k')
  expect(Buffer.from((await again.get('key'))?.value ?? [])).toEqual(bytes)
  const history: string[] = []
  for await (const entry of await again.history({ key: 'key' }))
    history.push(Buffer.from(entry.value).toString('latin1'))
  expect(history).toEqual(['one', 'two', bytes.toString('latin1')])
  expect(Buffer.from((await (await js.views.os('o')).getBlob('large')) ?? []).equals(large)).toBe(true)
})
