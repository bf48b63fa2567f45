/** Stops a real PostgreSQL server over the scheduled backups of its databases. */
import { readFile, rm, writeFile } from 'node:fs/promises'
import { join } from 'node:path'
import { expect, it, onTestFinished } from 'vitest'
import { parse, stringify } from 'yaml'
import { createAccessibleTempDir, createCluster } from '../../scripts/toolbox/postgres.ts'
import { startTemporal } from '../../scripts/toolbox/temporal.ts'
import type { HealthReason } from '../../src/monitoring/status/health.ts'
import { connectClient } from '../../src/util/network/temporal-connection.ts'
import { startDaemon } from '../../src/util/process/run.ts'
import { answer, holdfast } from '../support/cli.ts'
import { postponeSchedules } from '../support/postpone-schedules.ts'

const HOLDFAST = join(import.meta.dirname, '../../scripts/holdfast')
const WAIT = { timeout: 90_000, interval: 500 }
const DATABASES = ['orders', 'users']

it('backs up the databases of a server by itself after an outage', { timeout: 300_000 }, async () => {
  const dir = await createAccessibleTempDir('holdfast-retry-')
  onTestFinished(() => rm(dir, { recursive: true, force: true }))
  const cluster = await createCluster({ dbname: 'orders' })
  onTestFinished(() => cluster.destroy())
  await cluster.query('create database users')
  for (const name of DATABASES) await cluster.query('create table items as select 1 as id', name)
  const temporal = await startTemporal()
  onTestFinished(() => temporal.stop())

  const file = join(dir, 'holdfast.yaml')
  await answer(['init', '--connection', `postgres://postgres@127.0.0.1:${cluster.port}/`, '--config', file])
  const config = parse(await readFile(file, 'utf8'))
  config.temporal.address = temporal.address
  delete config.sources['holdfast-config']
  postponeSchedules(config)
  await writeFile(file, stringify(config))
  await answer(['--config', file, 'apply'])
  const command = { program: HOLDFAST, args: ['--config', file, 'worker'], env: { TMPDIR: dir } }
  const worker = await startDaemon(command, { logFile: join(dir, 'worker.log') })
  onTestFinished(async () => void (await worker.stop({ graceMs: 60_000 })))
  const client = await connectClient({ address: temporal.address, namespace: 'default' })
  onTestFinished(() => client.connection.close())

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
