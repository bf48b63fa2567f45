import { describe, expect, it } from 'vitest'
import { locateServers } from '../../../../src/config/server-address.ts'
import type { NotificationMessage, NotifyState } from '../../../../src/contract/notify.ts'
import { findOutageCause } from '../../../../src/core/outage-causes.ts'
import { planNotifications } from '../../../../src/monitoring/notify/due-messages.ts'
import { formatBody, pagerdutyBody } from '../../../../src/monitoring/notify/format.ts'
import type { FailureCause } from '../../../../src/monitoring/notify/outages.ts'
import type { Observations, SourceFacts } from '../../../../src/monitoring/status/overview.ts'
import type { RunListing } from '../../../../src/temporal/runs/describe.ts'
import { configOf, minutesLater, overviewOf, runOf, well } from '../../../support/notifications.ts'

const DATABASES = Array.from({ length: 40 }, (_, index) => `db${String(index).padStart(2, '0')}`)
const dump = (connection: string) => ({ driver: 'postgres-logical', connection, repository: 'hot', replicas: ['dr'] })
const SOURCES = {
  ...Object.fromEntries(DATABASES.map((name) => [name, dump(`postgres://backup@pg/${name}`)])),
  alone: dump('host=pg port=5433 dbname=alone'),
}
const SERVER_DOWN = findOutageCause('SOURCE_UNREACHABLE', true)
const WRONG_PASSWORD = findOutageCause('SOURCE_UNREACHABLE', false)
const STORE_DOWN = findOutageCause('STORE_UNREACHABLE', true)
const OVERDUE = { fresh: false, ageHours: 26 }

interface SourceState extends Partial<SourceFacts> {
  failure?: { cause: FailureCause | undefined } & Partial<RunListing>
}
type Check = (minute: number, state: (index: number) => SourceState | false, more?: Partial<Observations>) => void

/** Stand-in for the notification workflow, with one PagerDuty channel. The source `alone` has the index 40. */
async function simulate(after = '2m', incidents = '{}'): Promise<{ check: Check; sent: NotificationMessage[] }> {
  const config = configOf(
    `{ channels: { pager: { type: pagerduty, routingKey: k } }, incidents: ${incidents},
    severities: { P2: { after: ${after} }, P3: { after: ${after} } } }`,
    JSON.stringify(SOURCES),
  )
  const servers = await locateServers(config)
  const sent: NotificationMessage[] = []
  let previous: NotifyState | undefined
  const check: Check = (minute, getState, more) => {
    const runs: RunListing[] = []
    const causes = new Map<string, FailureCause>()
    const sources = Object.keys(SOURCES).map((source, index): SourceFacts => {
      const { failure, ...facts } = getState(index) || {}
      const healthy = { ...well, source, repositories: ['hot', 'dr'], newestAt: minutesLater(-1440), ...facts }
      if (!failure) return healthy
      const { cause, type = 'backup', ...listing } = failure
      const workflowId = `${type}/${source}/daily-2026-01-15T12:00:00Z`
      runs.push(runOf(type, { workflowId, subject: source, nextAttemptAt: minutesLater(minute + 1), ...listing }))
      if (cause) causes.set(workflowId, cause)
      return type === 'backup' ? { ...healthy, failedBackup: workflowId } : healthy
    })
    const overview = overviewOf({ at: minutesLater(minute), sources, runs, ...more })
    const reasons = new Map(runs.map(({ workflowId }) => [workflowId, 'connection refused']))
    const input = { overview, reasons, causes: { runs: causes, streams: new Map(), servers } }
    const { state, messages } = planNotifications(input, config, previous)
    for (const message of messages)
      for (const thread of state.threads) if (thread.key === message.key) thread.delivered['pager'] = message.state
    sent.push(...messages)
    previous = state
  }
  return { check, sent }
}

const listEvents = (sent: NotificationMessage[]) => sent.map(({ event, id }) => `${event} ${id}`)
const down = (index: number): SourceState | false => index < 40 && { failure: { cause: SERVER_DOWN } }

