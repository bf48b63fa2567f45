/** Tests what a restore in place means for applications: watchers, message schedules and delete markers. */
import { rm } from 'node:fs/promises'
import { join } from 'node:path'
import { AckPolicy, headers } from 'nats'
import { beforeAll, beforeEach, expect, it } from 'vitest'
import type { Manifest } from '../../../src/core/records/schemas.ts'
import { findMessage } from '../../../src/drivers/nats/client.ts'
import { nextRequest, openRepository, type Repository, takePoint } from '../../conformance/driver.ts'
import { type BoundInPlace, bindInPlace } from '../../support/bound-in-place.ts'
import { type Nats, openNats } from '../../support/nats.ts'

let repository: Repository
let nats: Nats
let live: BoundInPlace
beforeAll(async () => {
  repository = await openRepository()
  return () => rm(repository.dir, { recursive: true, force: true })
})
beforeEach(async () => {
  nats = await openNats()
  live = bindInPlace(nats.driver(), repository, join(repository.dir, 'swap'))
  return () => nats.close()
})

const backUp = () => takePoint(nats.driver(), repository, nextRequest())
const createStream = (config: object) =>
  nats.ask((js) => js.request('STREAM.CREATE.S', { name: 'S', subjects: ['s.>'], ...config }))
const findLast = (subject: string) => nats.ask((js) => findMessage(js, 'S', { last_by_subj: subject }))

async function restore(manifest: Manifest): Promise<string> {
  await live.stage(manifest)
  return (await live.commit(manifest, await live.fingerprint())).notes?.join('\n') ?? ''
}

function publish(subject: string, fields: Record<string, string>) {
  const all = headers()
  for (const [name, value] of Object.entries(fields)) all.set(name, value)
  return nats.js.publish(subject, 'text', { headers: all })
}

it('names the watchers that must restart, in the preview and in the result', async () => {
  const kv = await nats.js.views.kv('settings')
  await nats.jsm.consumers.add('KV_settings', { durable_name: 'durable', ack_policy: AckPolicy.Explicit })
  await kv.put('mode', 'good')
  const manifest = await backUp()
  await kv.put('mode', 'bad')
  expect((await live.preview(manifest)).limits).toEqual([])

  const watcher = await kv.watch()
  const consumer = (await nats.jsm.consumers.list('KV_settings').next()).find(({ name }) => name !== 'durable')
  const note = expect.stringMatching(new RegExp(`^restart the clients .*: KV_settings/${consumer?.name}$`, 'm'))
  expect((await live.preview(manifest)).limits).toEqual([note])
  expect(await restore(manifest)).toEqual(note)
  watcher.stop()
})

it.each(['file', 'memory'])(
  'keeps message schedules running in %s storage, including overdue ones',
  async (storage) => {
    await createStream({ storage, allow_msg_schedules: true, allow_msg_ttl: true })
    await publish('s.repeat', {
      'Nats-Schedule': '@every 1s',
      'Nats-Schedule-Target': 's.tick',
      'Nats-Schedule-TTL': '1h',
    })
    await publish('s.once', {
      'Nats-Schedule': `@at ${new Date(Date.now() + 3_000).toISOString()}`,
      'Nats-Schedule-Target': 's.alarm',
    })
    const manifest = await backUp()
    await expect.poll(() => findLast('s.alarm')).toBeDefined()

    await restore(manifest)
    const { state } = await nats.jsm.streams.info('S')
    await expect
      .poll(async () => (await findLast('s.tick'))?.seq ?? 0, { timeout: 15_000 })
      .toBeGreaterThan(state.last_seq)
    await expect.poll(() => findLast('s.alarm')).toBeDefined()
  },
)

it('reports keys that expired since the backup without a delete marker', async () => {
  await createStream({ allow_msg_ttl: true, subject_delete_marker_ttl: 3_600e9, max_msgs_per_subject: 1 })
  await publish('s.kept', { 'Nats-TTL': '1h' })
  expect(await restore(await backUp())).not.toContain('delete marker')

  const backUpBeforeExpiry = async (seconds: number): Promise<{ seq: number; manifest: Manifest }> => {
    const { seq } = await publish('s.session', { 'Nats-TTL': `${seconds}s` })
    const manifest = await backUp()
    return (await findLast('s.session'))?.seq === seq ? { seq, manifest } : backUpBeforeExpiry(seconds * 2)
  }
  const { seq, manifest } = await backUpBeforeExpiry(2)
  await expect.poll(async () => (await findLast('s.session'))?.seq).toBeGreaterThan(seq)
  expect(await restore(manifest)).toContain('up to 1 keys of S expired since the backup, and left no delete marker')
})
