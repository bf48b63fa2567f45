import type { ScheduleSummary } from '@temporalio/client'
import { expect, it } from 'vitest'
import { parseConfig } from '../../../../src/config/load.ts'
import { inspectSchedules } from '../../../../src/monitoring/status/schedule-health.ts'

const NOW = Date.parse('2026-03-11T10:20:00Z')
const configWith = (more = '') =>
  parseConfig(
    `
repositories: { hot: { type: folder, path: /srv/backups } }
encryption: { recipients: [age1x], check: false }
signing: { keyId: a, publicKeys: { a: QQ== } }
sources: { orders: { driver: files, root: /etc, repository: hot, ${more} schedules: { scheduled: { calendar: "daily 03:00" } } } }
`,
    'holdfast.yaml',
  )
/** Inspects the one schedule, which was created long ago and last started a run at `last`. */
async function inspect(last: string, now: number, { running = [] as string[], config = configWith() } = {}) {
  const runningActions = running.map((workflowId) => ({ workflow: { workflowId } }))
  const info = { createdAt: new Date(0), recentActions: [{ takenAt: new Date(last) }], runningActions }
  const schedule = { scheduleId: 'holdfast/orders/scheduled', state: { paused: false }, info }
  const client = { schedule: { getHandle: () => ({ describe: async () => schedule }) } } as never
  return (await inspectSchedules(client, config, [schedule as unknown as ScheduleSummary], now))[0]
}

it.each([
  ['ran when it was due is not missed', '2026-03-11T03:00:04Z', NOW, undefined],
  ['did not run since it was due is missed', '2026-03-10T03:00:04Z', NOW, '2026-03-11T03:00:00.000Z'],
  [
    'is late by less than an hour is not missed yet',
    '2026-03-10T03:00:04Z',
    Date.parse('2026-03-11T03:59:00Z'),
    undefined,
  ],
])('a schedule that %s', async (_, last, now, missedAt) => {
  expect(await inspect(last, now)).toEqual({
    schedule: 'orders/scheduled',
    sources: ['orders'],
    ...(missedAt && { missedAt }),
  })
})

it.each([
  ['blocks its schedule once the next run was skipped', '2026-03-11T03:02:00Z', '', 'slow'],
  ['does not block its schedule before the next run is due', '2026-03-11T02:59:00Z', '', undefined],
  ['does not block its schedule within the freshness limit', '2026-03-11T04:30:00Z', 'freshness: 26h,', undefined],
  ['blocks its schedule after the freshness limit', '2026-03-11T05:01:00Z', 'freshness: 26h,', 'slow'],
  [
    'does not block its schedule outside the backup window',
    '2026-03-11T03:02:00Z',
    'windows: { open: ["Sat 00:00-24:00"] },',
    undefined,
  ],
])('an unfinished backup %s', async (_, now, more, blockedBy) => {
  const seen = await inspect('2026-03-10T03:00:04Z', Date.parse(now), { running: ['slow'], config: configWith(more) })
  expect(seen?.blockedBy).toBe(blockedBy)
})
