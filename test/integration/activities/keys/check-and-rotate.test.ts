/**
 * Tests key rotation and key checks for recovery points that exist only as replicas or are in an archive storage class.
 */
import { mkdtemp, readFile, rm, writeFile } from 'node:fs/promises'
import { tmpdir } from 'node:os'
import { join } from 'node:path'
import { afterAll, beforeAll, beforeEach, describe, expect, it } from 'vitest'
import { createKeyActivities } from '../../../../activities/keys/check-and-rotate.ts'
import { createStorageClassActivities } from '../../../../activities/retention/move-storage-class.ts'
import type { Services } from '../../../../activities/runtime/services.ts'
import { dataPrefix } from '../../../../src/repository/catalog/layout.ts'
import { parseConfig } from '../../../../src/config/load.ts'
import { HoldfastError } from '../../../../src/core/errors.ts'
import { isArchiveClass, type StorageClass } from '../../../../src/core/retention/storage-classes.ts'
import { createArtifactSink } from '../../../../src/repository/stream/artifact-sink.ts'
import { createMemoryStore } from '../../../support/memory-store.ts'
import type { Store } from '../../../../src/repository/stores/store.ts'
import { inActivity } from '../../../support/activity.ts'
import { type Identity, makeIdentity } from '../../../support/age.ts'
import { catalogOn, manifestOf } from '../../../support/catalog.ts'

const [OLD, MIDDLE, YOUNG] = ['20250118_214530_manual', '20250218_214530_manual', '20250318_214530_manual'] as const
let dir: string
let old: Identity
let next: Identity
let third: Identity
beforeAll(async () => {
  dir = await mkdtemp(join(tmpdir(), 'holdfast-keys-of-copies-'))
  ;[old, next, third] = [
    await makeIdentity(dir, 'old'),
    await makeIdentity(dir, 'next'),
    await makeIdentity(dir, 'third'),
  ]
})
afterAll(() => rm(dir, { recursive: true, force: true }))

/** IDs of the recovery points whose objects cannot be read without retrieval. */
let archived: Set<string>
/** If true, objects are locked and cannot change storage class. */
let locked: boolean
let stores: Record<'hot' | 'dr', Store>
beforeEach(() => {
  archived = new Set()
  locked = false
  stores = { hot: createMemoryStore(), dr: archiving(createMemoryStore()) }
})

function archiving(store: Store): Store {
  const isCold = (key: string) => [...archived].some((id) => key.startsWith(dataPrefix('orders', id)))
  return {
    ...store,
    async *list(prefix) {
      for await (const info of store.list(prefix)) yield isCold(info.key) ? { ...info, storageClass: 'GLACIER' } : info
    },
    async get(key, options) {
      if (isCold(key)) throw new HoldfastError('POINT_ARCHIVED', `${key} is archived`, { object: key })
      return store.get(key, options)
    },
    classes: {
      async moveTo(key, storageClass) {
        if (isCold(key)) return 'there'
        if (locked) return 'locked'
        if (isArchiveClass(storageClass)) archived.add(key.split('/')[3] ?? '')
        return 'moved'
      },
      retrieve: async () => {},
    },
  }
}

const take = (id: string, ...repositories: ('hot' | 'dr')[]) =>
  takeFor(id, { actual: [old], recorded: [old] }, repositories)

/** Stores a recovery point that is encrypted for the `actual` keys, with a manifest that names the `recorded` keys. */
async function takeFor(
  id: string,
  keys: Record<'actual' | 'recorded', Identity[]>,
  repositories: ('hot' | 'dr')[] = ['hot'],
): Promise<void> {
  for (const repository of repositories) {
    const store = stores[repository]
    const sink = createArtifactSink({
      store,
      prefix: dataPrefix('orders', id),
      attempt: 1,
      recipients: keys.actual.map(({ recipient }) => recipient),
    })
    const artifact = await sink.storeBytes({
      part: 'database',
      role: 'database',
      required: true,
      bytes: Buffer.from(`of ${id}`),
    })
    await catalogOn(store).publishManifest(
      manifestOf('orders', id, [artifact], {
        encryption: { recipients: keys.recorded.map(({ recipient }) => recipient) },
      }),
    )
  }
}

