/** Tests key rotation records: who can decrypt a recovery point, and how the records are validated and deleted. */
import { mkdtemp, rm, writeFile } from 'node:fs/promises'
import { tmpdir } from 'node:os'
import { join } from 'node:path'
import { afterAll, beforeAll, beforeEach, describe, expect, it } from 'vitest'
import type { Catalog } from '../../../../src/repository/catalog/catalog.ts'
import { dataPrefix, rotationsPrefix } from '../../../../src/repository/catalog/layout.ts'
import { listPointRecipients, listOwnEncryptedArtifacts } from '../../../../src/repository/catalog/annotations.ts'
import type { Artifact, KeyRotationRecord, Manifest } from '../../../../src/core/records/schemas.ts'
import { createArtifactSink } from '../../../../src/repository/stream/artifact-sink.ts'
import {
  buildAgeHeader,
  readAgeHeader,
  readAgeIdentities,
  unwrapFileKey,
} from '../../../../src/repository/stream/key-rotation.ts'
import { createArtifactSource, readAndDiscardArtifact } from '../../../../src/repository/stream/artifact-source.ts'
import { createMemoryStore, type MemoryStore } from '../../../support/memory-store.ts'
import { readObject } from '../../../../src/repository/stores/store.ts'
import { type Identity, makeIdentity } from '../../../support/age.ts'
import { catalogOn, keysIn, manifestOf, stranger } from '../../../support/catalog.ts'

const ID = '20251018_214530_manual'
const CHILD = '20251019_214530_incremental'
const TEXT = 'what was written down\n'.repeat(20_000)
let dir: string
let old: Identity
let next: Identity
let other: Identity
let store: MemoryStore
let catalog: Catalog
let artifact: Artifact
let manifest: Manifest

beforeAll(async () => {
  dir = await mkdtemp(join(tmpdir(), 'holdfast-rotated-'))
  const named = (name: string) => makeIdentity(dir, name)
  ;[old, next, other] = [await named('old'), await named('next'), await named('other')]
})
afterAll(() => rm(dir, { recursive: true, force: true }))
beforeEach(async () => {
  store = createMemoryStore()
  catalog = catalogOn(store)
  artifact = await stored(ID, 'database')
  manifest = manifestOf('orders', ID, [artifact], { encryption: { recipients: [old.recipient] } })
  await catalog.publishManifest(manifest)
})

async function stored(id: string, part: string): Promise<Artifact> {
  const sink = createArtifactSink({ store, prefix: dataPrefix('orders', id), attempt: 1, recipients: [old.recipient] })
  return sink.storeBytes({ part, role: part, required: true, bytes: Buffer.from(TEXT) })
}

async function noteFor(
  recipients: string[],
  at = '2026-01-02T03:04:05.678Z',
  from = artifact,
): Promise<KeyRotationRecord> {
  const fileKey = unwrapFileKey(await readAgeHeader(store, from.key), await readAgeIdentities(old.file), from.key)
  if (!fileKey) throw new Error('not opened')
  const headers = [{ key: from.key, header: buildAgeHeader(fileKey, recipients).toString() }]
  return {
    format: 'holdfast/v1',
    type: 'keys',
    source: 'orders',
    id: ID,
    at,
    recipients,
    headers,
    workflowId: 'rotate',
    runId: 'run',
  }
}

/** Returns the artifact's content, decrypted with this identity. */
async function readBy({ file }: Identity, wanted = artifact): Promise<string> {
  const source = createArtifactSource({ store, identityFile: file, findHeaders: catalog.headers() })
  const chunks: Buffer[] = []
  for await (const chunk of await source.read(wanted)) chunks.push(chunk as Buffer)
  return Buffer.concat(chunks).toString()
}
const WRONG = { code: 'KEY_WRONG', object: expect.stringContaining('database') }

