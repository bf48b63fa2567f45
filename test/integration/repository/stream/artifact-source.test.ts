import { mkdir, mkdtemp, readFile, readdir, rm, writeFile } from 'node:fs/promises'
import { tmpdir } from 'node:os'
import { join } from 'node:path'
import { Readable } from 'node:stream'
import { afterAll, beforeAll, beforeEach, describe, expect, it } from 'vitest'
import type { Artifact } from '../../../../src/core/records/schemas.ts'
import { createArtifactSink } from '../../../../src/repository/stream/artifact-sink.ts'
import { createArtifactSource, readAndDiscardArtifact } from '../../../../src/repository/stream/artifact-source.ts'
import type { Command } from '../../../../src/util/process/command.ts'
import { run } from '../../../../src/util/process/run.ts'
import { createMemoryStore, type MemoryStore } from '../../../support/memory-store.ts'
import { readObject, type StoreReader } from '../../../../src/repository/stores/store.ts'
import { type Identity, makeIdentity } from '../../../support/age.ts'

const shell = (script: string): Command => ({ program: 'sh', args: ['-c', script] })
const TEXT = shell('seq 1 300000')

let dir: string
let identity: Identity
let stranger: Identity
let store: MemoryStore
let artifact: Artifact
beforeAll(async () => {
  dir = await mkdtemp(join(tmpdir(), 'holdfast-read-'))
  identity = await makeIdentity(dir)
  stranger = await makeIdentity(dir, 'stranger.txt')
})
afterAll(() => rm(dir, { recursive: true, force: true }))
beforeEach(async () => {
  store = createMemoryStore()
  artifact = await sink().store({ part: 'database', role: 'database', required: true, stages: [TEXT] })
})

const sink = () => createArtifactSink({ store, prefix: 'p/', attempt: 1, recipients: [identity.recipient] })
const source = (reader: StoreReader = store, identityFile: string | undefined = identity.file) =>
  createArtifactSource({ store: reader, identityFile })

async function damage(change: (body: Buffer) => Buffer): Promise<void> {
  store.overwrite(artifact.key, change(Buffer.from(await readObject(store, artifact.key))))
}
const flip = (at: (length: number) => number) =>
  damage((body) => {
    const index = at(body.length)
    body[index] = (body[index] as number) ^ 1
    return body
  })
/** Returns a reader whose metadata matches the manifest, so that corruption is detected only by reading. */
const unseen = (): StoreReader => ({
  ...store,
  head: async (key) => ({ key, size: artifact.storedBytes, modified: new Date() }),
})

describe('an intact artifact', () => {
  it('can be piped to a program', async () => {
    const file = join(dir, 'fed')
    await source().feed(artifact, shell(`cat > ${file}`))
    expect(await readFile(file, 'utf8')).toBe((await run(TEXT)).stdout)
  })

  it('can be written to a file or read as a stream', async () => {
    const file = join(dir, 'written')
    await source().toFile(artifact, file)
    const chunks: Buffer[] = []
    for await (const chunk of await source().read(artifact)) chunks.push(chunk as Buffer)
    expect(Buffer.concat(chunks).equals(await readFile(file))).toBe(true)
    expect(await readFile(file, 'utf8')).toBe((await run(TEXT)).stdout)
  })

  it('reports its stored and plain sizes when read back', async () => {
    expect(await readAndDiscardArtifact(store, artifact, { identityFile: identity.file })).toEqual({
      storedBytes: artifact.storedBytes,
      plainBytes: (await run(TEXT)).stdout.length,
    })
  })

  it('needs no key if it is unencrypted', async () => {
    const open = await createArtifactSink({ store, prefix: 'q/', attempt: 1, recipients: [] }).store({
      part: 'x',
      role: 'x',
      required: true,
      stages: [TEXT],
    })
    await createArtifactSource({ store }).feed(open, shell('cat > /dev/null'))
  })
})

describe('an identity file', () => {
  it('with another key fails with KEY_WRONG', async () => {
    await expect(source(store, stranger.file).feed(artifact, shell('cat > /dev/null'))).rejects.toMatchObject({
      code: 'KEY_WRONG',
      object: artifact.key,
    })
    await expect(readAndDiscardArtifact(store, artifact, { identityFile: stranger.file })).rejects.toMatchObject({
      code: 'KEY_WRONG',
    })
  })

  it.each([
    ['other text', (file: string) => writeFile(file, 'not a key\n')],
    ['an empty file', (file: string) => writeFile(file, '')],
    ['a folder', (file: string) => mkdir(file)],
  ])('that is %s fails with KEY_WRONG instead of INTEGRITY', async (name, create) => {
    const file = join(dir, name)
    await create(file)
    await expect(source(store, file).feed(artifact, shell('cat > /dev/null'))).rejects.toMatchObject({
      code: 'KEY_WRONG',
    })
  })

  it('that is missing fails with KEY_MISSING and names the file', async () => {
    await expect(source(store, join(dir, 'none')).feed(artifact, shell('cat'))).rejects.toMatchObject({
      code: 'KEY_MISSING',
      object: join(dir, 'none'),
    })
    await expect(createArtifactSource({ store }).feed(artifact, shell('cat'))).rejects.toMatchObject({
      code: 'KEY_MISSING',
      object: artifact.key,
    })
  })
})

