/** Feeds the same observations to every surface, and checks that all of them show the same verdict. */
import { afterAll, beforeAll, expect, it } from 'vitest'
import { emptyObservations, openSamplePage, type SamplePage } from '../../../../scripts/sample-page.ts'
import { showStatus } from '../../../../src/cli/commands/status.ts'
import type { CommandOutput } from '../../../../src/cli/output.ts'
import type { ServerProblem } from '../../../../src/contract/server-problems.ts'
import { planNotifications } from '../../../../src/monitoring/notify/due-messages.ts'
import {
  assessHealth,
  formatHealthHeadline,
  formatReasonTitle,
  type HealthReason,
  type Overview,
} from '../../../../src/monitoring/status/health.ts'
import type { DrillState } from '../../../../src/monitoring/status/drills.ts'
import { buildSourceFacts, type Observations, type SourceFacts } from '../../../../src/monitoring/status/overview.ts'
import { HEALTH_VALUES } from '../../../../src/web/metrics.ts'
import { getHealthTone, HEALTH_LABELS } from '../../../../src/web/pages/components.ts'
import { createOverviewCache } from '../../../../src/web/listen.ts'
import { AT, CHANNELS, configOf, minutesLater, runOf, well } from '../../../support/notifications.ts'
import { type Health, REASONS } from '../../../../src/monitoring/status/reason-codes.ts'

type State = Partial<Observations>
const source = (facts: Partial<SourceFacts>): State => ({ sources: [{ ...well, ...facts }] })
const withServerProblem = (kind: ServerProblem['kind']): State =>
  source({ serverProblems: [{ kind, name: 'check', detail: 'a change', next: 'undo it' }] })
const schedule = (facts: object): State => ({
  schedules: [{ schedule: 'orders/daily', sources: ['orders'], ...facts }],
})
const fill = (state: 'warn' | 'full'): State => ({
  repositories: [{ repository: 'hot', points: 1, usedBytes: 9, maxBytes: 9, state }],
})
const drill = (state: DrillState): State => ({
  drills: [{ drill: 'monthly', scope: 'restore', subject: 'orders', state }],
})
const checked = { at: AT, ready: false, primary: 'east', standby: 'west', lag: '0', failing: [] }
const SHRINK = { id: 'p2', at: AT, heldId: 'p1', unit: 'rows', before: 1000, after: 0 }
const STANDBY = { server: 'dr', database: 'orders', recoveryPoint: 'p1', dataTime: AT }
const standby = (facts: object): State => source({ warmStandby: { server: 'dr', state: STANDBY, ...facts } })
const DROPPED = { database: 'Orders', at: AT, isAccepted: false }
const FAILOVER = runOf('failover', {
  subject: 'shop',
  outcome: 'success',
  unprotected: { source: 'orders', since: minutesLater(-8) },
})
const afterFailover = (ageHours: number, ...runs: Observations['runs']): State => ({
  ...source({ ageHours }),
  runs: [...runs, FAILOVER],
})
const observe = (state: State): Observations => ({ ...emptyObservations(), at: AT, sources: [well], ...state })

