/** Sets the date for the tests of a file, because retention depends on the age and the day of each backup. */
import { afterEach, beforeEach, vi } from 'vitest'

/**
 * Starts each test at `time`, with a running clock. The default is noon (UTC), so that the backups of a test are all of
 * one day.
 */
export function startTestsAt(time: Date | number = new Date().setUTCHours(12, 0)): void {
  beforeEach(() => void vi.useFakeTimers({ toFake: ['Date'], now: time, shouldAdvanceTime: true }))
  afterEach(() => void vi.useRealTimers())
}
