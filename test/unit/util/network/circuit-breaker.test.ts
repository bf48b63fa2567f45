/**
 * Tests the timing rules of the circuit breaker with a fake clock. test/e2e/silent-peers.slow.test.ts uses real
 * servers.
 */
import { randomUUID } from 'node:crypto'
import { chmod, mkdtemp, rm } from 'node:fs/promises'
import { tmpdir } from 'node:os'
import { join } from 'node:path'
import { afterEach, beforeEach, expect, it, vi } from 'vitest'
import { callPeer, MARK_FOLDER_PREFIX, type Peer, stopProbes } from '../../../../src/util/network/circuit-breaker.ts'

const never = () => new Promise<never>(() => {})
const after = (ms: number) => () => new Promise((resolve) => setTimeout(resolve, ms, 'answer'))
const createPeer = (probe: Peer['probe']): Peer => ({
  key: randomUUID(),
  probe,
  createError: () => new Error('silent'),
})

/** Returns the outcome of a call after `ms` on the fake clock. */
async function callFor(ms: number, peer: Peer, request: () => Promise<unknown>, call = callPeer): Promise<unknown> {
  const outcome = call(peer, request).catch((error: Error) => error.message)
  await vi.advanceTimersByTimeAsync(ms)
  return Promise.race([outcome, Promise.resolve().then(() => 'waiting')])
}

/** Loads the module again, which gives it the empty state of a new process. */
const loadAgain = async (): Promise<typeof callPeer> =>
  (await import(`${import.meta.resolve('../../../../src/util/network/circuit-breaker.ts')}?${randomUUID()}`)).callPeer

let folder: string
beforeEach(async () => {
  folder = await mkdtemp(join(tmpdir(), 'hf-marks-'))
  vi.stubEnv('TMPDIR', folder)
  vi.useFakeTimers()
})
afterEach(async () => {
  stopProbes()
  vi.useRealTimers()
  vi.unstubAllEnvs()
  await rm(folder, { recursive: true })
})

it('fails the first caller within ten seconds, and later callers within one second', async () => {
  const peer = createPeer(never)
  expect(await callFor(10_000, peer, never)).toBe('silent')
  expect(await callFor(0, peer, never)).toBe('silent')
  await vi.advanceTimersByTimeAsync(60_000)
  expect(await callFor(1_000, peer, never)).toBe('silent')
})

it.each([
  ['answers', after(2_000)],
  ['is refused', () => Promise.reject(new Error('refused'))],
])('does not cut off a slow request if the probe %s', async (_, probe) => {
  expect(await callFor(120_000, createPeer(probe), after(120_000))).toBe('answer')
})

it('uses a distant peer again as soon as it has answered a probe', async () => {
  const peer = createPeer(never)
  await callFor(20_000, peer, never)
  peer.probe = after(4_000)
  expect(await callFor(4_000, peer, after(1))).toBe('silent')
  expect(await callFor(1, peer, after(1))).toBe('answer')
})

it('does not count a stall of its own process as silence', async () => {
  const outcome = callPeer(createPeer(never), after(1_000))
  vi.setSystemTime(Date.now() + 60_000)
  await vi.advanceTimersByTimeAsync(1_000)
  expect(await outcome).toBe('answer')
})

it('shares the mark with other processes, unless another user can write to its folder', async () => {
  const peer = createPeer(never)
  await callFor(10_000, peer, never)
  expect(await callFor(1_000, peer, never, await loadAgain())).toBe('silent')
  await chmod(join(folder, `${MARK_FOLDER_PREFIX}${process.getuid?.()}`), 0o777)
  expect(await callFor(1_000, peer, never, await loadAgain())).toBe('waiting')
})
