/** Restores of NATS streams whose limits, or whose server's limits, leave no room to spare. */
import { mkdtemp, rm } from 'node:fs/promises'
import { tmpdir } from 'node:os'
import { join } from 'node:path'
import { afterAll, beforeAll, describe, expect, it, onTestFinished } from 'vitest'
import type { Manifest } from '../../../src/core/records/schemas.ts'
import { listConsumers, listStreams, streamInfo } from '../../../src/drivers/nats/client.ts'
import { contextFor, nextRequest, openRepository, type Repository, takePoint } from '../../conformance/driver.ts'
import { bindInPlace } from '../../support/bound-in-place.ts'
import { openNats } from '../../support/nats.ts'

const MB = 1024 * 1024
let repository: Repository
let dir: string
beforeAll(async () => {
  repository = await openRepository()
  dir = await mkdtemp(join(tmpdir(), 'holdfast-nats-limits-'))
})
afterAll(async () => {
  for (const path of [dir, repository.dir]) await rm(path, { recursive: true, force: true })
})

const accountWith = (limits: string) =>
  `accounts { APP { jetstream { ${limits} }, users [{ user: app }] } }\nno_auth_user: app`

/**
 * Starts a server for the current test. `restore` runs the steps of the workflow, including the full verification of
 * the staged data.
 */
async function openServer(config = '', jetstream = '') {
  const nats = await openNats({ config, jetstream })
  onTestFinished(() => nats.close())
  const live = bindInPlace(nats.driver(), repository, join(dir, 'swap'))
  const info = (name: string) => nats.ask((js) => streamInfo(js, name))
  const request = (subject: string, body?: object) => nats.ask((js) => js.request(subject, body))
  return {
    live,
    info,
    request,
    add: (name: string, more: object = {}) => request(`STREAM.CREATE.${name}`, { name, ...more }),
    update: async (name: string, more: object) =>
      request(`STREAM.UPDATE.${name}`, { ...(await info(name)).config, ...more }),
    addConsumer: (name: string, durable_name: string, more: object = {}) =>
      request(`CONSUMER.DURABLE.CREATE.${name}.${durable_name}`, {
        stream_name: name,
        config: { durable_name, ack_policy: 'explicit', ...more },
      }),
    async send(subject: string, ...texts: string[]) {
      for (const text of texts) await nats.js.publish(subject, text)
    },
    /** Returns the settings, the message count and the consumers of every stream. */
    describeStreams: () =>
      nats.ask(async (js) =>
        Array.fromAsync(await listStreams(js), async ({ config: { metadata: _, ...settings }, state }) => ({
          settings,
          messages: state.messages,
          consumers: (await listConsumers(js, settings.name)).map(({ name }) => name).sort(),
        })),
      ),
    backUp: () => takePoint(nats.driver(), repository, nextRequest()),
    async restore(manifest: Manifest, parts?: string[]) {
      const confirm = await live.fingerprint()
      await live.check(manifest, confirm, { parts })
      await live.stage(manifest, { parts })
      return live.commit(manifest, confirm, null, { options: { parts } })
    },
  }
}

it.each([
  ['max_msg_size', {}, { max_msg_size: 1024 }],
  ['max_consumers', {}, { max_consumers: 1 }],
  ['max_bytes and max_msgs with discard new', {}, { max_bytes: 200, max_msgs: 2, discard: 'new' }],
  [
    'max_msgs_per_subject with discard new',
    {},
    { max_msgs_per_subject: 2, discard: 'new', discard_new_per_subject: true },
  ],
  ['consumer_limits', {}, { consumer_limits: { inactive_threshold: 900e9, max_ack_pending: 2000 } }],
  ['sealed', {}, { sealed: true }],
  ['max_msg_size in memory', { storage: 'memory', retention: 'interest' }, { max_msg_size: 16 }],
  [
    'a subject transform and compression',
    { first_seq: 100 },
    { subject_transform: { src: 'a.*', dest: 'b.$1' }, compression: 's2' },
  ],
])('restores a stream that got %s after its messages were stored', async (_, created, changed) => {
  const server = await openServer()
  await server.add('A', { subjects: ['a.*'], ...created })
  for (const name of ['one', 'two']) await server.addConsumer('A', name)
  await server.send('a.x', 'x'.repeat(100_000), '2', '3')
  await server.update('A', changed)
  const before = await server.describeStreams()
  await server.restore(await server.backUp())
  expect(await server.describeStreams()).toEqual(before)
})

it('restores a stream that never had a message', async () => {
  const server = await openServer()
  await server.add('A')
  await expect(server.restore(await server.backUp())).resolves.toMatchObject({ database: 'A' })
})