describe('sources on a server that is down', () => {
  it.each(['0s', '2m'])('share one incident if they fail and recover one by one (delay: %s)', async (after) => {
    const { check, sent } = await simulate(after)
    for (let minute = 0; minute < 70; minute++)
      check(minute, (index) => {
        const since = minute - Math.floor(index / 4)
        if (index === 40 || since >= 20) return { newestAt: minutesLater(minute) }
        // Some are overdue before their own backup fails, and all for a moment after it has succeeded.
        return { ...(minute >= 5 && OVERDUE), ...(since >= 0 && since < 18 && down(index)) }
      })
    expect(listEvents(sent)).toEqual(['opened server/pg:5432', 'ended server/pg:5432'])
    expect(sent[1]?.endedAt).toBe(minutesLater(29))
    const [trigger, resolve] = sent.map((message) => pagerdutyBody(message, 'k'))
    expect(resolve).toMatchObject({ event_action: 'resolve', dedup_key: Reflect.get(trigger ?? {}, 'dedup_key') })
  })

  it('are named with the cause, the command and the next attempt', async () => {
    const { check, sent } = await simulate('0s')
    check(0, down)
    const body = formatBody(sent[0] as NotificationMessage)
    expect(body).toMatch(/^The server pg:5432 is unavailable\. .*connection refused/)
    expect(body).toContain('40 sources: db00, db01, db02, db03, db04, and 35 more. The next attempt is at ')
    expect(body).toContain('\n  holdfast backup --all')
  })

  it('leave the incident if they then fail for another reason', async () => {
    const { check, sent } = await simulate('0s')
    check(0, down)
    check(1, (index) => (index === 7 ? { ...OVERDUE, failure: { cause: WRONG_PASSWORD } } : down(index)))
    check(2, (index) => index === 7 && { ...OVERDUE, failure: { cause: WRONG_PASSWORD } })
    expect(listEvents(sent)).toEqual(['opened server/pg:5432', 'opened source/db07', 'ended server/pg:5432'])
  })

  it('get their own incident if they stay overdue after the outage', async () => {
    const { check, sent } = await simulate('0s')
    check(0, down)
    check(29, (index) => index === 7 && OVERDUE)
    expect(sent).toHaveLength(1)
    check(30, (index) => index === 7 && OVERDUE)
    expect(listEvents(sent).slice(1)).toEqual(['ended server/pg:5432', 'opened source/db07'])
  })

  it('keep an earlier incident open until they have recovered', async () => {
    const { check, sent } = await simulate('0s')
    check(0, (index) => (index === 1 ? OVERDUE : index === 2 && { failure: { cause: WRONG_PASSWORD } }))
    check(1, (index) => ({ ...(index === 1 && OVERDUE), ...down(index) }))
    expect(listEvents(sent)).toEqual(['opened source/db02', 'opened source/db01', 'opened server/pg:5432'])
    check(2, () => false)
    expect(sent.slice(3).map(({ event }) => event)).toEqual(['ended', 'ended', 'ended'])
  })

  it('are announced as early, and with the same severity, as by themselves', async () => {
    const { check, sent } = await simulate()
    check(0, (index) => index < 40 && OVERDUE)
    for (const minute of [1, 2]) check(minute, (index) => ({ ...(index < 40 && OVERDUE), ...down(index) }))
    expect(listEvents(sent)).toEqual(['opened server/pg:5432'])

    const urgent = await simulate('2m', '{ stale: P1 }')
    urgent.check(0, (index) => ({ ...(index === 3 && OVERDUE), ...down(index) }))
    expect(urgent.sent).toMatchObject([{ id: 'server/pg:5432', severity: 'P1' }])
  })

  it('do not include a source on another port', async () => {
    const { check, sent } = await simulate('0s')
    check(0, () => ({ failure: { cause: SERVER_DOWN } }))
    expect(listEvents(sent)).toEqual(['opened server/pg:5432', 'opened source/alone'])
  })
})

describe('sources with a repository that is down', () => {
  it('share its incident until their backups have succeeded', async () => {
    const { check, sent } = await simulate('0s')
    const unreachable = { hot: 'no answer', dr: 'no answer' }
    const failure = { cause: STORE_DOWN }
    check(0, () => ({ isUnknown: true }), { unreachable })
    for (const minute of [1, 2, 3, 4])
      check(minute, (index) => ({ isUnknown: true, ...(index < minute * 11 && { failure }) }), { unreachable })
    expect(sent.at(-1)?.commands).toContain('holdfast backup --all')
    for (const minute of [5, 6, 7, 8, 9])
      check(minute, (index) => index >= (minute - 5) * 11 && { ...OVERDUE, failure })
    const events = listEvents(sent).filter((event) => !event.endsWith('/dr'))
    expect(events).toEqual(['opened repository/hot', 'changed repository/hot', 'ended repository/hot'])
    expect(sent.at(-1)?.endedAt).toBe(minutesLater(9))
  })

  it.each([
    ['hot', { type: 'verifyRestore', cause: STORE_DOWN }],
    ['dr', { type: 'verifyRestore', cause: STORE_DOWN }],
    ['dr', { type: 'replicate', cause: STORE_DOWN }],
    ['dr', { type: 'replicate', outcome: 'degraded', cause: { repository: 'dr', isCertain: false } }],
  ] as const)('share the incident of %s if this run fails: %j', async (repository, failure) => {
    const { check, sent } = await simulate('0s')
    check(0, () => ({ failure }), { unreachable: { [repository]: 'no answer' } })
    for (const minute of [1, 60]) check(minute, (index) => index >= minute / 2 && { failure })
    check(61, () => false)
    expect(listEvents(sent)).toEqual([`opened repository/${repository}`, `ended repository/${repository}`])
  })
})

it('sources have the same server if they have the same host and port, also without their secrets', async () => {
  const redis = (url: string) => ({ driver: 'redis', url, repository: 'hot' })
  const sources = {
    a: dump('postgres://u:$' + '{env:HOLDFAST_UNSET}@PG:5432/a'),
    b: dump('host=pg dbname=b user=other'),
    c: dump('$' + '{env:HOLDFAST_UNSET}'),
    d: dump('$' + '{env:HOLDFAST_UNSET}'),
    e: dump('host=/run/postgresql dbname=e'),
    f: { ...redis('redis://127.0.0.1'), host: 'cache-1' },
    g: redis('redis://cache:6379'),
    h: { driver: 'files', root: '/etc', repository: 'hot' },
  }
  expect(Object.fromEntries(await locateServers(configOf('{}', JSON.stringify(sources))))).toEqual({
    ...{ a: 'pg:5432', b: 'pg:5432', c: 'of c', d: 'of c' },
    ...{ e: 'localhost:5432', f: 'localhost:6379 on cache-1', g: 'cache:6379' },
  })
})
