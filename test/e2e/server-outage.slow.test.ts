/**
 * Stops a server with 40 databases over their scheduled backups, for longer than the notification delay. The schedules
 * of the backups are triggered, because their start is spread over ten minutes. Everything else runs by itself.
 */
import { rm } from 'node:fs/promises'
import { join } from 'node:path'
import { expect, it, onTestFinished } from 'vitest'
import { createAccessibleTempDir, createCluster } from '../../scripts/toolbox/postgres.ts'
import type { Overview } from '../../src/monitoring/status/health.ts'
import { NOTIFY_SCHEDULE_ID } from '../../src/temporal/schedules.ts'
import { answer, holdfast } from '../support/cli.ts'
import { editConfig, startUpAfterInit } from '../support/init-daemons.ts'
import { startHttpReceiver } from '../support/receivers.ts'

const WAIT = { timeout: 600_000, interval: 5_000 }
const DATABASES = Array.from({ length: 40 }, (_, index) => `db${String(index).padStart(2, '0')}`)

it('40 databases recover from an outage by themselves, with at most three messages', {
  timeout: 1_800_000,
}, async () => {
  const dir = await createAccessibleTempDir('hf-server-outage-')
  onTestFinished(() => rm(dir, { recursive: true, force: true }))
  const file = join(dir, 'holdfast.yaml')
  const cli = (...args: string[]) => ['--config', file, ...args]
  const readStatus = async (): Promise<Overview & { running: unknown[] }> =>
    JSON.parse((await holdfast(cli('status', '--json'))).stdout)
  const receiver = await startHttpReceiver()
  onTestFinished(() => receiver.close())
  const listMessages = () => receiver.received.map(({ body }) => body)

  const cluster = await createCluster({ dbname: 'db00' })
  onTestFinished(() => cluster.destroy())
  for (const name of DATABASES.slice(1)) await cluster.query(`create database ${name}`)
  for (const name of DATABASES) await cluster.query('create table items as select 1 id', name)
  await answer(cli('init', '--connection', `postgres://postgres@127.0.0.1:${cluster.port}/`))
  const client = await startUpAfterInit(file, WAIT)
  await expect.poll(async () => (await readStatus()).reasons, WAIT).toEqual([])

  await editConfig(file, (config) => {
    const channels = { hook: { type: 'webhook', url: receiver.url } }
    const severities = { P2: { after: '1m' }, P3: { after: '1m' } }
    config.notifications = { allowPrivateAddresses: true, channels, severities }
  })
  await expect.poll(() => client.schedule.getHandle(NOTIFY_SCHEDULE_ID).describe(), WAIT).toBeDefined()

  await cluster.stop()
  for (const name of DATABASES) await client.schedule.getHandle(`holdfast/${name}/logical`).trigger('SKIP')
  const listWaiting = async () => (await readStatus()).reasons.filter(({ nextAttemptAt }) => nextAttemptAt)
  await expect.poll(listWaiting, WAIT).toHaveLength(DATABASES.length)
  await expect.poll(listMessages, WAIT).not.toEqual([])
  const { stdout } = await holdfast(cli('status'))
  expect(stdout.match(/The next attempt is at/g)).toHaveLength(1)
  expect(stdout).toContain('39 more runs have failed, and will try again')
  const [{ run = '' } = {}] = await listWaiting()
  const shown = await holdfast(cli('run', 'show', run))
  expect(shown.stdout).toMatch(/: WAITING.*The last attempt failed: SOURCE_UNREACHABLE.*The next attempt is at/s)

  await cluster.start()
  await expect.poll(listMessages, WAIT).toContainEqual(expect.objectContaining({ event: 'ended' }))
  await expect.poll(readStatus, WAIT).toMatchObject({ health: 'recoverable', running: [] })
  const { sources } = await readStatus()
  const recovered = sources.filter(({ points, newest, newestVerified }) => points === 2 && newest === newestVerified)
  expect(recovered.map(({ source }) => source).sort()).toEqual(DATABASES)
  expect(new Set(listMessages().map(({ incident }) => incident))).toEqual(new Set([`server/localhost:${cluster.port}`]))
  expect(listMessages().length).toBeLessThanOrEqual(3)
})
