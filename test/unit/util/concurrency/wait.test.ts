import { describe, expect, it, onTestFinished, vi } from 'vitest'
import { until } from '../../../../src/util/concurrency/wait.ts'

describe('until', () => {
  it('returns the first result that is neither undefined nor false', async () => {
    const answers = [undefined, false, 0]
    expect(await until(() => answers.shift(), { timeoutMs: 30_000, everyMs: 1, label: 'an answer' })).toBe(0)
  })

  it('times out with a description of the condition, even if the check hangs', async () => {
    const failure = { code: 'PROCESS_TIMEOUT', message: 'waited 0.05 s for a miracle' }
    await expect(until(() => false, { timeoutMs: 50, everyMs: 1, label: 'a miracle' })).rejects.toMatchObject(failure)
    await expect(
      until(() => new Promise<never>(() => {}), { timeoutMs: 50, label: 'a miracle' }),
    ).rejects.toMatchObject(failure)
  })

  it('waits while there is progress, and times out once it ends', async () => {
    vi.useFakeTimers({ toFake: ['setTimeout', 'clearTimeout'] })
    onTestFinished(() => void vi.useRealTimers())
    let checks = 0
    const check = () => {
      checks += 1
      vi.advanceTimersByTime(600)
      return false
    }
    const waiting = until(check, { timeoutMs: 1_000, everyMs: 0, label: 'x', getProgress: () => Math.min(checks, 10) })
    await expect(waiting).rejects.toMatchObject({ code: 'PROCESS_TIMEOUT' })
    expect(checks).toBe(12)
  })

  it('rejects if the check throws or the signal is aborted', async () => {
    await expect(
      until(
        () => {
          throw new Error('broken')
        },
        { timeoutMs: 30_000, label: 'x' },
      ),
    ).rejects.toThrow('broken')
    const stop = new AbortController()
    const waiting = until(() => false, { timeoutMs: 30_000, label: 'x', signal: stop.signal })
    stop.abort()
    await expect(waiting).rejects.toMatchObject({ code: 'CANCELLED' })
    await expect(
      until(() => true, { timeoutMs: 30_000, label: 'x', signal: AbortSignal.abort() }),
    ).rejects.toMatchObject({
      code: 'CANCELLED',
    })
  })
})