/** The reason, the observations, the health of the installation, the health of the source, and the exit code. */
const CASES: [HealthReason['code'] | 'none', State, Health, Health | undefined, number][] = [
  ['none', {}, 'recoverable', 'recoverable', 0],
  [
    'pagesViolated',
    source({ pageViolation: { base: 'p1', foundBy: 'p3', tables: ['public.t'] } }),
    'failing',
    'failing',
    3,
  ],
  ['sourceShrank', source({ shrink: SHRINK }), 'failing', 'failing', 3],
  ['none', standby({ behindSince: minutesLater(-1) }), 'recoverable', 'recoverable', 0],
  ['warmStandbyBehind', standby({ behindSince: minutesLater(-3000) }), 'degraded', 'degraded', 3],
  ['warmStandbyFailed', standby({ failedRun: 'backup/orders/1/warm-standby' }), 'degraded', 'degraded', 3],
  [
    'warmStandbyDiffers',
    standby({ state: { ...STANDBY, differences: [{ id: 'privileges', message: 'm' }] } }),
    'degraded',
    'degraded',
    3,
  ],
  [
    'none',
    standby({ state: { ...STANDBY, differences: [{ id: 'settings', message: 'm', isAccepted: true }] } }),
    'recoverable',
    'recoverable',
    0,
  ],
  ['warmStandbyPromoted', standby({ state: { ...STANDBY, isPromoted: true } }), 'degraded', 'degraded', 3],
  [
    'databaseDropped',
    source({ dropped: DROPPED, failedBackup: 'backup/orders/1', fresh: false }),
    'failing',
    'failing',
    3,
  ],
  [
    'none',
    source({ dropped: { ...DROPPED, isAccepted: true }, failedBackup: 'backup/orders/1' }),
    'recoverable',
    'recoverable',
    0,
  ],
  [
    'databasesPartial',
    { unlistedDatabases: [{ source: 'orders', databases: [], partial: [{ database: 'shop', source: 'orders' }] }] },
    'degraded',
    'recoverable',
    3,
  ],
  [
    'databasesUnlisted',
    { unlistedDatabases: [{ source: 'orders', databases: ['crm'] }] },
    'degraded',
    'recoverable',
    3,
  ],
  ['databasesUnknown', { unknownDatabases: { all: 'timed out' } }, 'unknown', 'recoverable', 3],
  [
    'discoveryFailed',
    { unknownDatabases: {}, notices: { discoveryFailed: 'all: timed out' } },
    'degraded',
    'recoverable',
    3,
  ],
  ['sourcesUnknown', { unknownSources: ['sets.shop names odrers'] }, 'degraded', 'recoverable', 3],
  ['backupFailed', source({ failedBackup: 'backup/orders/1' }), 'failing', 'failing', 3],
  ['verificationFailed', source({ failed: ['p2'] }), 'failing', 'failing', 3],
  [
    'neverBackedUp',
    {
      sources: [
        { ...well, points: 0, verified: undefined },
        { ...well, source: 'users' },
      ],
    },
    'never',
    'never',
    3,
  ],
  ['neverVerified', source({ verified: undefined }), 'unverified', 'unverified', 3],
  ['backupStale', source({ fresh: false, ageHours: 30 }), 'stale', 'stale', 3],
  [
    'verificationStale',
    source({ maxVerifiedAgeSeconds: 7 * 3600, verified: { id: 'p1', at: minutesLater(-480) } }),
    'stale',
    'stale',
    3,
  ],
  ['objectiveMissed', source({ lossSeconds: 90, rpoSeconds: 60 }), 'missed', 'missed', 3],
  ['backupUnscheduled', source({ isUnscheduled: true }), 'degraded', 'degraded', 3],
  ['backupIncomplete', source({ unavailable: 400 }), 'degraded', 'degraded', 3],
  ['clockWrong', source({ futureDated: ['p9'] }), 'unknown', 'unknown', 3],
  [
    'baseMissing',
    source({ incompleteChains: [{ repository: 'hot', id: 'p3', missingParent: 'p1' }] }),
    'failing',
    'failing',
    3,
  ],
  [
    'chainIncomplete',
    source({ incompleteChains: [{ repository: 'hot', id: 'p3', missingParent: 'p1', completeIn: 'dr' }] }),
    'degraded',
    'degraded',
    3,
  ],
  ['primaryMissing', source({ notInPrimary: 'hot' }), 'degraded', 'degraded', 3],
  ['walUnreadable', source({ windowProblem: 'no stanza' }), 'unknown', 'unknown', 3],
  ['streamingBehind', withServerProblem('lag'), 'failing', 'failing', 3],
  ['replayBlocked', withServerProblem('replay'), 'failing', 'failing', 3],
  ['baseBackupBlocked', withServerProblem('backup'), 'degraded', 'degraded', 3],
  ['slotIdle', withServerProblem('slot'), 'degraded', 'degraded', 3],
  ['archiverFailing', source({ archiverFailure: 'archive_mode is off' }), 'failing', 'failing', 3],
  [
    'walSourceMismatch',
    source({ history: { walSource: 'pg', windows: [], replayed: [], mismatch: { systemId: '7', walSystemId: '8' } } }),
    'failing',
    'failing',
    3,
  ],
  [
    'clusterWithoutBackup',
    source({ window: { windows: [], gaps: [], clusterWithoutBackup: '7' } }),
    'stale',
    'stale',
    3,
  ],
  [
    'walReplayFailed',
    source({ failedWalReplay: { id: 'p1', ok: false, at: AT, since: AT, seconds: 1 } }),
    'failing',
    'failing',
    3,
  ],
  ['walGap', source({ walGaps: 2 }), 'degraded', 'degraded', 3],
  [
    'lostWithSite',
    source({ withoutSite: [{ site: 'east', state: 'lost', detail: 'hot is in east' }] }),
    'degraded',
    'degraded',
    3,
  ],
  [
    'objectiveMissedWithoutSite',
    source({
      rpoSeconds: 60,
      window: { windows: [], gaps: [] },
      withoutSite: [{ site: 'east', state: 'restorable', detail: '', lossSeconds: 90 }],
    }),
    'degraded',
    'degraded',
    3,
  ],
  ['replicaMissing', source({ replicas: [{ repository: 'dr', points: 0 }] }), 'degraded', 'degraded', 3],
  [
    'replicaStale',
    source({ replicas: [{ repository: 'dr', points: 1, newest: 'p1', staleSince: AT }] }),
    'degraded',
    'degraded',
    3,
  ],
  [
    'replicaFailed',
    source({ replicas: [{ repository: 'dr', points: 1, newest: 'p1', failed: ['p1'] }] }),
    'degraded',
    'degraded',
    3,
  ],
  [
    'repositoryUnreachable',
    { ...source({ isUnknown: true, points: 0 }), unreachable: { hot: 'timeout' } },
    'unknown',
    'unknown',
    8,
  ],
  [
    'repositoryUnreachable',
    { ...source({ repositories: ['hot', 'dr'] }), unreachable: { hot: 'timeout' } },
    'unknown',
    'unknown',
    3,
  ],
  [
    'repositoryMismatch',
    { ...source({ points: 0 }), mismatched: [{ repository: 'hot', message: 'no ID' }] },
    'failing',
    'failing',
    3,
  ],
  ['repositoryFull', fill('full'), 'failing', 'failing', 3],
  [
    'repositoryDamaged',
    { damage: [{ repository: 'hot', points: ['orders/p1'], keys: [] }] },
    'degraded',
    'degraded',
    3,
  ],
  ['repositoryNearlyFull', fill('warn'), 'degraded', 'degraded', 3],
  [
    'recordsMissing',
    { missingRecords: [{ repository: 'hot', scope: 'orders', keys: ['p3/manifest.json'] }] },
    'failing',
    'failing',
    3,
  ],
  ['recordsUntrusted', { problems: [{ key: 'orders/p3', message: 'bad signature' }] }, 'degraded', 'recoverable', 3],
  [
    'upgradeRequired',
    { problems: [{ key: 'orders/p3', code: 'UPGRADE_REQUIRED', message: 'newer' }] },
    'degraded',
    'recoverable',
    3,
  ],
  [
    'programMissing',
    { missingPrograms: [{ source: 'orders', names: ['gpg'], points: 2, oldestId: 'p1', machines: ['one'] }] },
    'degraded',
    'degraded',
    3,
  ],
  ['keyCheckFailed', { keys: { workflowId: 'checkKeys/1', at: AT, ok: false } }, 'failing', 'recoverable', 3],
  ['temporalUnreachable', { temporal: 'connection refused' }, 'unknown', 'unknown', 8],
  ['temporalNotChecked', { isRepositoryOnly: true }, 'unknown', 'unknown', 0],
  [
    'workerMissing',
    { queues: [{ queue: 'holdfast-data', roles: 'data', sources: ['orders'], workers: 0 }] },
    'degraded',
    'degraded',
    3,
  ],
  [
    'workerDiffers',
    { differingWorkers: [{ worker: '17@node2', sources: ['orders'], parts: ['server'] }] },
    'degraded',
    'degraded',
    3,
  ],
  ['scheduleMissing', schedule({ isMissing: true }), 'degraded', 'degraded', 3],
  ['schedulePaused', schedule({ isPaused: true }), 'degraded', 'degraded', 3],
  ['scheduleBlocked', schedule({ blockedBy: 'backup/orders/1' }), 'degraded', 'degraded', 3],
  ['scheduleMissed', schedule({ missedAt: AT }), 'degraded', 'degraded', 3],
  [
    'stateLost',
    { notices: { stateLost: 'temporal.db was missing', configRejected: '' } },
    'degraded',
    'recoverable',
    3,
  ],
  [
    'takenOver',
    { notices: { replacedBy: { number: 1, createdAt: AT, address: 'west:7233', actor: 'ana@spare' } } },
    'degraded',
    'recoverable',
    3,
  ],
  [
    'standbyUnreachable',
    { notices: { standbyUnreachable: 'Temporal at west:7233 does not answer' } },
    'degraded',
    'recoverable',
    3,
  ],
  ['variablesIgnored', { notices: { variablesIgnored: 'HOLDFAST_FREQUENT is true' } }, 'degraded', 'recoverable', 3],
  [
    'configRejected',
    { notices: { stateLost: '', configRejected: 'holdfast.yaml has one problem' } },
    'degraded',
    'recoverable',
    3,
  ],
  [
    'temporalStalled',
    { stalledSince: AT, queues: [{ queue: 'holdfast', roles: 'control', sources: [], workers: 1 }] },
    'failing',
    'failing',
    3,
  ],
  ['diskLow', { notices: { stateDiskLow: '/state is running out of space' } }, 'degraded', 'recoverable', 3],
  [
    'diskLow',
    { disks: [{ use: 'the scratch folder', path: '/tmp', state: 'low', detail: '1 MB free' }] },
    'degraded',
    'recoverable',
    3,
  ],
  [
    'runFailed',
    { runs: [runOf('retention', { workflowId: 'retention/orders/r-2026-01-15T02:00:00Z' })] },
    'degraded',
    'degraded',
    3,
  ],
  ['primaryUnprotected', afterFailover(1, runOf('backup', { outcome: 'success' })), 'failing', 'failing', 3],
  ['none', afterFailover(0.1), 'recoverable', 'recoverable', 0],
  [
    'none',
    afterFailover(1, runOf('backup', { outcome: 'success', startedAt: minutesLater(-7) })),
    'recoverable',
    'recoverable',
    0,
  ],
  [
    'standbyLagging',
    {
      groups: [
        {
          group: 'shop',
          command: '',
          observed: {
            observedAt: AT,
            sites: {},
            alarms: [{ code: 'standbyLagging', text: 'shop lags', detail: '1 GB', command: 'x' }],
          },
        },
      ],
    },
    'degraded',
    'recoverable',
    3,
  ],
  ['groupNotReady', { groups: [{ group: 'shop', command: '', checked }] }, 'degraded', 'recoverable', 3],
  ...(['twoPrimaries', 'noPrimary', 'primaryUnreachable', 'fenceUnverified'] as const).map(
    (code): (typeof CASES)[number] => {
      const observed = {
        observedAt: AT,
        sites: {},
        alarms: [{ code, text: 'shop has an alarm', detail: 'east is hung', command: 'x' }],
      }
      return [code, { groups: [{ group: 'shop', command: '', observed }] }, 'failing', 'recoverable', 3]
    },
  ),
  ['groupNotChecked', { groups: [{ group: 'shop', command: '' }] }, 'unknown', 'recoverable', 3],
  ['drillFailed', drill('failed'), 'degraded', 'recoverable', 3],
  ['drillOverdue', drill('overdue'), 'degraded', 'recoverable', 3],
  ['drillPlanChanged', drill('planChanged'), 'degraded', 'recoverable', 3],
  ['none', drill('notRun'), 'recoverable', 'recoverable', 0],
  ['noSources', { sources: [] }, 'unknown', undefined, 3],
]

