/** Tests the conclusions from a series of probes, and how the status and the notifications present them. */
import { expect, test } from 'vitest'
import { showStatus } from '../../../../src/cli/commands/status.ts'
import { parseConfig } from '../../../../src/config/load.ts'
import type { SiteFacts } from '../../../../src/contract/failover.ts'
import type { GroupObservation, SiteProbe } from '../../../../src/contract/group-watch.ts'
import { selectOutageStart } from '../../../../src/failover/outage-start.ts'
import { observeGroup, type ProbeRound } from '../../../../src/failover/watch/observe.ts'
import { planNotifications } from '../../../../src/monitoring/notify/due-messages.ts'
import { renderMetrics } from '../../../../src/web/metrics.ts'
import { groupCard } from '../../../../src/web/pages/failover-group.ts'
import { addObservation, type GroupOverview } from '../../../../src/monitoring/status/failover-groups.ts'
import { assessHealth, formatHealthHeadline, type Overview } from '../../../../src/monitoring/status/health.ts'

const START = Date.parse('2026-03-10T09:00:00Z')
const site = (host: string) => ({ host, supervisor: { stop: ['systemctl', 'stop', `pg-${host}`] } })
const config = { maxLag: '16MB', sites: { east: site('db1'), west: site('db2') } } as unknown as ProbeRound['config']
const PRIMARY: SiteProbe = { state: 'primary', timeline: 1 }
const STANDBY: SiteProbe = { state: 'standby' }
const SILENT: SiteProbe = { state: 'unreachable' }
const PROMOTED: SiteProbe = { state: 'primary', timeline: 2, promotedEpoch: 1 }

/** Observes rounds that are five seconds apart. Each entry has the number of rounds, and their probes. */
function observe(
  ...series: [count: number, east: SiteProbe, west: SiteProbe, runs?: Partial<ProbeRound>][]
): GroupObservation {
  const rounds = series.flatMap(([count, east, west, runs]) =>
    Array.from({ length: count }, () => ({ probes: { east, west }, ...runs })),
  )
  let observation: GroupObservation | undefined
  for (const [index, round] of rounds.entries())
    observation = observeGroup(
      { group: 'shop', config, observedAt: new Date(START + 5_000 * index).toISOString(), ...round },
      observation,
    )
  return observation as GroupObservation
}
const listCodes = (...series: Parameters<typeof observe>) => observe(...series).alarms.map(({ code }) => code)

test.each(['stopped', 'hung', 'unreachable', 'read-only'] as const)(
  'raises an alarm after the primary was %s for 30 seconds',
  (state) => {
    expect(listCodes([6, { state }, STANDBY])).toEqual([])
    expect(observe([7, { state }, STANDBY]).alarms).toMatchObject([
      { code: 'noPrimary', command: `holdfast failover shop --accept-loss --reason 'east is ${state}' --to west` },
    ])
  },
)

test('distinguishes an unreachable primary from a dead one by the messages that its standby receives', () => {
  expect(listCodes([7, SILENT, { ...STANDBY, silentMs: 29_000 }])).toEqual(['primaryUnreachable'])
  expect(listCodes([7, SILENT, { ...STANDBY, silentMs: 31_000 }])).toEqual(['noPrimary'])
  expect(listCodes([7, { state: 'hung' }, { ...STANDBY, silentMs: 1 }])).toEqual(['noPrimary'])
  expect(listCodes([7, SILENT, SILENT])).toEqual(['primaryUnreachable'])
})

test('a running switch raises no alarm and ends none, and a parked one is named instead of a new failover', () => {
  const running = { isOutageExpected: true, openSwitch: 'failover/shop' }
  expect(listCodes([20, SILENT, STANDBY, running])).toEqual([])
  expect(listCodes([7, SILENT, STANDBY], [2, SILENT, STANDBY, running])).toEqual(['noPrimary'])
  expect(observe([7, SILENT, STANDBY, { openSwitch: 'failover/shop' }]).alarms[0]?.command).toBe(
    'holdfast run show failover/shop',
  )
})

test('two primaries are an alarm until one of them is seen to stop, and the alarm names the promoted site', () => {
  expect(listCodes([1, PRIMARY, PROMOTED])).toEqual([])
  expect(observe([2, PRIMARY, PROMOTED]).alarms).toMatchObject([
    {
      code: 'twoPrimaries',
      detail: expect.stringMatching(/\. west is the primary/),
      command: 'systemctl stop pg-db1  # on east',
    },
  ])
  expect(observe([2, { ...PRIMARY, timeline: 3 }, PROMOTED]).alarms[0]?.detail).toMatch(
    /It is unknown which site was promoted last/,
  )
  expect(listCodes([2, PRIMARY, PROMOTED], [3, SILENT, PROMOTED])).toEqual(['twoPrimaries'])
  expect(listCodes([2, PRIMARY, PROMOTED], [1, { state: 'stopped' }, PROMOTED])).toEqual([])
})

