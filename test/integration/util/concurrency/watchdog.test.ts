/**
 * Tests that the progress watchdog fails a stalled attempt, but not an attempt that makes progress or waits for a slot.
 */
import { mkdtemp, rm, writeFile } from 'node:fs/promises'
import { tmpdir } from 'node:os'
import { join } from 'node:path'
import { Context } from '@temporalio/activity'
import { afterEach, describe, expect, onTestFinished, test, vi } from 'vitest'
import { type AttemptContext, withProgress } from '../../../../activities/runtime/heartbeat-context.ts'
import { withWatchdog } from '../../../../activities/runtime/watchdog-interceptor.ts'
import { HoldfastError } from '../../../../src/core/errors.ts'
import type { RaftNode } from '../../../../src/drivers/raft-cluster/client.ts'
import { listNodeFiles } from '../../../../src/drivers/raft-cluster/artifacts.ts'
import { createSemaphore } from '../../../../src/util/concurrency/semaphore.ts'
import { startDaemon } from '../../../../src/util/process/run.ts'
import { isGroupAlive } from '../../../../src/util/process/launch.ts'
import { allowSilence, noteProgress, readChunks } from '../../../../src/util/concurrency/watchdog.ts'
import { createUsageProbe } from '../../../../src/util/process/procfs.ts'
import { until } from '../../../../src/util/concurrency/wait.ts'
import { createMemoryStore } from '../../../support/memory-store.ts'
import { createRetryingStore } from '../../../../src/repository/stores/retrying.ts'
import { inActivity } from '../../../support/activity.ts'

const MINUTE = 60_000
const never = () => new Promise<never>(() => {})
const pause = (ms: number) => new Promise((resolve) => setTimeout(resolve, ms))

/** Resolves with the result or the error. */
const attempt = (body: (context: AttemptContext) => Promise<unknown>, timeout = '15m') =>
  inActivity(() => withWatchdog(Context.current(), { source: 'shop', timeout }, () => withProgress(body))).catch(
    (error: unknown) => error,
  )

describe('with a simulated clock', () => {
  afterEach(() => vi.useRealTimers())

  async function afterAnHour(body: (context: AttemptContext) => Promise<unknown>): Promise<unknown> {
    vi.useFakeTimers()
    const outcome = attempt(body)
    await vi.advanceTimersByTimeAsync(60 * MINUTE)
    return Promise.race([outcome, 'still running'])
  }

  test('aborts the signal and fails without a retry, even if the driver ignores the signal', async () => {
    let seen: AttemptContext | undefined
    const outcome = await afterAnHour((context) => {
      seen = context
      return never()
    })
    expect(outcome).toMatchObject({ code: 'STALLED', retryable: false, object: 'shop' })
    expect(seen?.signal.aborted).toBe(true)
  })

  test('does not count unchanged reports as progress', async () => {
    const outcome = await afterAnHour(({ onProgress }) => {
      setInterval(() => onProgress({ phase: 'fetch', bytes: 7 }), MINUTE)
      setInterval(() => onProgress({ phase: 'save' }), MINUTE)
      return never()
    })
    expect(outcome).toMatchObject({ code: 'STALLED' })
  })

  test('counts reports with a changing byte count as progress', async () => {
    let bytes = 0
    const outcome = await afterAnHour(({ onProgress }) => {
      setInterval(() => onProgress({ phase: 'fetch', bytes: ++bytes }), 14 * MINUTE)
      return never()
    })
    expect(outcome).toBe('still running')
  })

  test('does not count polling requests as progress', async () => {
    const poll = () =>
      until(() => void setInterval(noteProgress, MINUTE), {
        timeoutMs: 600 * MINUTE,
        everyMs: 600 * MINUTE,
        label: 'it',
      })
    expect(await afterAnHour(poll)).toMatchObject({ code: 'STALLED' })
  })

  test('names the pending repository request in the error', async () => {
    const store = createRetryingStore({ ...createMemoryStore(), head: never })
    expect(await afterAnHour(() => store.head('a/key'))).toMatchObject({
      message: expect.stringContaining('repository to check a/key'),
    })
  })

  test('does not treat waiting for a slot as a stall, and frees the slot of a stalled attempt', async () => {
    vi.useFakeTimers()
    const slots = createSemaphore(1)
    void slots.run(() => pause(30 * MINUTE))
    const outcomes = Promise.all([attempt(() => slots.run(never)), attempt(() => slots.run(async () => 'done'))])
    await vi.advanceTimersByTimeAsync(60 * MINUTE)
    expect(await Promise.race([outcomes, pause(0), vi.advanceTimersByTimeAsync(1)])).toMatchObject([
      { code: 'STALLED' },
      'done',
    ])
  })

  test('counts reading chunks of a local file as progress', async () => {
    const dir = await mkdtemp(join(tmpdir(), 'holdfast-watchdog-'))
    onTestFinished(() => rm(dir, { recursive: true }))
    await writeFile(join(dir, 'large'), Buffer.alloc(4 * 1024 * 1024))
    vi.useFakeTimers()
    const outcome = await attempt(async () => {
      for await (const _ of readChunks(join(dir, 'large'))) await vi.advanceTimersByTimeAsync(10 * MINUTE)
      return 'done'
    })
    expect(outcome).toBe('done')
  })

  test('allowSilence suspends stall detection only up to its time limit', async () => {
    expect(await afterAnHour(() => allowSilence(never(), 50 * MINUTE))).toBe('still running')
    expect(await afterAnHour(() => allowSilence(never(), 30 * MINUTE))).toMatchObject({ code: 'STALLED' })
  })

  test.each([
    [40, 'STALLED'],
    [5, 'PROCESS_TIMEOUT'],
  ])('a step that fails after its own time limit of %i minutes ends with %s', async (minutes, code) => {
    const late = () =>
      pause(minutes * MINUTE).then(() => Promise.reject(new HoldfastError('PROCESS_TIMEOUT', 'too late')))
    expect(await afterAnHour(() => allowSilence(late()))).toMatchObject({ code })
  })
})

test('kills a program that was started without the abort signal', async () => {
  let pid = 0
  const outcome = await attempt(async () => {
    const daemon = await startDaemon({ program: 'sleep', args: ['600'] }, { logFile: '/dev/null' })
    pid = daemon.pid
    return never()
  }, '1s')
  expect(outcome).toMatchObject({ code: 'STALLED', message: expect.stringContaining('waiting for: sleep') })
  expect(isGroupAlive(pid)).toBe(false)
})

test('detects the CPU usage of a silent program in its child process', async () => {
  const daemon = await startDaemon(
    { program: 'sh', args: ['-c', 'cat /dev/zero >/dev/null; true'] },
    { logFile: '/dev/null' },
  )
  try {
    const isBusy = createUsageProbe('server')
    // Starting the shell also uses CPU time, so a single positive result is not enough.
    for (let seen = 0; seen < 4; seen += 1)
      await until(() => isBusy(daemon.pid), { timeoutMs: 30_000, label: 'the work to be seen' })
  } finally {
    await daemon.stop()
  }
})

test('a remote node of a Raft cluster may hash its files for longer than the stall timeout', async () => {
  // Like ssh, this shell uses no CPU time and prints nothing while the node works.
  const node = { shell: ['sh', '-c', 'exec sleep 3'] } as unknown as RaftNode
  expect(await attempt(({ signal }) => listNodeFiles({ ...node, signal }, '/stage'), '1s')).toEqual([])
})
