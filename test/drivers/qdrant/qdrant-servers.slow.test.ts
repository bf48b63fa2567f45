/** Tests API keys, TLS certificates, multiple nodes and large snapshots, using the Qdrant stand-in. */
import { mkdtemp, readFile, rm } from 'node:fs/promises'
import { request } from 'node:http'
import { createServer, type Server } from 'node:https'
import type { AddressInfo } from 'node:net'
import { tmpdir } from 'node:os'
import { join } from 'node:path'
import { afterEach, beforeEach, describe, expect, it } from 'vitest'
import { createCertificate } from '../../../scripts/toolbox/certificate.ts'
import { freePort } from '../../../scripts/toolbox/ports.ts'
import { run } from '../../../src/util/process/run.ts'
import { contextFor, failures, nextRequest } from '../../conformance/driver.ts'
import { clientOf, leftOn, qdrantConfig } from '../../support/qdrant.ts'
import { type Stage, useStage } from '../../support/qdrant-stage.ts'
import { startQdrantStandIn } from '../../support/stand-ins/qdrant/start.ts'

const KEY = 'a key that nobody may see'
let stage: Stage
const cleanup: (() => Promise<unknown> | unknown)[] = []
afterEach(async () => {
  for (const end of cleanup.splice(0).reverse()) await end()
})
const withoutKey = useStage()
const open = async (openStage = withoutKey) => {
  stage = await openStage()
  cleanup.push(() => stage.close())
}

describe('an API key', () => {
  const withKey = useStage({ apiKey: KEY })
  beforeEach(() => open(withKey))

  it('authenticates requests and is not written to the manifest', async () => {
    const manifest = await stage.point()
    expect(failures(await stage.verification(manifest))).toEqual([])
    expect(JSON.stringify(manifest)).not.toContain(KEY)
  })

  it.each([
    ['that is missing', undefined, 'Must provide an API key'],
    ['that is wrong', 'another key', 'Invalid API key'],
  ])('%s causes a non-retryable error that does not contain the key', async (_, apiKey, said) => {
    await stage.configure({ apiKey })
    const refused = await stage.driver.preflight(contextFor()).catch((error: unknown) => error)
    expect(refused).toMatchObject({
      code: 'SOURCE_UNREACHABLE',
      retryable: false,
      message: expect.stringContaining(said),
    })
    expect(String(refused)).not.toContain('another key')
    const manifestless = stage.driver.snapshots?.create(contextFor(), nextRequest())
    await expect(manifestless).rejects.toMatchObject({ code: 'SOURCE_UNREACHABLE', retryable: false })
  })

  it('is configured separately for the scratch server', async () => {
    const other = await startQdrantStandIn({ apiKey: 'of the other' })
    cleanup.push(() => other.stop())
    await stage.configure({ scratch: { url: other.url, apiKey: 'of the other' } })
    const manifest = await stage.point()
    const dir = join(stage.scratchRoot, 'kept')
    const { target } = await stage.driver.restore(contextFor(), manifest, stage.artifacts(), { dir })
    expect(target.connection).toBe(other.url)
    expect(await leftOn(stage.client)).toEqual([])
    expect(failures(await stage.driver.verify(contextFor(), manifest, target, { depth: 'full', checks: [] }))).toEqual(
      [],
    )
    await stage.driver.destroy({ dir })
    expect(await leftOn(clientOf(other.url, 'of the other'))).toEqual([])
  })
})

describe('a server with TLS', () => {
  let secure: Server
  let url: string
  let caFile: string
  beforeEach(async () => {
    await open()
    const dir = await mkdtemp(join(tmpdir(), 'holdfast-tls-'))
    cleanup.push(() => rm(dir, { recursive: true, force: true }))
    const certificate = await createCertificate(dir)
    caFile = certificate.caFile
    const pair = { cert: await readFile(certificate.certFile), key: await readFile(certificate.keyFile) }
    secure = createServer(pair, (incoming, outgoing) => {
      const { method, headers } = incoming
      const onward = request(`${stage.server.url}${incoming.url}`, { method, headers }, (reply) => {
        outgoing.writeHead(reply.statusCode ?? 500, reply.headers)
        reply.pipe(outgoing)
      })
      incoming.pipe(onward)
    })
    await new Promise<void>((resolve) => {
      secure.listen(0, '127.0.0.1', resolve)
    })
    url = `https://127.0.0.1:${(secure.address() as AddressInfo).port}`
    cleanup.push(() => {
      secure.closeAllConnections()
      secure.close()
    })
  })

  it('is trusted for downloads and uploads if its CA is configured', async () => {
    await stage.configure({ tls: { caFile } }, url)
    expect(failures(await stage.verification(await stage.point()))).toEqual([])
  })

  it('is rejected if its CA is not configured', async () => {
    await stage.configure({}, url)
    const refused = stage.driver.preflight(contextFor())
    await expect(refused).rejects.toMatchObject({
      code: 'SOURCE_UNREACHABLE',
      message: expect.stringMatching(/certificate/),
    })
  })
})