test('the alarm about two primaries names the site that was promoted by hand and the target of DNS, or says that they are unknown', () => {
  const forkedAt = (lsn: string): SiteProbe => ({ state: 'primary', timeline: 2, forks: [{ timeline: 1, lsn }] })
  const getDetail = (east: SiteProbe, site?: string) =>
    observe([2, east, forkedAt('0/10'), { dnsTargets: [{ record: 'db', site }] }]).alarms[0]?.detail
  expect(getDetail({ ...PRIMARY, forks: [] }, 'east')).toMatch(
    /^DNS: db points to east. west is the primary, because it was promoted last/,
  )
  expect(getDetail(forkedAt('0/20'))).toMatch(
    /^DNS: it is unknown where db points. It is unknown which site was promoted last/,
  )
})

test('an attested fence is an alarm until the promoted site no longer records it', () => {
  const attested: SiteProbe = { ...PROMOTED, pendingFence: { epoch: 1, method: 'attested' } }
  expect(listCodes([1, { state: 'stopped' }, attested], [2, SILENT, SILENT])).toEqual(['fenceUnverified'])
  expect(listCodes([1, SILENT, attested], [1, SILENT, PROMOTED])).toEqual([])
  expect(listCodes([1, SILENT, { ...PROMOTED, pendingFence: { epoch: 1, method: 'command' } }])).toEqual([])
})

/** Builds the status of a group whose last readiness check passed, `seconds` after the first probe. */
function buildOverview(observed: GroupObservation | undefined, seconds: number): Overview {
  const now = START + 1000 * seconds
  const checked = {
    at: new Date(START).toISOString(),
    ready: true,
    primary: 'east',
    standby: 'west',
    lag: '0 B behind',
    failing: [],
  }
  const groups = [addObservation({ group: 'shop', command: '', checked }, observed, now)]
  const empty = {
    sources: [],
    repositories: [],
    drills: [],
    waiting: [],
    runs: [],
    failures: [],
    schedules: [],
    queues: [],
  }
  return assessHealth({
    ...empty,
    at: new Date(now).toISOString(),
    groups,
    unreachable: {},
    certificates: [],
    problems: [],
  })
}

test('an alarm is the first line of the status and of the page, and changes the metrics', async () => {
  const overview = buildOverview(observe([7, SILENT, STANDBY]), 35)
  const lines: string[] = []
  showStatus({ output: { result: (_: unknown, text: string[]) => lines.push(...text) } } as never, overview, {
    window: false,
  })
  expect(lines[0]).toMatch(/^FAILING shop has no primary: east is unreachable, west is standby/)
  expect(formatHealthHeadline(overview)).toBe('shop has no primary.')
  expect(groupCard(overview.groups[0] as GroupOverview)).not.toMatch(/>Ready<|>east</)
  const { text } = await renderMetrics(overview)
  expect(text).toContain('holdfast_failover_group_ready{group="shop"} 0')
  expect(text).toContain('holdfast_failover_group_primaries{group="shop"} 0')
})

test('a stale or missing observation is not healthy, and a single timeout changes nothing', () => {
  const healthy = observe([1, PRIMARY, STANDBY])
  const overviews = [buildOverview(healthy, 5), buildOverview(healthy, 31), buildOverview(undefined, 5)]
  expect(overviews.map(({ health }) => health)).toEqual(['recoverable', 'unknown', 'unknown'])
  const afterTimeouts = (count: number) =>
    buildOverview(observe([1, PRIMARY, STANDBY], [count, SILENT, STANDBY]), 15).health
  expect([afterTimeouts(1), afterTimeouts(2)]).toEqual(['recoverable', 'degraded'])
})

const settings = parseConfig(
  `
repositories: { hot: { type: folder, path: /srv/backups } }
encryption: { recipients: [age1x] }
signing: { keyId: a, publicKeys: { a: QQ== } }
sources: {}
notifications: { channels: { hook: { type: webhook, url: "https://example.com" } } }`,
  'holdfast.yaml',
)

