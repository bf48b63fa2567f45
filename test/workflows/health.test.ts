/** `holdfast status` against a real Temporal server. The repository always has a verified recovery point. */
import { mkdtemp, rm, writeFile } from 'node:fs/promises'
import { tmpdir } from 'node:os'
import { join } from 'node:path'
import { Context } from '@temporalio/activity'
import { ApplicationFailure } from '@temporalio/common'
import { afterAll, beforeAll, expect, test } from 'vitest'
import { createNotifyActivities } from '../../activities/notify/detect-and-send.ts'
import { createOutageRetryActivities } from '../../activities/runtime/outage-retry.ts'
import type { Services } from '../../activities/runtime/services.ts'
import { withWatchdog } from '../../activities/runtime/watchdog-interceptor.ts'
import type { OpenedServices } from '../../src/history/opened-services.ts'
import { createProgram } from '../../src/cli/program.ts'
import { loadConfig } from '../../src/config/load.ts'
import type { HoldfastError } from '../../src/core/errors.ts'
import { listRuns } from '../../src/monitoring/status/read-temporal.ts'
import { reconcileSchedules } from '../../src/temporal/schedules.ts'
import { getPostponedCalendar } from '../support/postpone-schedules.ts'
import { createGate, POINT, nonRetryableFailure, sourceFakes } from '../support/workflows/source.ts'
import { startAsChild } from '../support/workflows/child-run.ts'
import { openStage, type Stage } from '../support/workflows/stage.ts'
import { catchStreams } from '../support/cli-streams.ts'

let stage: Stage
let dir: string
let file: string
const POLL = { timeout: 60_000, interval: 200 }

beforeAll(async () => {
  ;[stage, dir] = await Promise.all([openStage(), mkdtemp(join(tmpdir(), 'holdfast-health-'))])
  file = join(dir, 'holdfast.yaml')
  const calendar = getPostponedCalendar()
  const config = {
    temporal: stage.temporal,
    repositories: { hot: { type: 'folder', path: dir } },
    encryption: { recipients: ['age1x'], check: false },
    signing: { keyId: 'a', publicKeys: { a: 'QQ==' } },
    notifications: {
      channels: { chat: { type: 'slack', url: 'https://hooks.example.com/x' } },
      severities: { P2: { after: '0s' } },
    },
    sources: { orders: { driver: 'files', root: '/etc', repository: 'hot', schedules: { scheduled: { calendar } } } },
  }
  await writeFile(file, JSON.stringify(config))
})
afterAll(async () => {
  await stage?.close()
  await rm(dir, { recursive: true, force: true })
})

const createdAt = new Date().toISOString()
const point = {
  source: 'orders',
  id: POINT,
  createdAt,
  completedAt: createdAt,
  verified: true,
  sizeBytes: 1,
  storedBytes: 1,
  parents: [],
}
const services = {
  catalog: async () => ({
    poll: async () => ({ points: [point], problems: [] }),
    listVerifications: async () => [],
    checkRepositoryId: async () => {},
    findLastCheck: async () => undefined,
  }),
  repositoryDriver: async () => ({}),
  close: async () => {},
} as unknown as OpenedServices

/** The exit code, followed by the codes of the reasons. */
async function status(): Promise<(string | number)[]> {
  const streams = catchStreams()
  const unused = async () => {}
  const program = createProgram({ serve: unused, up: unused, openServices: () => services }, streams)
  const exitCode = await program.run(['--config', file, '--json', 'status'])
  const { reasons = [] } = JSON.parse(streams.stdout) as { reasons?: { code: string }[] }
  return [exitCode, ...reasons.map(({ code }) => code)]
}

const execute = (type: string, workflowId: string, input: object = {}) =>
  stage.client.workflow.execute(type, { taskQueue: 'holdfast', workflowId, args: [{ source: 'orders', ...input }] })
const outcomeOf = async (workflowId: string) =>
  (await listRuns(stage.client, `WorkflowId = '${workflowId}'`, 1))[0]?.outcome

