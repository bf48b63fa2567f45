import { defineConfig } from 'vitest/config'
import { LongestFirst } from './scripts/testing/order.ts'
import { S3_PROGRAM_VARIABLE } from './scripts/toolbox/s3.ts'

const SLOW = 'test/**/*.slow.test.ts'
const UNIT = 'test/unit/**/*.test.ts'
const INTEGRATION = 'test/integration/**/*.test.ts'
const WORKFLOWS = 'test/workflows/**/*.test.ts'
const UNDER_LOAD = 'test/e2e/{quickstart,recovery-kit,rounds}.slow.test.ts'
const PROPERTY_SEED = 'scripts/testing/property-seed.ts'
/** Hides all programs, so that a unit test that needs one fails on every machine. */
const NO_PROGRAMS = { PATH: '/nonexistent', HOLDFAST_CACHE: '/nonexistent' }
const globalSetup = ['scripts/testing/shared-temporal.ts']

export default defineConfig({
  test: {
    setupFiles: ['scripts/testing/cpu-time.ts'],
    // Node imports the TypeScript itself, as in production, and reuses its compile cache. `vi.mock` is therefore
    // unavailable.
    experimental: { viteModuleRunner: false, nodeLoader: false },
    // These end a test that hangs. A busy machine has taken more than two minutes for one that did not.
    testTimeout: 240_000,
    hookTimeout: 300_000,
    expect: { poll: { timeout: 30_000 } },
    pool: 'forks',
    // Test files spend most of their time waiting for servers and timers. Six keep two cores busy.
    maxWorkers: 6,
    // Of the tests of one file that run at once: other files run beside it.
    maxConcurrency: 2,
    sequence: { sequencer: LongestFirst },
    coverage: { include: ['{src,activities,workers,workflows}/**/*.ts'], reporter: ['text-summary', 'html'] },
    projects: [
      {
        extends: true,
        test: { name: 'servers', include: ['test/**/*.test.ts'], exclude: [UNIT, INTEGRATION, WORKFLOWS, SLOW] },
      },
      // These three leave no state in their process, so several files share one process and its loaded modules.
      {
        extends: true,
        test: { name: 'workflows', include: [WORKFLOWS], exclude: [SLOW], isolate: false, globalSetup },
      },
      {
        extends: true,
        test: {
          name: 'integration',
          include: [INTEGRATION],
          exclude: [SLOW],
          isolate: false,
          setupFiles: [PROPERTY_SEED],
        },
      },
      {
        extends: true,
        test: { name: 'unit', include: [UNIT], env: NO_PROGRAMS, isolate: false, setupFiles: [PROPERTY_SEED] },
      },
      {
        extends: true,
        test: {
          name: 'slow',
          include: [SLOW],
          exclude: [UNDER_LOAD],
          globalSetup,
          env: { [S3_PROGRAM_VARIABLE]: 'versitygw' },
        },
      },
      // Their clients write for as long as the test runs. Beside other files they take three times as long, and slow
      // those down. recovery-kit waits for three first backups at once, which takes too long with a fifth of the
      // machine.
      { extends: true, test: { name: 'slow-load', include: [UNDER_LOAD], sequence: { groupOrder: 1 } } },
    ],
  },
})
