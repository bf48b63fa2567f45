/** Stops a real PostgreSQL server over the scheduled backups of its databases. */
import { rm } from 'node:fs/promises'
import { join } from 'node:path'
import { expect, it, onTestFinished } from 'vitest'
import { createAccessibleTempDir, createCluster } from '../../scripts/toolbox/postgres.ts'
import type { HealthReason } from '../../src/monitoring/status/health.ts'
import { answer, holdfast } from '../support/cli.ts'
import { startWorkerAfterInit } from '../support/init-daemons.ts'

const WAIT = { timeout: 90_000, interval: 500 }
const DATABASES = ['orders', 'users']

it('backs up the databases of a server by itself after an outage', { timeout: 300_000 }, async () => {
  const dir = await createAccessibleTempDir('holdfast-retry-')
  onTestFinished(() => rm(dir, { recursive: true, force: true }))
  const cluster = await createCluster({ dbname: 'orders' })
  onTestFinished(() => cluster.destroy())
  await cluster.query('create database users')
  for (const name of DATABASES) await cluster.query('create table items as select 1 as id', name)

  const file = join(dir, 'holdfast.yaml')
  await answer(['init', '--connection', `postgres://postgres@127.0.0.1:${cluster.port}/`, '--config', file])
  const client = await startWorkerAfterInit(file)

  await cluster.stop()
  for (const name of DATABASES) await client.schedule.getHandle(`holdfast/${name}/logical`).trigger()
  const readStatus = async () => JSON.parse((await holdfast(['--config', file, '--json', 'status'])).stdout)
  const listWaiting = async () =>
    (await readStatus()).reasons.flatMap(({ code, subject, nextAttemptAt }: HealthReason) =>
      code === 'backupFailed' && nextAttemptAt ? subject : [],
    )
  await expect.poll(async () => (await listWaiting()).sort(), WAIT).toEqual(DATABASES)
  const { running } = await readStatus()
  expect(running).toEqual([])
  const { stdout } = await holdfast(['--config', file, 'status'])
  expect(stdout).toContain('The next attempt is at')

  await cluster.start()
  await expect.poll(async () => (await readStatus()).health, WAIT).toBe('recoverable')
})
