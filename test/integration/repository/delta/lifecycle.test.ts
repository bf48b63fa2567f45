/** Tests that the base of a delta is verified, replicated, retained, rotated and shown together with the delta. */
import { mkdir, mkdtemp, readFile, rm, writeFile } from 'node:fs/promises'
import { tmpdir } from 'node:os'
import { join } from 'node:path'
import { afterAll, beforeAll, expect, it, vi } from 'vitest'
import { markPointIfDamaged } from '../../../../activities/restore/mark-damaged-point.ts'
import type { AttemptContext } from '../../../../activities/runtime/heartbeat-context.ts'
import { createProgram } from '../../../../src/cli/program.ts'
import type { PointKind } from '../../../../src/core/points/ids.ts'
import { selectDefaultPoint } from '../../../../src/core/points/selection-rules.ts'
import { prepareDownload } from '../../../../src/restore/download/send-point.ts'
import { dataPrefix, manifestKey } from '../../../../src/repository/catalog/layout.ts'
import { createFolderStore } from '../../../../src/repository/stores/folder/store.ts'
import { readObject, type Store } from '../../../../src/repository/stores/store.ts'
import { renderKind } from '../../../../src/web/pages/recovery-points.ts'
import { openServices } from '../../../../workers/services.ts'
import { inActivity } from '../../../support/activity.ts'
import { type Identity, makeIdentity } from '../../../support/age.ts'
import { keysIn } from '../../../support/catalog.ts'
import { startTestsAt } from '../../../support/clock.ts'
import { createDeltaSource, source } from '../../../support/delta-source.ts'
import { createMemoryStore } from '../../../support/memory-store.ts'
import { catchStreams } from '../../../support/cli-streams.ts'

let dir: string
let identity: Identity
beforeAll(async () => {
  dir = await mkdtemp(join(tmpdir(), 'holdfast-deltas-'))
  identity = await makeIdentity(dir)
})
afterAll(() => rm(dir, { recursive: true, force: true }))
startTestsAt()

/** Opens a source with a full backup and a delta, in folder repositories. */
async function open(settings?: object, kind?: PointKind) {
  const root = await mkdtemp(join(dir, 'source-'))
  const openFolder = (name: string) => mkdir(join(root, name)).then(() => createFolderStore(join(root, name)))
  const orders = createDeltaSource({ identity, settings, hot: await openFolder('hot'), dr: await openFolder('dr') })
  return { ...orders, root, full: await orders.backUp(kind), delta: await orders.backUp(kind) }
}

async function flipLastByte(store: Store, key: string): Promise<void> {
  const bytes = await readObject(store, key)
  bytes.writeUInt8(255 - (bytes.at(-1) ?? 0), bytes.length - 1)
  await store.put(key, bytes, { ifAbsent: false })
}

it('the verification of a delta finds damage to its base, and a download is refused', async () => {
  const { hot, full, delta, verify, services, config } = await open()
  expect(await verify(delta.id, 'read')).toMatchObject({ ok: true })
  await flipLastByte(hot, full.key)
  expect(await verify(delta.id, 'read')).toMatchObject({ ok: false, failures: [expect.stringContaining(full.key)] })
  await hot.delete(full.key)
  expect(await verify(delta.id, 'list')).toMatchObject({
    ok: false,
    failures: [expect.stringContaining(`object data of ${full.id}`)],
  })
  const request = {
    source,
    id: delta.id,
    requestedBy: 'ana',
    authentication: 'token' as const,
    address: '::1',
    signal: new AbortController().signal,
  }
  await expect(prepareDownload(services, config, request)).rejects.toMatchObject({
    code: 'INTEGRITY',
    object: full.key,
  })
})

it('the chunk index survives the cleanup, and its loss affects no verification, replication or restore', async () => {
  const { hot, full, delta, verify, replicate, isRestorable, catalogOf } = await open()
  await catalogOf('hot').deleteAttemptLeftovers(source, full.id)
  expect(await hot.delete(full.chunkIndex?.key ?? '')).toBe('deleted')
  expect(await verify(full.id, 'read')).toMatchObject({ ok: true })
  expect(await replicate()).toEqual([])
  expect(await isRestorable(delta, 'dr')).toBe(true)
})