test('status exits with 0 only if workers run and the schedules exist and are not paused', async () => {
  expect(await status()).toEqual([3, 'workerMissing', 'workerMissing', 'scheduleMissing'])
  await stage.play(sourceFakes(), async () => {
    await expect.poll(status, POLL).toEqual([3, 'scheduleMissing'])
    await reconcileSchedules(stage.client, await loadConfig(file), { dryRun: false })
    expect(await status()).toEqual([0])
    const schedule = stage.client.schedule.getHandle('holdfast/orders/scheduled')
    await schedule.pause()
    await expect.poll(status, POLL).toEqual([3, 'schedulePaused'])
    await schedule.unpause()
    await expect.poll(status, POLL).toEqual([0])
  })
})

test('status exits with 3 after a failed backup, until a backup succeeds', async () => {
  const publish = async () => {
    throw nonRetryableFailure('INTEGRITY', 'the checksum differs')
  }
  await stage.play(sourceFakes({ publish }), () => expect(execute('backup', 'failing')).rejects.toThrow())
  await expect.poll(status, POLL).toEqual([3, 'backupFailed'])
  await stage.play(sourceFakes(), () => execute('backup', 'succeeding'))
  await expect.poll(status, POLL).toEqual([0])
})

test('a scheduled backup that waits for the end of an outage is reported with its cause and its next attempt', async () => {
  const config = await loadConfig(file)
  const { client } = stage
  await reconcileSchedules(client, config, { dryRun: false })
  const { detectIncidents } = createNotifyActivities({ ...services, config, client } as unknown as Services)
  const refused = ApplicationFailure.create({ type: 'SOURCE_UNREACHABLE', message: 'refused', nextRetryDelay: 1 })
  const fakes = sourceFakes({ checkBackupWindow: async () => ({}), ...createOutageRetryActivities({ client, config }) })
  await stage.play({ ...fakes, preflight: () => Promise.reject(refused) }, async () => {
    await client.schedule.getHandle('holdfast/orders/scheduled').trigger()
    await expect.poll(status, POLL).toEqual([3, 'backupFailed'])
    const summary = expect.stringMatching(/refused\. The next attempt is at /)
    expect((await detectIncidents(null)).messages).toMatchObject([{ event: 'opened', summary }])
  })
  await stage.play(fakes, async () => {
    await execute('backup', 'by-hand')
    const [run] = await listRuns(client, "TemporalScheduledById = 'holdfast/orders/scheduled'", 1)
    expect(await client.workflow.getHandle(run?.workflowId ?? '').result()).toMatchObject({ outcome: 'success' })
  })
  await expect.poll(status, POLL).toEqual([0])
})

test('a stalled backup makes status exit with 3, and is reported with its cause', async () => {
  await reconcileSchedules(stage.client, await loadConfig(file), { dryRun: false })
  const dump = () =>
    withWatchdog(Context.current(), { source: 'orders', timeout: '1s' }, () => new Promise<never>(() => {})).catch(
      ({ code, message }: HoldfastError) => Promise.reject(nonRetryableFailure(code, message)),
    )
  await stage.play(sourceFakes({ dump }), () => expect(execute('backup', 'stalled')).rejects.toThrow())
  await expect.poll(status, POLL).toEqual([3, 'backupFailed'])
  const { detectIncidents } = createNotifyActivities({
    ...services,
    config: await loadConfig(file),
    client: stage.client,
  } as unknown as Services)
  expect((await detectIncidents(null)).messages).toMatchObject([
    {
      channel: 'chat',
      event: 'opened',
      id: 'source/orders',
      summary: expect.stringContaining('dump of orders made no progress for 1s'),
    },
  ])
})

test('the safety backup of a restore does not start retention', async () => {
  await stage.play(sourceFakes(), async () =>
    (await startAsChild(stage.client, 'backup', 'safety', { source: 'orders', kind: 'pre_restore' })).result(),
  )
  await expect(stage.client.workflow.getHandle('safety/retention').describe()).rejects.toThrow(/not found/)
})

test('retention that another run postpones is shown as skipped, not as failed', async () => {
  const gate = createGate()
  await stage.play(sourceFakes({ verifyPoint: gate.wait(sourceFakes()['verifyPoint'] as never) }), async () => {
    const verification = execute('verifyRestore', 'verification')
    await gate.reached()
    await execute('backup', 'concurrent')
    gate.open()
    await verification
  })
  await expect.poll(() => outcomeOf('concurrent/retention'), POLL).toMatch(/^(skipped|failed)$/)
  expect(await outcomeOf('concurrent/retention')).toBe('skipped')
})
