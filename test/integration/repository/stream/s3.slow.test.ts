import { mkdtemp, rm } from 'node:fs/promises'
import { tmpdir } from 'node:os'
import { join } from 'node:path'
import { afterAll, beforeAll, expect, it } from 'vitest'
import { type S3Server, startS3 } from '../../../../scripts/toolbox/s3.ts'
import { createArtifactSink } from '../../../../src/repository/stream/artifact-sink.ts'
import { createArtifactSource, readAndDiscardArtifact } from '../../../../src/repository/stream/artifact-source.ts'
import { run } from '../../../../src/util/process/run.ts'
import { createRetryingStore } from '../../../../src/repository/stores/retrying.ts'
import { createS3Store } from '../../../../src/repository/stores/s3/store.ts'
import type { Store } from '../../../../src/repository/stores/store.ts'
import { type Identity, makeIdentity } from '../../../support/age.ts'

let server: S3Server
let store: Store
let dir: string
let identity: Identity
beforeAll(async () => {
  dir = await mkdtemp(join(tmpdir(), 'holdfast-s3-pipeline-'))
  identity = await makeIdentity(dir)
  server = await startS3()
  await server.createBucket('backups')
  const { endpoint, caFile, accessKeyId, secretAccessKey } = server
  store = createRetryingStore(
    createS3Store({
      bucket: 'backups',
      region: 'us-east-1',
      endpoint,
      caFile,
      prefix: 'team',
      credentials: { accessKeyId, secretAccessKey },
    }),
  )
})
afterAll(async () => {
  store?.close()
  await server?.stop()
  await rm(dir, { recursive: true, force: true })
})

const sink = (signal?: AbortSignal) =>
  createArtifactSink({
    store,
    prefix: 'holdfast/v1/orders/x/data/',
    attempt: 1,
    recipients: [identity.recipient],
    ...(signal ? { signal } : {}),
  })
const part = (name: string, script: string) => ({
  part: name,
  role: name,
  required: true,
  stages: [{ program: 'sh', args: ['-c', script] }],
})

async function left(): Promise<{ objects: string[]; uploads: string[] }> {
  const objects: string[] = []
  const uploads: string[] = []
  for await (const { key } of store.list('holdfast/')) objects.push(key)
  for await (const { key } of store.pendingUploads('holdfast/')) uploads.push(key)
  return { objects, uploads }
}

it('a dump that is killed after many parts leaves no object or pending upload in the bucket', async () => {
  await expect(sink().store(part('dying', 'head -c 40M /dev/urandom; kill -9 $$'))).rejects.toMatchObject({
    code: 'PROCESS_FAILED',
  })
  expect(await left()).toEqual({ objects: [], uploads: [] })
})

it('a cancelled dump leaves no object or pending upload in the bucket', async () => {
  const cancel = new AbortController()
  const storing = createArtifactSink({
    store,
    prefix: 'holdfast/v1/orders/x/data/',
    attempt: 1,
    recipients: [identity.recipient],
    signal: cancel.signal,
    onProgress: () => cancel.abort(),
  }).store(part('cancelled', 'head -c 60M /dev/urandom; sleep 60'))
  await expect(storing).rejects.toMatchObject({ code: 'CANCELLED' })
  expect(await left()).toEqual({ objects: [], uploads: [] })
})

it('a multipart upload round-trips, and records the checksum that the store computed', async () => {
  // Deterministic pseudo-random data.
  const script = `head -c 30M /dev/zero | openssl enc -aes-128-ctr -K ${'0'.repeat(32)} -iv ${'0'.repeat(32)}`
  const artifact = await sink().store(part('numbers', script))
  expect(artifact.storedBytes).toBeGreaterThan(16 * 1024 * 1024)
  expect(artifact.storeChecksum?.value).toBe((await store.head(artifact.key))?.crc32)
  const plain = (await run({ program: 'sh', args: ['-c', `${script} | wc -c`] })).stdout
  expect((await readAndDiscardArtifact(store, artifact, { identityFile: identity.file })).plainBytes).toBe(
    Number(plain),
  )
  await createArtifactSource({ store, identityFile: identity.file }).feed(artifact, {
    program: 'sh',
    args: ['-c', `test "$(md5sum)" = "$(${script} | md5sum)"`],
  })
  const small = await sink().storeBytes({ part: 'small', role: 'small', required: true, bytes: Buffer.from('x') })
  expect(small.storeChecksum?.value).toBe((await store.head(small.key))?.crc32)
})