it('a restore that finds the base damaged marks it, so that the next restore skips all its deltas', async () => {
  const { hot, full: older, delta: intact, backUp, isRestorable, services, catalogOf } = await open()
  const [full, , delta] = [await backUp('full'), await backUp(), await backUp()]
  await flipLastByte(hot, full.key)
  const error = await isRestorable(delta).catch((error: unknown) => error)
  await markPointIfDamaged(services, { workflowId: 'w', runId: 'r' } as AttemptContext, error, {
    manifest: delta,
    isPlain: true,
  })
  expect(intact.parents).toEqual([older.id])
  expect(selectDefaultPoint(await catalogOf('hot').listPoints(source))?.id).toBe(intact.id)
})

it('a replica of the newest delta includes the base and its index, and a repair replaces a damaged base', async () => {
  const { hot, dr, full, delta, replicate, isRestorable, activities } = await open({
    replicas: [{ to: 'dr', newest: 1 }],
  })
  await replicate()
  expect(await keysIn(dr, dataPrefix(source, full.id))).toEqual(await keysIn(hot, dataPrefix(source, full.id)))
  await flipLastByte(dr, full.key)
  await inActivity(() => activities.replicatePoint({ source, to: 'dr', id: delta.id, isRepair: true }))
  expect(await isRestorable(delta, 'dr')).toBe(true)
})

it('a hold on a delta keeps its base in both repositories, and retention prunes both after the release', async () => {
  const { full, delta, backUp, replicate, prune, isRestorable, verify, activities } = await open(
    { retention: { keepLast: 1 } },
    'manual',
  )
  const hold = (held: boolean) =>
    activities.holdPoint({ source, id: delta.id, held, actor: 'ana', reason: 'audit', at: new Date().toISOString() })
  await hold(true)
  await replicate()
  const next = await backUp('full')
  await replicate()
  for (const repository of [undefined, 'dr']) {
    expect((await prune(repository)).sort()).toEqual([full.id, delta.id, next.id].sort())
    expect(await isRestorable(delta, repository)).toBe(true)
  }
  await expect(activities.checkDeletable({ source, id: full.id })).rejects.toThrow(`it is the base of ${delta.id}`)
  await hold(false)
  await replicate()
  for (const repository of [undefined, 'dr']) await verify(next.id, 'read', repository)
  expect([await prune(), await prune('dr')]).toEqual([[next.id], [next.id]])
})

it('retention reports the base of a locked delta as locked, and not as on hold', async () => {
  const hot = createMemoryStore()
  const { backUp, verify, activities } = createDeltaSource({ identity, hot, settings: { retention: { keepLast: 1 } } })
  const [full, delta, next] = [await backUp('manual'), await backUp('manual'), await backUp('full')]
  await verify(next.id, 'read')
  for (const { id } of [full, delta]) hot.locked.add(manifestKey(source, id))
  const report = await inActivity(async () => activities.deletePoints(await activities.planRetention({ source })))
  expect(report).toMatchObject({ locked: [delta.id, full.id], held: [] })
})

it('a delta and its base are readable with the new key alone after a rotation, also in a replica', async () => {
  const { delta, config, activities, replicate, isRestorable, catalogOf } = await open()
  await replicate()
  const next = await makeIdentity(dir, 'next')
  const both = join(dir, 'both.txt')
  await writeFile(both, [await readFile(identity.file), await readFile(next.file)])
  Object.assign(config.encryption, { recipients: [next.recipient], identityFile: both })
  expect(await inActivity(() => activities.rotateKeys({ source, dryRun: false }))).toMatchObject({
    rotated: 2,
    problems: [],
  })
  await replicate()
  config.encryption.identityFile = next.file
  expect([await isRestorable(delta), await isRestorable(delta, 'dr')]).toEqual([true, true])
  expect(await catalogOf('hot').findCommonRecipients(delta)).toContain(next.recipient)
})

/** Opens a source with a full backup and seven deltas. The last one builds on the fourth and the sixth. */
async function openChain(options: Partial<Parameters<typeof createDeltaSource>[0]> = {}) {
  const orders = createDeltaSource({ identity, ...options })
  const points: Awaited<ReturnType<typeof orders.backUp>>[] = []
  for (let number = 0; number <= 7; number++)
    points.push(await orders.backUp('manual', 10, undefined, number * 100_000))
  const newest = points[7] as (typeof points)[number]
  return { ...orders, points, newest, chain: points.filter((_, number) => [0, 4, 6, 7].includes(number)) }
}

