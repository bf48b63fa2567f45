import { defineConfig } from 'vitest/config'
import { LongestFirst } from './scripts/testing/order.ts'

const SLOW = 'test/**/*.slow.test.ts'

export default defineConfig({
  test: {
    setupFiles: ['scripts/testing/cpu-time.ts'],
    // These end a test that hangs. A busy machine has taken more than two minutes for one that did not.
    testTimeout: 240_000,
    hookTimeout: 300_000,
    expect: { poll: { timeout: 30_000 } },
    pool: 'forks',
    // A file that has servers waits for them half of its time, or more: twice the two cores that this is meant for.
    maxWorkers: 4,
    // Of the tests of one file that run at once: other files run beside it.
    maxConcurrency: 2,
    sequence: { sequencer: LongestFirst },
    projects: [
      { extends: true, test: { name: 'servers', include: ['test/**/*.test.ts'], exclude: ['test/unit/**', SLOW], isolate: true } },
      // They leave no state in their process: what they import, a third of their time, is loaded once for many of them.
      { extends: true, test: { name: 'unit', include: ['test/unit/**/*.test.ts'], exclude: [SLOW], isolate: false } },
      { extends: true, test: { name: 'slow', include: [SLOW], isolate: true } },
    ],
  },
})
