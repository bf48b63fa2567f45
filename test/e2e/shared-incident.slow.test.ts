/** Tests that the databases, the WAL stream and the discovery of a server that is down share one incident. */
import { rm } from 'node:fs/promises'
import { join } from 'node:path'
import { expect, it, onTestFinished } from 'vitest'
import { createAccessibleTempDir, createCluster } from '../../scripts/toolbox/postgres.ts'
import { CHECK_NOW_SIGNAL } from '../../src/contract/notify.ts'
import type { Overview } from '../../src/monitoring/status/health.ts'
import { answer, holdfast } from '../support/cli.ts'
import { editConfig, startUpAfterInit } from '../support/init-daemons.ts'
import { startHttpReceiver } from '../support/receivers.ts'

const WAIT = { timeout: 150_000, interval: 3_000 }

it('a server that is down causes one incident with at most three messages', { timeout: 600_000 }, async () => {
  const dir = await createAccessibleTempDir('hf-shared-incident-')
  onTestFinished(() => rm(dir, { recursive: true, force: true }))
  const file = join(dir, 'holdfast.yaml')
  const cli = (...args: string[]) => ['--config', file, ...args]
  const listProblems = async () => {
    const { reasons }: Overview = JSON.parse((await holdfast(cli('status', '--json'))).stdout)
    return reasons.map(({ code }) => code)
  }

  const receiver = await startHttpReceiver()
  onTestFinished(() => receiver.close())
  const cluster = await createCluster({ dbname: 'shop' })
  onTestFinished(() => cluster.destroy())
  await cluster.query('create database blog')
  for (const database of ['shop', 'blog']) await cluster.query('create table items as select 1 id', database)
  await cluster.query("alter system set max_slot_wal_keep_size = '1GB'")
  await cluster.query('select pg_reload_conf()')
  await answer(cli('init', '--continuous', '--connection', `postgres://postgres@127.0.0.1:${cluster.port}/`))
  const client = await startUpAfterInit(file, WAIT)
  await expect.poll(listProblems, WAIT).toEqual([])

  // Without a delay, every incident causes a message. The reload also starts a search for new databases.
  await cluster.stop()
  await editConfig(file, (config) => {
    const channels = { hook: { type: 'webhook', url: receiver.url } }
    config.notifications = { allowPrivateAddresses: true, channels, severities: { P2: { after: '0s' } } }
  })
  const checkNow = async () => {
    await client.schedule.getHandle('holdfast/incidents').trigger('SKIP')
    const query = "WorkflowType = 'notify' AND ExecutionStatus = 'Running'"
    // The run may have ended since it was listed.
    for await (const { workflowId } of client.workflow.list({ query }))
      await Promise.allSettled([client.workflow.getHandle(workflowId).signal(CHECK_NOW_SIGNAL)])
    return receiver.received.map(({ body }) => body)
  }
  for await (const { scheduleId, action } of client.schedule.list())
    if (action?.workflowType === 'backup' && /^holdfast\/(shop|blog)\//.test(scheduleId))
      await client.schedule.getHandle(scheduleId).trigger('SKIP')
  const listAfterCheck = () => checkNow().then(listProblems)
  const problems = ['backupFailed', 'backupFailed', 'archiverFailing', 'discoveryFailed']
  await expect.poll(async () => (await listAfterCheck()).sort(), WAIT).toEqual(problems.sort())
  await expect
    .poll(checkNow, WAIT)
    .toContainEqual(expect.objectContaining({ impact: expect.stringContaining('The next attempt is at') }))

  await cluster.start()
  await expect.poll(checkNow, WAIT).toContainEqual(expect.objectContaining({ event: 'ended' }))
  expect(await listProblems()).toEqual([])

  const messages = await checkNow()
  expect(new Set(messages.map(({ incident }) => incident))).toEqual(new Set([`server/localhost:${cluster.port}`]))
  expect(messages.length).toBeLessThanOrEqual(3)
})