function worker(recipient: Identity, identity: Pick<Identity, 'file'>) {
  const config = parseConfig(
    `
repositories: { hot: { type: folder, path: /hot }, dr: { type: folder, path: /dr } }
encryption: { recipients: [${recipient.recipient}], identityFile: ${identity.file} }
signing: { keyId: a, publicKeys: { a: QQ== } }
sources: { orders: { driver: files, root: /srv, repository: hot, replicas: [dr] } }
`,
    'holdfast.yaml',
  )
  const of = (repository: string) => stores[repository as 'hot' | 'dr']
  const services = {
    config,
    store: async (name: string) => of(name),
    catalog: async (name: string) => catalogOn(of(name)),
  }
  const keys = createKeyActivities(services as unknown as Services)
  const moves = createStorageClassActivities(services as unknown as Services)
  return {
    rotate: (dryRun = false, retrieve = false) =>
      inActivity(() => keys.rotateKeys({ source: 'orders', dryRun, retrieve })),
    move: (id: string, storageClass: StorageClass) =>
      inActivity(() => moves.movePoints({ source: 'orders', repository: 'dr', transitions: [{ id, storageClass }] })),
    check: () => inActivity(() => keys.checkKeys({ source: 'orders' })),
  }
}
const notesIn = async (repository: 'hot' | 'dr', id: string) =>
  (await catalogOn(stores[repository]).listKeyRotations('orders', id)).length

describe('a recovery point that exists only as a replica', () => {
  it('has its key rotated in the replica repository, and other recovery points only in the primary repository', async () => {
    await take(OLD, 'dr')
    await take(YOUNG, 'hot', 'dr')
    const expected = {
      points: 2,
      rotated: 2,
      ids: [YOUNG, OLD],
      problems: [],
      formerRecipients: { [old.recipient]: 2 },
    }
    expect(await worker(next, old).rotate(true)).toMatchObject(expected)
    expect(await worker(next, old).rotate()).toMatchObject(expected)
    expect([await notesIn('dr', OLD), await notesIn('hot', YOUNG), await notesIn('dr', YOUNG)]).toEqual([1, 1, 0])
    expect(await worker(next, old).rotate()).toMatchObject({ points: 2, rotated: 0 })
  })

  it('is decrypted by the key check, which names the repository if decryption fails', async () => {
    await take(OLD, 'dr')
    await take(YOUNG, 'hot')
    const replicas = [{ repository: 'dr', point: OLD, part: 'database', extent: 'whole' }]
    expect(await worker(old, old).check()).toEqual({
      source: 'orders',
      point: YOUNG,
      part: 'database',
      extent: 'whole',
      replicas,
    })
    await worker(next, old).rotate()
    expect(await worker(next, next).check()).toMatchObject({ point: YOUNG, replicas })
    await take(MIDDLE, 'dr')
    await catalogOn(stores.dr).deletePoint('orders', OLD)
    await expect(worker(next, next).check()).rejects.toMatchObject({
      code: 'KEY_WRONG',
      message: expect.stringContaining('in dr'),
      next: expect.stringContaining('holdfast point replicate orders --to dr'),
    })
  })
})