let page: SamplePage
let observed = observe({})
beforeAll(async () => {
  page = await openSamplePage(() => observed)
})
afterAll(() => page.close())

const headers = { host: 'localhost:8600', accept: 'application/json, text/event-stream' }
const get = async (url: string) => (await page.server.inject({ url, headers })).body
const summaryOf = ({ health, sources, reasons }: Overview) => [
  health,
  sources[0]?.health,
  reasons.map(({ code }) => code),
]

async function askAgentTool(): Promise<Overview> {
  const payload = { jsonrpc: '2.0', id: 1, method: 'tools/call', params: { name: 'recovery.status', arguments: {} } }
  const url = page.server.server.listening
    ? page.server.listeningOrigin
    : await page.server.listen({ port: 0, host: '127.0.0.1' })
  const request = {
    method: 'POST',
    headers: { accept: headers.accept, 'content-type': 'application/json' },
    body: JSON.stringify(payload),
  }
  const body = await (await fetch(`${url}/mcp`, request)).text()
  return JSON.parse(body.slice(body.indexOf('{'))).result.structuredContent
}

function runStatus(overview: Overview) {
  const shown = { json: overview, text: '' }
  const result = (json: Overview, lines: string[]) => Object.assign(shown, { json, text: lines.join('\n') })
  const exitCode = showStatus({ output: { result } as unknown as CommandOutput }, overview, { window: false })
  return { ...shown, exitCode }
}

