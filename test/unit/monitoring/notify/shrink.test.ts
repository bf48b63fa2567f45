/** Tests notifications about a source that shrank, using the real shrink guard. */
import { expect, it } from 'vitest'
import type { NotificationMessage, NotifyState } from '../../../../src/contract/notify.ts'
import type { PointSummary } from '../../../../src/core/records/schemas.ts'
import { checkShrink } from '../../../../src/core/retention/shrink.ts'
import { planNotifications } from '../../../../src/monitoring/notify/due-messages.ts'
import { buildSourceFacts as factsOf } from '../../../../src/monitoring/status/overview.ts'
import { point, verified } from '../../../support/retention.ts'
import { configOf, overviewOf } from '../../../support/notifications.ts'

const config = configOf('{ channels: { chat: { type: slack, url: "https://hooks.example.com/x" } } }')

/** Takes one verified backup per size, a day apart, and returns the messages of two checks after each. */
function backUpAndNotify(sizes: number[]) {
  const points: PointSummary[] = []
  const sent: NotificationMessage[] = []
  let watch: NotifyState | undefined
  for (const [index, sizeBytes] of sizes.entries()) {
    const taken = point(sizes.length - index, { sizeBytes, ...verified })
    points.unshift({ ...taken, ...checkShrink(taken, points, 0.5) })
    for (const hoursLater of [1, 12]) {
      const now = Date.parse(taken.createdAt) + hoursLater * 3_600_000
      const sources = [factsOf('orders', { driver: 'files', points, runs: [], now })]
      const due = planNotifications(
        { overview: overviewOf({ sources, at: new Date(now).toISOString() }), reasons: new Map() },
        config,
        watch,
      )
      watch = due.state
      for (const { id, channel, state } of due.messages)
        for (const thread of watch.threads.filter((one) => one.id === id)) thread.delivered[channel] = state
      sent.push(...due.messages)
    }
  }
  return { ids: points.map(({ id }) => id).reverse(), sent }
}

it('a shrink is reported once, however many backups follow', () => {
  const { sent } = backUpAndNotify([1000, 1000, 400, 0, 0, 0])
  expect(sent).toMatchObject([{ id: 'source/orders', event: 'opened', title: expect.stringContaining('shrank') }])
})

it('the message about a shrink names the held recovery point, and not the verified backup of the emptied source', () => {
  const { ids, sent } = backUpAndNotify([1000, 1000, 0])
  expect(sent[0]?.impact).toContain(`restore ${ids[1]}`)
  expect(sent[0]?.impact).not.toContain('newest verified recovery point is from')
})

it('a change between pgBackRest and pg_basebackup is not a shrink', () => {
  const earlier = [point(2, { sizeBytes: 1000, label: '20260101-000000F', ...verified })]
  expect(checkShrink(point(1, { sizeBytes: 100 }), earlier, 0.5)).toEqual({})
  expect(checkShrink(point(1, { sizeBytes: 100, label: '20260102-000000F' }), earlier, 0.5)).toHaveProperty('shrink')
})
