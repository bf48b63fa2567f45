/** Tests backup and restore on a three-server NATS cluster with replicated streams. */
import { randomBytes } from 'node:crypto'
import { mkdtemp, rm } from 'node:fs/promises'
import { tmpdir } from 'node:os'
import { join } from 'node:path'
import { AckPolicy, connect, type JetStreamManager, type NatsConnection, RetentionPolicy } from 'nats'
import { afterAll, beforeAll, expect, it } from 'vitest'
import { findProgram } from '../../../scripts/toolbox/find.ts'
import { type NatsServer, startNats } from '../../../scripts/toolbox/nats.ts'
import { freePort } from '../../../scripts/toolbox/ports.ts'
import { natsSource } from '../../../src/drivers/nats/config.ts'
import type { Source } from '../../../src/drivers/source.ts'
import { forEachConcurrently } from '../../../src/util/concurrency/parallel.ts'
import { createArtifactSource } from '../../../src/repository/stream/artifact-source.ts'
import {
  contextFor,
  failures,
  nextRequest,
  openRepository,
  type Repository,
  takePoint,
} from '../../conformance/driver.ts'
import { bindInPlace } from '../../support/bound-in-place.ts'
import { natsDriver } from '../../support/nats.ts'

let servers: NatsServer[]
let nc: NatsConnection
let jsm: JetStreamManager
let driver: Source
let repository: Repository
let dir: string
beforeAll(async () => {
  dir = await mkdtemp(join(tmpdir(), 'holdfast-nats-cluster-'))
  repository = await openRepository()
  const ports = [await freePort(), await freePort(), await freePort()]
  const routes = ports.map((port) => `"nats://127.0.0.1:${port}"`).join(', ')
  servers = await Promise.all(
    ports.map((port, index) =>
      startNats({
        config: `server_name: n${index}\ncluster { name: trio, listen: "127.0.0.1:${port}", routes: [${routes}] }`,
      }),
    ),
  )
  const urls = servers.map(({ url }) => url)
  nc = await connect({ servers: urls })
  jsm = await nc.jetstreamManager({ timeout: 60_000, checkAPI: false })
  const config = natsSource.parse({
    driver: 'nats',
    repository: 'hot',
    servers: urls,
    programs: { server: findProgram('nats-server') },
  })
  driver = natsDriver(config)
})
afterAll(async () => {
  await nc?.close()
  await Promise.all((servers ?? []).map((server) => server.stop()))
  for (const folder of [repository?.dir, dir]) if (folder) await rm(folder, { recursive: true, force: true })
})