it.each(CASES)(
  'every surface shows the same verdict for the reason %s',
  async (code, state, health, sourceHealth, exitCode) => {
    observed = observe(state)
    page.state.expire(Date.now() + 1)
    const overview = await page.state.read()
    const expected = [health, sourceHealth, code === 'none' ? [] : [code]]
    const status = runStatus(overview)
    const [html, metrics] = [await get('/'), await get('/metrics')]

    expect(status.exitCode).toBe(exitCode)
    expect(summaryOf(status.json)).toEqual(expected)
    for (const url of ['/api/v1/status', '/api/v1/admin/backup/status'])
      expect(summaryOf(JSON.parse(await get(url)))).toEqual(expected)
    expect(summaryOf(await askAgentTool())).toEqual(expected)
    expect(metrics).toContain(`\nholdfast_health ${HEALTH_VALUES[health]}\n`)
    expect(html.includes('<h1 class="well">')).toBe(code === 'none')
    for (const text of [status.text, html]) {
      expect(text).toContain(formatHealthHeadline(overview))
      expect(text.includes('can be recovered')).toBe(code === 'none')
      for (const reason of overview.reasons) expect(text.toLowerCase()).toContain(reason.text.toLowerCase())
    }
    if (sourceHealth) {
      expect(status.text).toMatch(new RegExp(`^orders +${sourceHealth} `, 'im'))
      expect(metrics).toContain(`holdfast_source_health{source="orders"} ${HEALTH_VALUES[sourceHealth]}\n`)
      const label = overview.sources[0]?.dropped?.isAccepted
        ? 'neutral">Dropped'
        : `${getHealthTone(sourceHealth)}">${HEALTH_LABELS[sourceHealth]}`
      for (const text of [html, await get('/sources/orders')]) expect(text).toContain(`${label}</b>`)
    }
    const { threads } = planNotifications({ overview, reasons: new Map() }, configOf(CHANNELS)).state
    expect(threads.map(({ title }) => title)).toEqual(overview.reasons.map(formatReasonTitle))
  },
)