describe('a cluster with several nodes', () => {
  const withNodes = useStage({ nodes: 2 })
  beforeEach(() => open(withNodes))

  it('is backed up with one snapshot per shard, which is removed afterwards', async () => {
    const { artifacts, consistency } = await stage.point()
    const snapshots = artifacts.filter(({ role }) => role === 'snapshot')
    expect(snapshots.map(({ part }) => part)).toEqual([
      'collections/docs/snapshot.0',
      'collections/docs/snapshot.1',
      'collections/images/snapshot.0',
      'collections/images/snapshot.1',
    ])
    expect(consistency['nodes']).toHaveLength(2)
    for (const client of stage.clients) expect(await leftOn(client, '', stage.client)).toEqual([])
  })

  it('cannot be backed up while a node is down, and nothing is left on the other nodes', async () => {
    await stage.configure({}, [stage.server.url, `http://127.0.0.1:${await freePort()}`])
    await expect(stage.driver.preflight(contextFor())).rejects.toMatchObject({
      code: 'SOURCE_UNREACHABLE',
      retryable: true,
    })
    const request = nextRequest()
    await expect(stage.driver.snapshots?.create(contextFor(), request)).rejects.toMatchObject({
      code: 'SOURCE_UNREACHABLE',
    })
    await stage.driver.snapshots?.remove(contextFor(), request.id)
    expect(await leftOn(stage.client)).toEqual([])
  })

  it('fails preflight if two addresses belong to the same node', async () => {
    await stage.configure({}, [stage.server.url, stage.server.url.replace('127.0.0.1', 'localhost')])
    const { checks } = await stage.driver.preflight(contextFor())
    expect(checks.filter(({ ok, required }) => required && !ok)).toEqual([
      expect.objectContaining({
        name: 'nodes',
        detail: 'the source has 2 addresses, for 1 of the 2 nodes of the cluster',
      }),
    ])
  })

  it('refuses a restore in place before it changes anything if a node is not listed', async () => {
    const manifest = await stage.point()
    await stage.configure({}, stage.server.url)
    await expect(stage.aside(manifest)).rejects.toMatchObject({
      code: 'SOURCE_UNFIT',
      message: expect.stringContaining('no address for peer'),
    })
  })

  it('passes preflight while one of two replicas is dead', async () => {
    await stage.client.createCollection('twice', {
      vectors: { size: 1, distance: 'Dot' },
      shard_number: 1,
      replication_factor: 2,
    })
    const [, second = stage.client] = stage.clients
    const snapshot = await second.createShardSnapshot('twice', 0, { wait: true })
    const form = new FormData()
    const path = `${stage.server.urls[1]}/collections/twice/shards/0/snapshots`
    form.set('snapshot', await (await fetch(`${path}/${snapshot.name}`)).blob())
    await stage.configure({ collections: { include: ['twice'] } })
    await fetch(`${path}/upload?priority=snapshot`, { method: 'POST', body: form })
    const { checks } = await stage.driver.preflight(contextFor())
    expect(checks.filter(({ ok }) => !ok)).toMatchObject([
      { name: 'replicas', required: false, detail: expect.stringContaining('is Dead') },
    ])
  })

  it('records a shard key that was deleted during the backup as an omission, and verifies the others', async () => {
    await stage.client.createCollection('tenants', { vectors: { size: 1, distance: 'Dot' }, sharding_method: 'custom' })
    for (const shard_key of ['a', 'b']) {
      await stage.client.createShardKey('tenants', { shard_key })
      await stage.client.upsert('tenants', { shard_key, points: [{ id: 1, vector: [1] }] })
    }
    await stage.configure({ collections: { include: ['tenants'] } })
    const held = await stage.hold('POST', '/collections/holdfast_backup_*/points/scroll')
    const taking = stage.point()
    await held.arrived()
    await stage.client.deleteShardKey('tenants', { shard_key: 'a' })
    await held.release()
    const manifest = await taking
    expect(manifest.omissions).toContainEqual(
      expect.objectContaining({ cause: 'vanished', names: ['the shard key "a" of tenants'] }),
    )
    expect(failures(await stage.verification(manifest))).toEqual([])
  })
})

describe('a test restore without scratch.url', () => {
  beforeEach(() => open())

  it('is refused if it exceeds scratch.liveLimit', async () => {
    const manifest = await stage.initialPoint()
    await stage.configure({ scratch: { liveLimit: '1kB' } })
    await expect(stage.verification(manifest)).rejects.toMatchObject({ code: 'SOURCE_UNFIT', object: 'scratch.url' })
    expect(await leftOn(stage.client)).toEqual([])
  })

  it('keeps only one copy of each collection on the live server, which preflight mentions', async () => {
    await stage.verification(await stage.initialPoint(), async (prefix) => {
      expect(await leftOn(stage.client)).toEqual([`${prefix}docs`, `${prefix}images`])
      const { checks } = await stage.driver.preflight(contextFor())
      expect(checks).toContainEqual(expect.objectContaining({ name: 'copies', ok: false, required: false }))
    })
  })
})

it('memory use does not grow with the snapshot size during download and upload', async () => {
  await open()
  const script = join(import.meta.dirname, '../../support/qdrant-memory-probe.ts')
  const rss = async (mebibytes: number) =>
    Number((await run({ program: process.execPath, args: [script, stage.server.url, String(mebibytes)] })).stdout)
  const [little, much] = [await rss(20), await rss(240)]
  expect(much - little).toBeLessThan(120)
})

it('the configuration rejects url together with nodes, a key in the URL, and scratch.apiKey without scratch.url', () => {
  const problems = (config: Record<string, unknown>) => expect(() => qdrantConfig('http://a', '/tmp', config))
  problems({ nodes: ['http://b'] }).toThrow('either url or nodes')
  problems({ url: 'http://key@a:6333' }).toThrow('without a key')
  problems({ scratch: { apiKey: 'x' } }).toThrow('only with scratch.url')
})