it('retention, a hold and a replica keep the whole chain of a delta, and no other delta', async () => {
  const settings = { retention: { keepLast: 1 }, replicas: [{ to: 'dr', newest: 1 }] }
  const { newest, chain, backUp, replicate, prune, verify, isRestorable, activities, catalogOf } = await openChain({
    settings,
  })
  const ids = chain.map(({ id }) => id)
  await activities.holdPoint({
    source,
    id: newest.id,
    held: true,
    actor: 'ana',
    reason: 'audit',
    at: new Date().toISOString(),
  })
  expect(await replicate()).toEqual([])
  expect((await catalogOf('dr').listPoints(source)).map(({ id }) => id)).toEqual(ids)
  await expect(activities.checkDeletable({ source, id: ids[2] as string })).rejects.toThrow(
    `it is the base of ${newest.id}`,
  )

  const next = await backUp('full')
  await verify(next.id, 'read')
  expect((await prune()).sort()).toEqual([...ids, next.id].sort())
  expect([await isRestorable(newest), await isRestorable(newest, 'dr')]).toEqual([true, true])
})

it('the verification of a delta reads every object of its chain', async () => {
  const { hot, newest, chain, verify } = await openChain()
  for (const { key } of chain) {
    await flipLastByte(hot, key)
    expect(await verify(newest.id, 'read')).toMatchObject({
      ok: false,
      failures: expect.arrayContaining([expect.stringContaining(key)]),
    })
    await flipLastByte(hot, key)
  }
  expect(await verify(newest.id, 'read')).toMatchObject({ ok: true })
})

it('a whole chain is readable with the new key alone after a rotation', async () => {
  const { newest, config, activities, isRestorable } = await openChain()
  const next = await makeIdentity(dir, 'after-chain')
  const both = join(dir, 'both-chain.txt')
  await writeFile(both, [await readFile(identity.file), await readFile(next.file)])
  Object.assign(config.encryption, { recipients: [next.recipient], identityFile: both })
  await inActivity(() => activities.rotateKeys({ source, dryRun: false }))
  config.encryption.identityFile = next.file
  expect(await isRestorable(newest)).toBe(true)
})

it('a delta extends the object locks of its whole chain', async () => {
  const locked = new Set<string>()
  const locks: Store['locks'] = {
    isLocked: async () => false,
    getDefault: async () => ({ days: 30, mode: 'COMPLIANCE' }),
    set: async (key) => void locked.add(key),
  }
  const { backUp, points } = await openChain({ hot: { ...createMemoryStore(), locks } })
  const eighth = await backUp()
  locked.clear()
  await backUp()
  expect([...locked].sort()).toEqual(
    [points[0], eighth].flatMap((link) => [link?.key, manifestKey(source, link?.id ?? '')]).sort(),
  )
})

it('a backup that takes days extends the locks of its base again before it is published', async () => {
  const locked = new Map<string, number>()
  const locks: Store['locks'] = {
    isLocked: async () => false,
    getDefault: async () => ({ days: 30, mode: 'COMPLIANCE' }),
    set: async (key, { until }) => void locked.set(key, until.getTime()),
  }
  const { backUp, state } = createDeltaSource({ identity, hot: { ...createMemoryStore(), locks } })
  const full = await backUp()
  state.beforePublish = async () => vi.setSystemTime(Date.now() + 3 * 86_400_000)
  await backUp()
  expect(locked.get(full.key)).toBeGreaterThan(Date.now() + 30 * 86_400_000)
})

it('the command line and the page name the base of a delta', async () => {
  const { root, config, full, delta, catalogOf } = await open()
  const repositories = { hot: { type: 'folder', path: join(root, 'hot') } }
  const sources = { orders: { driver: 'files', root: '/srv/orders', repository: 'hot' } }
  const file = join(root, 'holdfast.yaml')
  await writeFile(
    file,
    JSON.stringify({ repositories, encryption: config.encryption, signing: config.signing, sources }),
  )
  const print = async (...args: string[]) => {
    const streams = catchStreams()
    const entryPoints = {
      serve: async () => {},
      up: async () => {},
      openServices: async (own: typeof config) => openServices(own),
    }
    await createProgram(entryPoints, streams).run(['--config', file, 'point', ...args])
    return streams.stdout
  }
  expect(await print('list')).toMatch(new RegExp(`delta of\n[^]*${delta.id} .* ${full.id}\n`))
  expect(await print('show', source, delta.id)).toContain(`delta of ${full.id}; a restore reads 1.1 MB`)
  expect(await print('show', source, full.id)).toContain(`base of ${delta.id}`)
  const kinds = (await catalogOf('hot').listPoints(source)).map(renderKind)
  expect(kinds).toEqual(['Scheduled', expect.stringContaining(`delta of ${full.id}`)])
})