it('has a case for every reason', () => {
  expect(new Set([...CASES.map(([code]) => code), 'dataOutdated'])).toEqual(new Set(['none', ...Object.keys(REASONS)]))
})

it('does not show old observations from the cache as recoverable', async () => {
  const readAfter = (minutes: number) =>
    createOverviewCache(async () =>
      assessHealth(observe({ at: new Date(Date.now() - minutes * 60_000).toISOString() })),
    ).read()
  expect(summaryOf(await readAfter(0))).toEqual(['recoverable', 'recoverable', []])
  expect(summaryOf(await readAfter(11))).toEqual(['unknown', 'unknown', ['dataOutdated']])
})

it('ranks a known failure above an unknown state, and exits with 3 for it under --repo-only', () => {
  const overview = assessHealth(observe({ ...source({ failed: ['p2'] }), isRepositoryOnly: true }))
  expect(summaryOf(overview)).toEqual(['failing', 'failing', ['verificationFailed', 'temporalNotChecked']])
  expect(runStatus(overview).exitCode).toBe(3)
})

it('advises repository undelete only for a store that supports it', () => {
  const advise = (canUndelete?: true) =>
    assessHealth(
      observe({ missingRecords: [{ repository: 'hot', scope: 'orders', keys: ['p3/manifest.json'], canUndelete }] }),
    ).reasons[0]
  expect([advise()?.command, advise(true)?.command]).toEqual([
    'holdfast audit verify',
    'holdfast repository undelete hot',
  ])
})