describe('a key rotation record', () => {
  it('lets its recipients decrypt the recovery point, and the original recipients still can', async () => {
    await expect(readBy(next)).rejects.toMatchObject(WRONG)
    await catalog.addKeyRotation(await noteFor([next.recipient]))
    expect(await readBy(next)).toBe(TEXT)
    expect(await readBy(old)).toBe(TEXT)
    await expect(readBy(other)).rejects.toMatchObject(WRONG)
  })

  it('stays valid after a later rotation', async () => {
    await catalog.addKeyRotation(await noteFor([next.recipient]))
    await catalog.addKeyRotation(await noteFor([other.recipient], '2026-02-02T03:04:05.678Z'))
    expect(await readBy(next)).toBe(TEXT)
    expect(await readBy(other)).toBe(TEXT)
    expect(listPointRecipients(manifest, await catalog.listKeyRotations('orders', ID))).toEqual([
      old.recipient,
      next.recipient,
      other.recipient,
    ])
  })

  it('also applies to objects that a later recovery point shares', async () => {
    const own = await stored(CHILD, 'added')
    const child = manifestOf('orders', CHILD, [artifact, own], { parents: [ID] })
    expect(listOwnEncryptedArtifacts(child)).toEqual([own])
    await catalog.addKeyRotation(await noteFor([next.recipient]))
    expect(await readBy(next, child.artifacts[0])).toBe(TEXT)
    await expect(readBy(next, own)).rejects.toMatchObject({ code: 'KEY_WRONG', object: own.key })
  })

  it('does not bypass the integrity check against the manifest', async () => {
    await catalog.addKeyRotation(await noteFor([next.recipient]))
    await readAndDiscardArtifact(store, artifact, { identityFile: next.file, findHeaders: catalog.headers() })
    const body = Buffer.from(await readObject(store, artifact.key))
    body[body.length - 20] = (body[body.length - 20] as number) ^ 1
    store.overwrite(artifact.key, body)
    const unseen = {
      ...store,
      head: async (key: string) => ({ key, size: artifact.storedBytes, modified: new Date() }),
    }
    const reading = readAndDiscardArtifact(unseen, artifact, {
      identityFile: next.file,
      findHeaders: catalog.headers(),
    })
    await expect(reading).rejects.toMatchObject({ code: 'INTEGRITY', object: artifact.key })
  })

  it('is read only once, and not at all if the original header can be decrypted', async () => {
    await catalog.addKeyRotation(await noteFor([next.recipient]))
    const asked: string[] = []
    const log = (key: string, options?: object) => {
      asked.push(key)
      return store.get(key, options)
    }
    const counting = { ...store, get: log }
    const findHeaders = catalogOn(counting).headers()
    const notes = () => asked.filter((key) => key.startsWith(rotationsPrefix('orders', ID))).length
    await readAndDiscardArtifact(store, artifact, { identityFile: old.file, findHeaders })
    expect(notes()).toBe(0)
    await readAndDiscardArtifact(store, artifact, { identityFile: next.file, findHeaders })
    await readAndDiscardArtifact(store, artifact, { identityFile: next.file, findHeaders })
    expect(notes()).toBe(1)
  })

  it('is rejected for a recovery point that does not exist', async () => {
    const note = { ...(await noteFor([next.recipient])), id: CHILD }
    await expect(catalog.addKeyRotation(note)).rejects.toMatchObject({ code: 'NOT_FOUND', object: CHILD })
  })
})

describe('an untrusted key rotation record', () => {
  it('does not block other identities, and is reported if no other header can be decrypted', async () => {
    const planted = await catalogOn(store, stranger).addKeyRotation(
      await noteFor([other.recipient], '2026-03-02T03:04:05.678Z'),
    )
    expect(await readBy(old)).toBe(TEXT)
    await expect(readBy(other)).rejects.toMatchObject({ code: 'SIGNATURE_INVALID', object: planted })
    await catalog.addKeyRotation(await noteFor([next.recipient]))
    expect(await readBy(next)).toBe(TEXT)
    await expect(catalog.listKeyRotations('orders', ID)).rejects.toMatchObject({ code: 'SIGNATURE_INVALID' })
  })

  it('causes INTEGRITY if its timestamp differs from its object key', async () => {
    const elsewhere = await catalog.addKeyRotation(await noteFor([next.recipient]))
    await store.put(elsewhere.replace('20260102', '20270102'), Buffer.from(await text(elsewhere)), { ifAbsent: true })
    await expect(catalog.listKeyRotations('orders', ID)).rejects.toMatchObject({
      code: 'INTEGRITY',
      message: expect.stringContaining('its time is 2026'),
    })
  })
})

describe('a recovery point with rotated keys', () => {
  it('keeps its rotation records during cleanup, and they are deleted with it', async () => {
    const key = await catalog.addKeyRotation(await noteFor([next.recipient]))
    await catalog.deleteAttemptLeftovers('orders', ID)
    expect(await keysIn(store)).toContain(key)
    const { deleted } = await catalog.deletePoint('orders', ID)
    expect(deleted).toContain(key)
    expect(deleted[0]).toMatch(/manifest\.json$/)
    expect(await keysIn(store)).toEqual([])
  })

  it('fails with KEY_WRONG if the identity file is invalid', async () => {
    await catalog.addKeyRotation(await noteFor([next.recipient]))
    const file = join(dir, 'nonsense')
    await writeFile(file, 'nonsense\n')
    await expect(readBy({ file, recipient: '' })).rejects.toMatchObject({ code: 'KEY_WRONG' })
  })
})

const text = async (key: string): Promise<string> => (await readObject(store, key)).toString()
