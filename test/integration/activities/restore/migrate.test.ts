/** Tests the migration activities: running the configured commands, and stopping their leftover processes. */
import { mkdtemp, readFile, rm } from 'node:fs/promises'
import { tmpdir } from 'node:os'
import { join } from 'node:path'
import { spawn } from 'node:child_process'
import { afterAll, beforeAll, describe, expect, it } from 'vitest'
import { createMigrateActivities } from '../../../../activities/restore/migrate.ts'
import type { Services } from '../../../../activities/runtime/services.ts'
import { markerEnv, stopMarked } from '../../../../src/util/process/find-processes.ts'
import { inActivity } from '../../../support/activity.ts'

let dir: string
beforeAll(async () => {
  dir = await mkdtemp(join(tmpdir(), 'holdfast-migrate-'))
})
afterAll(() => rm(dir, { recursive: true, force: true }))

const sh = (script: string) => ['sh', '-c', script, dir, '{schemaVersion}']
const activities = (live: object | undefined = { fingerprint: async () => 'it' }) =>
  createMigrateActivities({
    config: {
      sources: {
        orders: {
          driver: 'postgres-logical',
          migrations: {
            good: { run: sh('echo "to $1" | tee "$0/ran"'), check: sh('test "$1" = 3') },
            bad: { run: sh('echo no such column >&2; exit 4') },
          },
        },
      },
    },
    driver: async () => ({ kind: 'demo', inPlace: live }),
  } as unknown as Services)
const migration = (run: string, schemaVersion: string | number = 3) => ({ source: 'orders', run, schemaVersion })

describe('a migration', () => {
  it('is rejected if it is not configured, with a list of the configured migrations', async () => {
    await expect(activities().planMigration(migration('goood'))).rejects.toMatchObject({
      code: 'NOT_FOUND',
      object: 'goood',
      next: 'choose one of good, bad',
    })
  })

  it('is rejected if the source does not support restore in place, which rollback needs', async () => {
    const none = createMigrateActivities({
      config: { sources: { orders: { driver: 'command', migrations: { good: { run: ['true'] } } } } },
      driver: async () => ({ kind: 'demo' }),
    } as unknown as Services)
    await expect(none.planMigration(migration('good'))).rejects.toMatchObject({
      code: 'INPUT_INVALID',
      object: 'orders',
    })
  })

  it('is rejected for the persistence database of the Temporal server that runs it', async () => {
    const own = createMigrateActivities({
      config: {
        sources: {
          orders: { driver: 'postgres-logical', temporalPersistence: true, migrations: { good: { run: ['true'] } } },
        },
      },
      driver: async () => ({ kind: 'demo', inPlace: { fingerprint: async () => 'it' } }),
    } as unknown as Services)
    await expect(own.planMigration(migration('good'))).rejects.toMatchObject({
      code: 'SOURCE_UNFIT',
      message: expect.stringContaining('temporalPersistence'),
    })
  })

  it('passes the requested schema version to its run and check commands', async () => {
    expect(await activities().planMigration(migration('good'))).toEqual({ checked: true })
    expect(await inActivity(() => activities().runMigration(migration('good')))).toEqual({ output: 'to 3' })
    expect(await readFile(join(dir, 'ran'), 'utf8')).toBe('to 3\n')
    await inActivity(() => activities().checkMigration(migration('good')))
    await expect(inActivity(() => activities().checkMigration(migration('good', 4)))).rejects.toMatchObject({
      code: 'PROCESS_FAILED',
    })
  })

  it('reports the stderr of its command on failure', async () => {
    await expect(inActivity(() => activities().runMigration(migration('bad')))).rejects.toMatchObject({
      code: 'PROCESS_FAILED',
      message: expect.stringContaining('no such column'),
    })
  })

  it('has its leftover processes killed, without affecting those of another run', async () => {
    const started = (mark: string) =>
      spawn('sh', ['-c', 'trap "" TERM; sleep 60 & wait; sleep 60'], { env: { ...process.env, ...markerEnv(mark) } })
    const own = started('workflow/run')
    const other = started('workflow/another-run')
    const ended = new Promise((done) => own.once('exit', (_, signal) => done(signal)))
    await inActivity(() => activities().endMigration())
    expect(await ended).toBe('SIGKILL')
    expect(other.exitCode ?? other.signalCode).toBeNull()
    // Stop by marker, because the child processes would outlive the shell.
    await stopMarked('workflow/another-run', 0)
  }, 30_000)
})
