/**
 * Accepts the offer of `init` to back up every 15 minutes, and triggers the resulting schedules against a real server.
 */
import { readFile, rm } from 'node:fs/promises'
import { join } from 'node:path'
import { expect, it, onTestFinished } from 'vitest'
import { parse } from 'yaml'
import { createAccessibleTempDir, createCluster } from '../../scripts/toolbox/postgres.ts'
import type { BackupResult } from '../../src/contract/results.ts'
import { viewQuery } from '../../src/contract/updates-and-signals.ts'
import { answer, holdfast, inTerminal } from '../support/cli.ts'
import { startWorkerAfterInit } from '../support/init-daemons.ts'

const WAIT = { timeout: 60_000, interval: 200 }

/** Runs `init` on a terminal, and starts a worker. */
async function startInstallation() {
  const dir = await createAccessibleTempDir('holdfast-frequent-')
  onTestFinished(() => rm(dir, { recursive: true, force: true }))
  const cluster = await createCluster({ dbname: 'orders' })
  onTestFinished(() => cluster.destroy())
  await cluster.query('create table orders as select id, md5(id::text) from generate_series(1, 60000) id', 'orders')

  const file = join(dir, 'holdfast.yaml')
  const init = inTerminal(['init', '--connection', `postgres://postgres@127.0.0.1:${cluster.port}/`, '--config', file])
  await expect.poll(init.text, WAIT).toContain('Back up every 15 minutes instead of once a day?')
  init.type('y\n')
  expect(await init.ended, init.text()).toBe(0)
  const config = parse(await readFile(file, 'utf8'))
  expect(config.sources['all-databases'].schedules).toEqual({
    logical: { calendar: 'every 15m' },
    verify: { calendar: 'daily 03:30' },
  })
  const client = await startWorkerAfterInit(file)
  const trigger = async (name: string) => {
    const schedule = client.schedule.getHandle(`holdfast/orders/${name}`)
    const listActions = async () => (await schedule.describe()).info.recentActions
    const { length } = await listActions()
    await schedule.trigger('ALLOW_ALL')
    await expect.poll(listActions, WAIT).toHaveLength(length + 1)
    return client.workflow.getHandle((await listActions())[length]?.action.workflow.workflowId ?? '')
  }
  return { cluster, file, trigger }
}

it('verifies the first backup and then only on schedule, and restores the newest backup', {
  timeout: 300_000,
}, async () => {
  const { cluster, file, trigger } = await startInstallation()
  const first: BackupResult = await (await trigger('logical')).result()
  expect(first.verification).toEqual({ ok: true, depth: 'full' })

  // A table lock keeps a manual backup running until the scheduled one has queued behind it.
  const countLocks = async (condition: string) =>
    (await cluster.query(`select from pg_locks where ${condition}`)).length
  const blocker = cluster.query('begin; lock table orders; select pg_sleep(300)', 'orders').catch(() => undefined)
  await expect.poll(() => countLocks(`mode = 'AccessExclusiveLock'`), WAIT).toBe(1)
  const manual = holdfast(['--config', file, 'backup', 'orders'])
  await expect.poll(() => countLocks('not granted'), WAIT).toBeGreaterThan(0)
  const scheduled = await trigger('logical')
  await expect.poll(() => scheduled.query(viewQuery), WAIT).toMatchObject({ blockedBy: expect.any(String) })
  await cluster.query(`select pg_terminate_backend(pid) from pg_stat_activity where wait_event = 'PgSleep'`)
  await Promise.all([blocker, manual])
  const delta: BackupResult = await scheduled.result()
  expect(delta).toMatchObject({ outcome: 'success', parents: [first.id] })
  expect(delta.verification).toBeUndefined()

  const status = () => answer(['--config', file, 'status'])
  expect(await status()).toMatchObject({
    health: 'recoverable',
    sources: [{ newest: delta.id, newestVerified: first.id }],
  })
  const { stdout } = await holdfast(['--config', file, 'restore', 'orders'])
  const [, instance = ''] = /instance discard orders (\S+)/.exec(stdout) ?? []
  await answer(['--config', file, 'instance', 'discard', 'orders', instance])
  expect(stdout).toContain(
    `${delta.id} was not verified when it was selected. The newest verified recovery point was ${first.id}`,
  )

  await (await trigger('verify')).result()
  expect(await status()).toMatchObject({
    health: 'recoverable',
    sources: [{ newest: delta.id, newestVerified: delta.id }],
  })
})