describe('reading an artifact fails with INTEGRITY', () => {
  const consume = shell('cat > /dev/null; exit 0')
  const refused = async (reader: StoreReader = store) =>
    expect(source(reader).feed(artifact, consume)).rejects.toMatchObject({ code: 'INTEGRITY', object: artifact.key })

  it('if a bit of the payload is flipped', async () => {
    await flip((length) => length - 200)
    await refused()
    await refused(unseen())
    await expect(readAndDiscardArtifact(unseen(), artifact, { identityFile: identity.file })).rejects.toMatchObject({
      code: 'INTEGRITY',
    })
  })

  it('if a bit of the header is flipped, although age reports a wrong key', async () => {
    // The artifact is large enough that age exits long before the download ends.
    artifact = await createArtifactSink({
      store,
      prefix: 'large/',
      attempt: 1,
      recipients: [identity.recipient],
    }).store({
      part: 'database',
      role: 'database',
      required: true,
      stages: [shell('head -c 20M /dev/urandom')],
    })
    await flip(() => 60)
    await refused(unseen())
  })

  it('if the object is truncated', async () => {
    await damage((body) => body.subarray(0, body.length - 70_000))
    await refused()
    await refused(unseen())
  })

  it('if the object is missing', async () => {
    await store.delete(artifact.key)
    await refused()
  })

  it('if another valid object replaces it, although every program exits with 0', async () => {
    const other = await createArtifactSink({
      store,
      prefix: 'other/',
      attempt: 1,
      recipients: [identity.recipient],
    }).store({
      part: 'database',
      role: 'database',
      required: true,
      stages: [shell('seq 300001 600000')],
    })
    store.overwrite(artifact.key, await readObject(store, other.key))
    await refused()
    artifact = { ...artifact, storedBytes: other.storedBytes }
    await refused(unseen())
  })

  it('and leaves no partial output file', async () => {
    await flip((length) => length - 200)
    const file = join(dir, 'damaged')
    await expect(source(unseen()).toFile(artifact, file)).rejects.toMatchObject({ code: 'INTEGRITY' })
    expect((await readdir(dir)).filter((name) => name.startsWith('damaged'))).toEqual([])
  })
})

describe('an interrupted download', () => {
  /** The first `times` requests each return `bytes` bytes and then fail. */
  function breaking(times: number, bytes: number): { reader: StoreReader; starts: number[] } {
    const starts: number[] = []
    const reader: StoreReader = {
      ...store,
      async get(key, options = {}) {
        const start = options.start ?? 0
        starts.push(start)
        if (starts.length > times) return store.get(key, options)
        const body = (await readObject(store, key)).subarray(start, start + bytes)
        return Readable.from(
          (async function* () {
            yield body
            throw new Error('the connection was reset')
          })(),
          { objectMode: false },
        )
      },
    }
    return { reader, starts }
  }

  it('resumes at the byte where it stopped', async () => {
    const { reader, starts } = breaking(3, 40_000)
    const file = join(dir, 'resumed')
    await source(reader).toFile(artifact, file)
    expect(starts).toEqual([0, 40_000, 80_000, 120_000])
    expect(await readFile(file, 'utf8')).toBe((await run(TEXT)).stdout)
  })

  it('fails with STORE_UNREACHABLE after the resume limit', async () => {
    const { reader, starts } = breaking(1_000, 10)
    await expect(
      createArtifactSource({ store: reader, identityFile: identity.file, resumes: 3 }).feed(
        artifact,
        shell('cat > /dev/null'),
      ),
    ).rejects.toMatchObject({ code: 'STORE_UNREACHABLE', object: artifact.key })
    expect(starts).toEqual([0, 10, 20, 30])
  })
})

it('reports the exit code of a consumer that fails', async () => {
  await expect(
    source().feed(artifact, shell('cat > /dev/null; echo no room for this >&2; exit 4')),
  ).rejects.toMatchObject({
    code: 'PROCESS_FAILED',
    details: { exitCode: 4 },
  })
})

it('reports the error of a consumer that fails immediately, not the broken pipes upstream', async () => {
  for (let round = 0; round < 10; round += 1) {
    await expect(source().feed(artifact, shell('echo no such table >&2; exit 4'))).rejects.toMatchObject({
      code: 'PROCESS_FAILED',
      message: expect.stringContaining('no such table'),
      details: { exitCode: 4 },
    })
  }
})

it('fails if the consumer stops reading early, even with exit code 0', async () => {
  for (let round = 0; round < 10; round += 1) {
    await expect(source().feed(artifact, shell('head -c 10 > /dev/null'))).rejects.toMatchObject({
      code: 'PROCESS_FAILED',
    })
  }
})

it('a cancelled restore fails with CANCELLED', async () => {
  const cancel = new AbortController()
  const reading = createArtifactSource({ store, identityFile: identity.file, signal: cancel.signal }).feed(
    artifact,
    shell('cat > /dev/null; sleep 60'),
  )
  setImmediate(() => cancel.abort())
  await expect(reading).rejects.toMatchObject({ code: 'CANCELLED' })
})