test('the P1 incident is resolved by a primary, and not by a missing or restarted observation', () => {
  const plan = (observed?: GroupObservation, state?: Parameters<typeof planNotifications>[2]) =>
    planNotifications({ overview: buildOverview(observed, 30), reasons: new Map() }, settings, state)
  const { messages, state } = plan(observe([7, SILENT, STANDBY]))
  expect(messages).toMatchObject([{ id: 'primary/shop', severity: 'P1' }])
  const isResolved = (observed?: GroupObservation) =>
    plan(observed, state).state.threads.some(({ id, endedAt }) => id === 'primary/shop' && endedAt)
  expect([undefined, observe([1, SILENT, STANDBY]), observe([1, PRIMARY, STANDBY])].map(isResolved)).toEqual([
    false,
    false,
    true,
  ])
})

test('an outage starts at the last successful probe, or else at the latest sign of the primary', () => {
  const at = (seconds: number) => new Date(START + 1000 * seconds).toISOString()
  const select = (peer: object, observed?: Partial<GroupObservation>) =>
    selectOutageStart(undefined, { peer } as SiteFacts, observed, START + 900_000)
  const watched = observe([3, PRIMARY, STANDBY], [100, { state: 'hung' }, STANDBY])
  expect(select({ lastMessageAt: at(500) }, watched)).toEqual({ at: at(10), evidence: 'probe' })

  const afterGap = { lastPrimaryAt: at(0), noPrimarySince: at(600) }
  expect(select({ lastMessageAt: at(500), lastCommitAt: at(1) }, afterGap)).toEqual({
    at: at(500),
    evidence: 'message',
  })
  const fresh = observe([7, SILENT, STANDBY])
  expect(select({ lastProbeAt: at(-200), lastCommitAt: at(-9000) }, fresh)).toEqual({ at: at(-200), evidence: 'probe' })
  expect(select({ lastProbeAt: '' }, fresh)).toBeUndefined()
})

const AHEAD: SiteProbe = { ...PRIMARY, walLsn: '0/9000000' }
const BEHIND: SiteProbe = { ...STANDBY, walLsn: '0/1000000', replayAgeSeconds: 400 }
const CAUGHT_UP: SiteProbe = { ...BEHIND, walLsn: '0/9000000' }

test('a lag above the limit is an alarm after a minute without a break, in bytes or in time', () => {
  expect(listCodes([12, AHEAD, BEHIND])).toEqual([])
  expect(listCodes([12, AHEAD, BEHIND], [1, AHEAD, SILENT])).toEqual(['standbyLagging'])
  expect(listCodes([12, AHEAD, BEHIND], [1, AHEAD, CAUGHT_UP], [12, AHEAD, BEHIND])).toEqual([])
  const within = (maxLag: string, standby: SiteProbe) =>
    listCodes([20, AHEAD, standby, { config: { ...config, maxLag } }])
  expect([within('5m', BEHIND), within('10m', BEHIND), within('1GB', BEHIND), within('5m', CAUGHT_UP)]).toEqual([
    ['standbyLagging'],
    [],
    [],
    [],
  ])
})

test('a lag alarm degrades the status, is sent without a further delay, and ends only when the standby has caught up', () => {
  const plan = (observed: GroupObservation, state?: Parameters<typeof planNotifications>[2]) =>
    planNotifications(
      { overview: buildOverview(observed, (Date.parse(observed.observedAt) - START) / 1000), reasons: new Map() },
      settings,
      state,
    )
  const lagging = observe([13, AHEAD, BEHIND])
  expect(buildOverview(lagging, 60).health).toBe('degraded')
  const { messages, state } = plan(lagging)
  expect(messages).toMatchObject([{ id: 'lag/shop', severity: 'P2' }])
  const isResolved = (standby: SiteProbe) =>
    plan(observe([14, AHEAD, standby]), state).state.threads.some(({ id, endedAt }) => id === 'lag/shop' && endedAt)
  expect([SILENT, CAUGHT_UP].map(isResolved)).toEqual([false, true])
})

test('gives Patroni a minute to elect a leader, and shows the site as before in that time', () => {
  const leaderless: SiteProbe = { state: 'leaderless' }
  expect(observe([1, PRIMARY, STANDBY], [12, leaderless, STANDBY])).toMatchObject({
    alarms: [],
    sites: { east: { state: 'primary' } },
  })
  expect(observe([1, PRIMARY, STANDBY], [12, PRIMARY, leaderless])).toMatchObject({
    alarms: [],
    sites: { west: { state: 'standby' } },
  })
  expect(observe([1, PRIMARY, STANDBY], [13, leaderless, STANDBY]).alarms).toMatchObject([
    { code: 'noPrimary', command: "holdfast failover shop --accept-loss --reason 'east is leaderless' --to west" },
  ])
  // A region that is lost during an election gets no more time.
  expect(listCodes([1, PRIMARY, STANDBY], [3, leaderless, STANDBY], [4, { state: 'stopped' }, STANDBY])).toEqual([
    'noPrimary',
  ])
})