describe('a recovery point in an archive class', () => {
  it('does not block rotation of others, and is reported with the command that retrieves it', async () => {
    await take(OLD, 'dr')
    await take(MIDDLE, 'dr')
    archived.add(OLD)
    const report = await worker(next, old).rotate()
    expect(report).toMatchObject({ points: 2, rotated: 1, ids: [MIDDLE] })
    expect(report.problems).toEqual([
      { id: OLD, repository: 'dr', code: 'POINT_ARCHIVED', message: expect.stringContaining('archive storage class') },
    ])
    expect(report.problems[0]?.message).toContain('holdfast keys rotate orders --retrieve')
    const asked = await worker(next, old).rotate(false, true)
    expect(asked).toMatchObject({
      rotated: 0,
      problems: [],
      toRetrieve: [{ id: OLD, repository: 'dr', archived: 'GLACIER' }],
    })
    archived.clear()
    expect(await worker(next, old).rotate()).toMatchObject({ rotated: 1, ids: [OLD], problems: [] })
  })

  it('needs no retrieval for rotation if it has a key record from an earlier rotation', async () => {
    await take(OLD, 'dr')
    await worker(next, old).rotate()
    archived.add(OLD)
    expect(await worker(third, next).rotate()).toMatchObject({ rotated: 1, ids: [OLD], problems: [] })
    expect(await catalogOn(stores.dr).listKeyRotations('orders', OLD)).toMatchObject([
      { recipients: [next.recipient] },
      { recipients: [third.recipient] },
    ])
  })

  it('needs no retrieval for rotation if retention archived it, because its headers were saved first', async () => {
    for (const id of [OLD, MIDDLE]) await take(id, 'dr')
    const { move, rotate } = worker(next, old)
    await move(OLD, 'STANDARD_IA')
    expect(await notesIn('dr', OLD)).toBe(0)
    for (const objects of [0, 1, 0]) {
      // The key record is written only once, however often the move is retried.
      locked = objects === 0
      expect([await move(MIDDLE, 'GLACIER'), await notesIn('dr', MIDDLE)]).toMatchObject([{ objects }, 1])
    }
    expect(archived).toEqual(new Set([MIDDLE]))
    expect(await rotate()).toMatchObject({ points: 2, rotated: 2, problems: [] })
    expect((await catalogOn(stores.dr).listKeyRotations('orders', MIDDLE)).map(({ recipients }) => recipients)).toEqual(
      [[old.recipient], [next.recipient]],
    )
    archived.clear()
    expect(await worker(next, next).check()).toMatchObject({ replicas: [{ point: OLD }] })
    await catalogOn(stores.dr).deletePoint('orders', OLD)
    expect(await worker(next, next).check()).toMatchObject({ replicas: [{ point: MIDDLE, extent: 'whole' }] })
  })

  it('is skipped and counted by the key check, which decrypts the oldest readable recovery point', async () => {
    await take(OLD, 'dr')
    await take(MIDDLE, 'dr')
    archived.add(OLD)
    expect(await worker(old, old).check()).toMatchObject({
      replicas: [{ repository: 'dr', point: MIDDLE, archived: 1 }],
    })
    archived.add(MIDDLE)
    expect(await worker(old, old).check()).toEqual({ source: 'orders', replicas: [{ repository: 'dr', archived: 2 }] })
  })
})

describe('a recovery point that is not the oldest', () => {
  const namesIt = { code: 'KEY_WRONG', message: expect.stringContaining(YOUNG) }
  let both: { file: string }
  beforeEach(async () => {
    both = { file: join(dir, 'both.txt') }
    await writeFile(both.file, (await readFile(old.file, 'utf8')) + (await readFile(next.file, 'utf8')))
    await takeFor(OLD, { actual: [next], recorded: [next] })
  })

  it('fails the check if the worker cannot decrypt it', async () => {
    await take(YOUNG, 'hot')
    await expect(worker(next, next).check()).rejects.toMatchObject(namesIt)
    await worker(next, both).check()
  })

  it('fails the check and the rotation if the key in its manifest does not open it', async () => {
    await takeFor(YOUNG, { actual: [old], recorded: [next] })
    await expect(worker(next, next).check()).rejects.toMatchObject(namesIt)
    expect(await worker(next, next).rotate()).toMatchObject({ problems: [{ id: YOUNG, code: 'KEY_WRONG' }] })
  })

  it('fails the check while only an earlier key opens it, and is repaired by one rotation', async () => {
    await takeFor(YOUNG, { actual: [old], recorded: [next] })
    await expect(worker(next, both).check()).rejects.toMatchObject(namesIt)
    expect(await worker(next, both).rotate()).toMatchObject({ ids: [YOUNG], formerRecipients: { [old.recipient]: 1 } })
    expect(await worker(next, both).rotate()).toMatchObject({ rotated: 0 })
    await worker(next, next).check()
  })

  it('is rotated if its header has fewer keys than its manifest', async () => {
    await takeFor(YOUNG, { actual: [next], recorded: [next, third] })
    expect(await worker(third, next).rotate(true)).toMatchObject({ ids: [OLD, YOUNG] })
  })
})