it('links an unverified source to the run whose error says why', () => {
  const run = runOf('verifyRestore')
  const { failedVerification } = buildSourceFacts('orders', {
    driver: 'sqlite',
    points: [],
    runs: [run],
    now: Date.parse(AT),
  })
  const { reasons } = assessHealth(observe(source({ verified: undefined, failedVerification })))
  expect(reasons).toMatchObject([
    { code: 'neverVerified', run: run.workflowId, command: `holdfast run show ${run.workflowId}` },
  ])
})

it.each([
  [{ archiverFailure: 'archive_mode is off' }, 'orders: WAL archiving fails'],
  [{ failedBackup: 'backup/orders/1' }, 'orders: the last backup failed'],
])('starts the text after the name of a source in lower case, except for an acronym: %j', (facts, title) => {
  expect(assessHealth(observe(source(facts))).reasons.map(formatReasonTitle)).toEqual([title])
})

it.each([
  ['orders', 'p3/manifest.json', 'holdfast/v1/orders/p3/manifest.json'],
  ['sets', 's1.json', 'holdfast/v1/sets/s1.json'],
  ['_audit', 'vm/00000000/000000000014.json', 'holdfast/audit/v1/records/vm/00000000/000000000014.json'],
])('names a missing record of the scope %s by its path in the repository', (scope, key, detail) => {
  expect(assessHealth(observe({ missingRecords: [{ repository: 'hot', scope, keys: [key] }] })).reasons).toMatchObject([
    { detail },
  ])
})

it('advises a full backup for a WAL gap, unless a recovery window follows the gap', () => {
  const windowUntil = (wal: string, time: string) => ({
    timeline: 1,
    from: { lsn: '0/0', time, label: 'p' },
    to: { lsn: '0/0', time, wal },
  })
  const gap = { timeline: 1, afterWal: '000000010000000000000008', beforeWal: '00000001000000000000000A', missing: 1 }
  const [before, after] = [windowUntil(gap.afterWal, minutesLater(-9)), windowUntil(gap.beforeWal, AT)]
  const assess = (...windows: (typeof before)[]) =>
    assessHealth(observe(source({ walGaps: 1, window: { windows, gaps: [gap] } }))).reasons
  expect(assess(before)).toMatchObject([
    { detail: expect.stringContaining(before.to.time), command: 'holdfast backup orders --kind full --verify full' },
  ])
  expect(assess(before, after)).toMatchObject([{ command: 'holdfast status --window' }])
})

it.each([
  ['a repair for damaged objects', { damaged: ['p2'], replicas: [{ repository: 'dr', points: 1 }] }, 'hot --repair'],
  ['no repair without a replica', { damaged: ['p2'], replicas: [] }, 'point show'],
  ['no repair after a failed restore', { replicas: [{ repository: 'dr', points: 1 }] }, 'point show'],
])('recommends %s', (_, facts, command) => {
  const { reasons } = assessHealth(observe(source({ failed: ['p2'], repositories: ['hot', 'dr'], ...facts })))
  expect(reasons.find(({ code }) => code === 'verificationFailed')?.command).toContain(command)
})

it.each([
  ['a replication', [], 'holdfast point replicate orders --to dr'],
  ['a backup, if the original is damaged too,', ['p2'], 'holdfast backup orders --verify full'],
])('recommends %s for a damaged replica', (_, damaged, command) => {
  const { reasons } = assessHealth(
    observe(source({ damaged, replicas: [{ repository: 'dr', points: 1, failed: ['p2'] }] })),
  )
  expect(reasons.find(({ code }) => code === 'replicaFailed')?.command).toBe(command)
})