it('verifies streams with three replicas on one server, and restores them in place with all replicas', async () => {
  const js = nc.jetstream({ timeout: 60_000 })
  // The servers form a cluster shortly after each is healthy. Requests get no response until a leader is elected.
  const impatient = await nc.jetstreamManager({ checkAPI: false })
  await expect
    .poll(
      () =>
        impatient.streams.add({ name: 'A', subjects: ['a.>'], num_replicas: 3 }).then(
          () => true,
          () => false,
        ),
      { timeout: 120_000, interval: 250 },
    )
    .toBe(true)
  await jsm.streams.add({ name: 'ONE', subjects: ['one.>'], num_replicas: 1 })
  for (let number = 1; number <= 20; number += 1) await js.publish('a.x', `${number}`)
  await js.publish('one.x', '1')
  for (const [stream, replicas] of [
    ['A', 3],
    ['A', 1],
  ] as const)
    await jsm.consumers.add(stream, {
      durable_name: `w${replicas}`,
      ack_policy: AckPolicy.Explicit,
      num_replicas: replicas,
    })
  await jsm.streams.add({ name: 'INTEREST', subjects: ['i.>'], num_replicas: 3, retention: RetentionPolicy.Interest })
  await jsm.consumers.add('INTEREST', { durable_name: 'all', ack_policy: AckPolicy.Explicit, num_replicas: 3 })
  for (let number = 1; number <= 5; number += 1) await js.publish('i.x', `${number}`)
  await jsm.streams.add({ name: 'PLAIN', subjects: ['p.>'], num_replicas: 3 })
  await jsm.consumers.add('PLAIN', { durable_name: 'inherits', ack_policy: AckPolicy.Explicit })
  for (let number = 1; number <= 5; number += 1) await js.publish('p.x', `${number}`)
  for (const name of ['w1', 'w3']) {
    const batch = await (await js.consumers.get('A', name)).fetch({ max_messages: 10 })
    for await (const message of batch) if (message.seq <= 2 || message.seq > 4) await message.ackAck()
  }
  const manifest = await takePoint(driver, repository, nextRequest())
  expect(manifest.inventory?.['consumer A/w3']).toMatchObject({ ackFloor: 2, delivered: 2, deliveredUpTo: 10 })
  const source = createArtifactSource({ store: repository.store, identityFile: repository.identity.file })
  const scratch = join(dir, 'scratch')
  const { target } = await driver.restore(contextFor(), manifest, source, { dir: scratch })
  expect(failures(await driver.verify(contextFor(), manifest, target, { depth: 'full', checks: [] }))).toEqual([])
  await driver.destroy({ dir: scratch })

  await js.publish('a.x', 'too much')
  for (const name of ['ONE', 'INTEREST']) await jsm.streams.delete(name)
  const live = bindInPlace(driver, repository, join(dir, 'swap'))
  const confirm = await live.fingerprint()
  expect(confirm).toMatch(/^trio\//)
  await live.check(manifest, confirm)
  await live.commit(manifest, confirm)
  const { config, state, cluster } = await jsm.streams.info('A')
  expect([config.num_replicas, state.messages, cluster?.replicas?.length]).toEqual([3, 20, 2])
  expect((await jsm.streams.info('ONE')).state.messages).toBe(1)
  expect((await jsm.streams.info('INTEREST')).state.messages).toBe(5)
  expect((await jsm.consumers.info('INTEREST', 'all')).config.num_replicas).toBe(3)
  // A new leader reports pending messages only after it has caught up.
  await expect.poll(async () => (await jsm.consumers.info('PLAIN', 'inherits')).num_pending).toBe(5)
  const next = await (await js.consumers.get('A', 'w3')).next({ expires: 60_000 })
  expect(next?.seq).toBe(3)
  expect((await jsm.streams.list().next()).map((info) => info.config.name).sort()).toEqual([
    'A',
    'INTEREST',
    'ONE',
    'PLAIN',
  ])
})

it('restores every key of a replicated bucket that was overwritten during the backup', async () => {
  const keys = 5_000
  const kv = await nc.jetstream({ timeout: 60_000 }).views.kv('busy', { history: 1, replicas: 3, timeout: 60_000 })
  const put = (key: number) => kv.put(`key${key}`, randomBytes(4_000))
  await forEachConcurrently(Array(keys).keys(), 50, put)
  let isWriting = true
  const writing = (async () => {
    for (let turn = 0; isWriting; turn += 1) await put(keys - 1 - (turn % 500))
  })()
  const manifest = await takePoint(driver, repository, nextRequest()).finally(() => {
    isWriting = false
    return writing
  })
  const live = bindInPlace(driver, repository, join(dir, 'busy'))
  const options = { parts: ['KV_busy'] }
  await live.stage(manifest, options)
  await live.commit(manifest, await live.fingerprint(), null, { options })
  expect((await jsm.streams.info('KV_busy')).state).toMatchObject({ messages: keys, num_subjects: keys })
})

// This test comes last, because it destroys a server.
it('backs up and restores the rest if a server is lost, and replaces an offline stream', async () => {
  const isReady = (request: Promise<unknown>) => request.then(Boolean, () => false)
  const impatient = await nc.jetstreamManager({ checkAPI: false })
  await expect
    .poll(() => isReady(impatient.streams.add({ name: 'REST', num_replicas: 3 })), { timeout: 120_000 })
    .toBe(true)
  for (const { config } of await jsm.streams.list().next())
    if (config.name !== 'REST') await jsm.streams.delete(config.name)
  await jsm.consumers.add('REST', { durable_name: 'replicated', ack_policy: AckPolicy.Explicit })
  const lost = (await jsm.streams.add({ name: 'LOST' })).cluster?.leader ?? ''
  const single = { durable_name: 'single', ack_policy: AckPolicy.Explicit, num_replicas: 1 }
  while ((await jsm.consumers.add('REST', single)).cluster?.leader !== lost)
    await jsm.consumers.delete('REST', 'single')
  const publish = (name: string, text: string) =>
    expect.poll(() => isReady(nc.jetstream().publish(name, text, { msgID: text })), { timeout: 120_000 }).toBe(true)
  for (const name of ['REST', 'LOST']) await publish(name, 'good')
  const complete = await takePoint(driver, repository, nextRequest())
  const live = bindInPlace(driver, repository, join(dir, 'offline'))
  const earlier = await live.fingerprint()

  await servers[Number(lost.slice(1))]?.stop()
  await expect.poll(() => impatient.streams.info('LOST').catch(String), { timeout: 120_000 }).toMatch(/offline/)
  await expect.poll(() => isReady(impatient.consumers.info('REST', 'replicated')), { timeout: 120_000 }).toBe(true)
  await publish('REST', 'later')
  const partial = await takePoint(driver, repository, nextRequest())
  expect(partial.omissions).toMatchObject([{ cause: 'unavailable', names: ['LOST', 'REST/single'] }])
  expect(Object.keys(partial.inventory ?? {})).toEqual(['stream REST', 'consumer REST/replicated'])
  await live.stage(partial)
  await live.commit(partial, await live.fingerprint())

  await expect(live.check(complete, earlier)).rejects.toMatchObject({ code: 'CONFIRM_MISMATCH' })
  expect((await live.preview(complete)).limits).toEqual([expect.stringMatching(/safety backup lacks .*: LOST$/)])
  await live.commit(complete, await live.fingerprint())
  for (const name of ['REST', 'LOST']) expect((await jsm.streams.info(name)).state.messages).toBe(1)
  expect((await jsm.consumers.info('REST', 'single')).name).toBe('single')
})