describe('a restore in place', () => {
  it.each([
    ['more than half of max_file_store', '', 'max_file_store: 10MB', { max_bytes: 6 * MB }],
    ['all of max_file_store', '', 'max_file_store: 10MB', { max_bytes: 10 * MB }],
    ['more than half of max_memory_store', '', 'max_memory_store: 10MB', { max_bytes: 6 * MB, storage: 'memory' }],
    [
      'all of an account with max_bytes_required',
      accountWith('max_file: 10MB, max_bytes_required: true'),
      '',
      { max_bytes: 10 * MB },
    ],
    ['the only stream that its account allows', accountWith('max_streams: 1'), '', {}],
  ])('replaces or recreates a stream that takes %s', async (_, config, jetstream, settings) => {
    const server = await openServer(config, jetstream)
    await server.add('A', settings)
    await server.send('A', '1')
    const [before, manifest] = [await server.describeStreams(), await server.backUp()]
    await server.send('A', '2')
    await server.restore(manifest)
    expect(await server.describeStreams()).toEqual(before)
    await server.request('STREAM.DELETE.A')
    await server.restore(manifest)
    expect(await server.describeStreams()).toEqual(before)
  })

  it.each([
    ['max_payload', 'max_payload: 64KB', '', /exceeds maximum payload size/],
    ['max_file_store', '', 'max_file_store: 10MB', /insufficient storage resources/],
    ['max_file', accountWith('max_file: 10MB'), '', /limited to 10485760 bytes/],
    ['max_consumers', accountWith('max_consumers: 1'), '', /max_consumers/],
    ['max_ack_pending', accountWith('max_ack_pending: 100'), '', /max_ack_pending/],
    ['max_ack_pending of the server', '', 'limits { max_ack_pending: 100 }', /max ack pending exceeds/],
    ['max_request_batch', '', 'limits { max_request_batch: 10 }', /max request batch exceeds/],
    ['disk_max_stream_bytes', accountWith('disk_max_stream_bytes: 5MB'), '', /stream max bytes/],
  ])(
    'changes nothing and names the cause if %s is too low for the recovery point',
    async (_, config, jetstream, message) => {
      const [source, target] = [await openServer(), await openServer(config, jetstream)]
      await source.add('A', { max_bytes: 5 * MB })
      await source.add('B', { max_bytes: 6 * MB })
      for (const name of ['one', 'two']) await source.addConsumer('B', name, { max_batch: 20 })
      await source.send('B', 'x'.repeat(100_000))
      for (const name of ['A', 'B']) await target.add(name, { max_bytes: MB })
      await target.send('B', '1', '2')
      const before = await target.describeStreams()
      const restoring = target.restore(await source.backUp())
      await expect(restoring).rejects.toThrow(message)
      await expect(restoring).rejects.toMatchObject({ retryable: false })
      expect(await target.describeStreams()).toEqual(before)
    },
  )

  it('restores streams that have exchanged their subjects since the backup', async () => {
    const server = await openServer()
    await server.add('A', { subjects: ['a.*'] })
    await server.add('B', { subjects: ['b.*'] })
    const [before, manifest] = [await server.describeStreams(), await server.backUp()]
    await server.update('A', { subjects: ['c.*'] })
    await server.update('B', { subjects: ['a.x'] })
    await server.update('A', { subjects: ['b.>'] })
    await server.restore(manifest)
    expect(await server.describeStreams()).toEqual(before)
  })

  it('removes its journal in a rollback, unless a stream was already replaced', async () => {
    const server = await openServer()
    for (const name of ['A', 'B']) await server.add(name)
    const [manifest, confirm] = [await server.backUp(), await server.live.fingerprint()]
    const countStreamsAfterCancel = async (phase: string) => {
      const context = contextFor((progress) => progress.phase === phase)
      await expect(server.live.commit(manifest, confirm, null, { context })).rejects.toMatchObject({
        code: 'CANCELLED',
      })
      await server.live.rollback(manifest)
      return (await server.describeStreams()).length
    }
    expect(await countStreamsAfterCancel('fetch A')).toBe(2)
    expect(await countStreamsAfterCancel('fetch B')).toBe(3)
    await server.restore(await server.backUp())
    expect(await server.describeStreams()).toHaveLength(2)
  })

  it('can be repeated for sourced and mirrored streams and for their origins', async () => {
    const server = await openServer()
    const [origins, followers] = [
      ['A', 'B'],
      ['A_SOURCED', 'B_MIRRORED'],
    ]
    const readNewest = () =>
      Array.fromAsync(followers, (name) => server.request(`STREAM.MSG.GET.${name}`, { last_by_subj: '*' }))
    const expectNewest = (seq: number, text: string) =>
      expect
        .poll(readNewest, { timeout: 90_000 })
        .toMatchObject(followers.map(() => ({ message: { seq, data: btoa(text) } })))
    for (const name of origins) await server.add(name).then(() => server.send(name, '1', '2'))
    await server.add('A_SOURCED', { sources: [{ name: 'A' }] })
    await server.add('B_MIRRORED', { mirror: { name: 'B' } })
    await expectNewest(2, '2')
    const manifest = await server.backUp()
    for (const parts of [origins, undefined, origins, origins]) await server.restore(manifest, parts)
    await server.restore(await server.backUp())
    for (const name of origins) await server.send(name, 'new')
    await expectNewest(3, 'new')
  })
})
