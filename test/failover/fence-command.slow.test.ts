/** Tests that an external fence counts only if its read-back command confirms it. */
import { mkdtemp, rm } from 'node:fs/promises'
import { tmpdir } from 'node:os'
import { join } from 'node:path'
import { afterEach, beforeEach, expect, test } from 'vitest'
import { fenceByCommand, releaseCommandFence } from '../../src/failover/fence/command-fence.ts'

let dir: string
let cut: string
beforeEach(async () => {
  dir = await mkdtemp(join(tmpdir(), 'holdfast-fence-'))
  cut = join(dir, 'cut')
})
afterEach(() => rm(dir, { recursive: true, force: true }))

test('reports a host as fenced once the read-back succeeds, and a second call finds it already fenced', async () => {
  const fence = {
    isolate: ['sh', '-c', `(sleep 0.3; touch ${cut}) &`],
    verify: ['test', '-e', cut],
    release: ['rm', cut],
    timeoutMs: 20_000,
  }
  expect(await fenceByCommand(fence)).toMatchObject({ verified: true, isolated: 'now', readBack: { exitCode: 0 } })
  expect(await fenceByCommand({ ...fence, isolate: ['false'] })).toMatchObject({ verified: true, isolated: 'already' })
  await releaseCommandFence(fence)
  await expect(fenceByCommand({ ...fence, isolate: ['true'], timeoutMs: 500 })).rejects.toMatchObject({
    code: 'FENCE_UNVERIFIED',
  })
})

test('throws FENCE_UNVERIFIED if the isolate command succeeds but the read-back fails', async () => {
  await expect(
    fenceByCommand({ isolate: ['true'], verify: ['test', '-e', cut], timeoutMs: 500 }),
  ).rejects.toMatchObject({
    code: 'FENCE_UNVERIFIED',
    details: { exitCode: 1 },
  })
})

test('succeeds if the isolate command fails but the read-back succeeds', async () => {
  const fence = { isolate: ['sh', '-c', `touch ${cut}; exit 1`], verify: ['test', '-e', cut], timeoutMs: 20_000 }
  expect(await fenceByCommand(fence)).toMatchObject({ verified: true, isolated: 'now' })
})
