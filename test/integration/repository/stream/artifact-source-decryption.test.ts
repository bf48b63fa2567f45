import { randomBytes } from 'node:crypto'
import { mkdtemp, rm } from 'node:fs/promises'
import { tmpdir } from 'node:os'
import { join } from 'node:path'
import { Readable } from 'node:stream'
import { afterAll, beforeAll, describe, expect, it } from 'vitest'
import type { Artifact } from '../../../../src/core/records/schemas.ts'
import { createArtifactSink } from '../../../../src/repository/stream/artifact-sink.ts'
import { checkDecryptable } from '../../../../src/repository/stream/artifact-source.ts'
import { createMemoryStore, type MemoryStore } from '../../../support/memory-store.ts'
import { readObject, type StoreReader } from '../../../../src/repository/stores/store.ts'
import { type Identity, makeIdentity } from '../../../support/age.ts'

const CHUNK = 64 * 1024
let dir: string
let identity: Identity
let stranger: Identity
let store: MemoryStore
let artifact: Artifact
let given = 0

beforeAll(async () => {
  dir = await mkdtemp(join(tmpdir(), 'holdfast-open-'))
  identity = await makeIdentity(dir)
  stranger = await makeIdentity(dir, 'stranger.txt')
  store = createMemoryStore()
  const sink = createArtifactSink({ store, prefix: 'p/', attempt: 1, recipients: [identity.recipient] })
  artifact = await sink.storeBytes({
    part: 'database',
    role: 'database',
    required: true,
    bytes: randomBytes(20_000_000),
  })
})
afterAll(() => rm(dir, { recursive: true, force: true }))

/** Returns a reader that serves the object in chunks and counts them in `given`. */
const inPieces = (damagedFrom = Number.POSITIVE_INFINITY): StoreReader => ({
  ...store,
  get: async (key) => {
    const body = Buffer.from(await readObject(store, key))
    if (damagedFrom < body.length) body.fill(0, damagedFrom, damagedFrom + 16)
    given = 0
    const pieces = function* () {
      for (let at = 0; at < body.length; at += CHUNK) {
        given += 1
        yield body.subarray(at, at + CHUNK)
      }
    }
    return Readable.from(pieces(), { objectMode: false })
  },
})
const all = () => Math.ceil(artifact.storedBytes / CHUNK)

describe('checkDecryptable', () => {
  it('reads a small artifact completely, and only the beginning of a large one', async () => {
    const options = { store: inPieces(), identityFile: identity.file }
    expect(await checkDecryptable(artifact, options)).toBe('whole')
    expect(given).toBe(all())
    expect(await checkDecryptable(artifact, { ...options, wholeUpTo: 1 })).toBe('beginning')
    expect(given).toBeLessThan(all())
  })

  it.each([1, undefined])('fails with KEY_WRONG for the wrong key (wholeUpTo: %s)', async (wholeUpTo) => {
    const options = { store: inPieces(), identityFile: stranger.file, ...(wholeUpTo !== undefined && { wholeUpTo }) }
    await expect(checkDecryptable(artifact, options)).rejects.toMatchObject({ code: 'KEY_WRONG', object: artifact.key })
  })

  it('fails with INTEGRITY if the beginning is corrupt, even in a partial read', async () => {
    const options = { store: inPieces(1000), identityFile: identity.file, wholeUpTo: 1 }
    await expect(checkDecryptable(artifact, options)).rejects.toMatchObject({ code: 'INTEGRITY', object: artifact.key })
  })
})
