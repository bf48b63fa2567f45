/** Tests when a drill counts, with records in a folder repository. */
import { cp, rm } from 'node:fs/promises'
import { join } from 'node:path'
import { expect, it, onTestFinished } from 'vitest'
import { hashDrillPlan } from '../../../../src/config/drill-plan.ts'
import type { Config, DrillConfig } from '../../../../src/config/schema.ts'
import { createDrillInspector } from '../../../../src/monitoring/status/drills.ts'
import { openServices } from '../../../../workers/services.ts'
import { runOf } from '../../../support/notifications.ts'
import { createAuditFixture } from '../../../support/audit-fixture.ts'

const MONTHLY = { scope: 'restore', source: 'orders', schedule: { calendar: 'monthly 1 04:00' } }

async function createDrill(settings: object = MONTHLY) {
  const notifications = { channels: { chat: { type: 'slack', url: 'https://chat.example.com' } } }
  const fixture = await createAuditFixture({ notifications, drills: { monthly: settings } })
  const planHash = hashDrillPlan(fixture.config, fixture.config.drills['monthly'] as DrillConfig)
  const record = (at: string, verdict: string, drill = 'monthly') =>
    fixture.append(at, 'drill', { report: { drill, verdict, planHash } })
  return { ...fixture, record }
}

function createInspector(config: Config) {
  const services = openServices(config)
  onTestFinished(() => services.close())
  return createDrillInspector(services, config)
}

it.each([
  ['no run', {}, 'notRun'],
  ['a pass within the interval and one day', { '2026-03-01T12:00Z': 'passed' }, 'passed'],
  ['an older pass', { '2026-02-28': 'passed' }, 'overdue'],
  ['an older pass and a cancellation', { '2026-02-01': 'passed', '2026-04-01': 'cancelled' }, 'overdue'],
  ['only a cancellation', { '2026-03-01': 'cancelled' }, 'overdue'],
  ['a pass and an interruption', { '2026-03-20': 'passed', '2026-04-01': 'interrupted' }, 'passed'],
  ['a pass and a failure', { '2026-03-20': 'passed', '2026-03-21': 'failed', '2026-04-01': 'cancelled' }, 'failed'],
  ['a failure and a pass', { '2026-03-20': 'failed', '2026-03-21': 'passed' }, 'passed'],
])('assesses a monthly drill with %s', async (_, verdicts, state) => {
  const { config, record } = await createDrill()
  for (const [at, verdict] of Object.entries(verdicts)) await record(at, verdict)
  await record('2026-04-01', 'passed', 'another')
  expect(await createInspector(config)(Date.parse('2026-04-02'))).toMatchObject([
    { drill: 'monthly', subject: 'orders', state },
  ])
})

it('reports a drill as overdue whose first scheduled run has never ended', async () => {
  const inspect = createInspector((await createDrill({ ...MONTHLY, notice: '48h' })).config)
  const observed = { runs: [], firstStarts: new Map([['monthly', '2026-04-01T04:00:00Z']]) }
  expect(await inspect(Date.parse('2026-04-04'), observed)).toMatchObject([{ state: 'notRun' }])
  expect(await inspect(Date.parse('2026-04-05'), observed)).toMatchObject([{ state: 'overdue' }])
})

it('counts a drill without a schedule until its plan changes', async () => {
  const { config, record, configure } = await createDrill({ ...MONTHLY, schedule: undefined })
  await record('2020-01-01', 'passed')
  expect(await createInspector(config)(Date.now())).toMatchObject([{ state: 'passed' }])
  const changed = await configure({ sources: { orders: { driver: 'files', root: '/srv', repository: 'hot' } } })
  expect(await createInspector(changed)(Date.now())).toMatchObject([{ state: 'planChanged' }])
})

it('reads the records again as soon as a drill has ended', async () => {
  const { config, record } = await createDrill()
  const [inspect, now] = [createInspector(config), Date.parse('2026-04-02')]
  await inspect(now)
  await record('2026-04-01', 'passed')
  expect(await inspect(now)).toMatchObject([{ state: 'notRun' }])
  expect(await inspect(now, { runs: [runOf('drill')], firstStarts: new Map() })).toMatchObject([{ state: 'passed' }])
})

it.each([
  ['has a copy', 'passed'],
  ['has no copy', 'unknown'],
])('if the repository of the record is unreachable and the other one %s, the state is %s', async (copy, state) => {
  const { config, record, dir } = await createDrill()
  await record('2026-04-01', 'passed')
  if (copy === 'has a copy') await cp(join(dir, 'hot'), join(dir, 'dr'), { recursive: true })
  await rm(join(dir, 'hot'), { recursive: true })
  expect(await createInspector(config)(Date.parse('2026-04-02'))).toMatchObject([{ state }])
})
