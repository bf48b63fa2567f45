/** Tests the pages of reports with real catalogs. An in-memory store replaces S3, so that a test can alter records. */
import { afterEach, beforeEach, expect, it } from 'vitest'
import { openSamplePage, type SamplePage } from '../../../../scripts/sample-page.ts'
import { SAMPLE_FAILOVER_RECORD } from '../../../../scripts/samples/audit-records.ts'
import type { DrillReport } from '../../../../src/contract/drills.ts'
import { formatSeconds } from '../../../../src/core/measurement.ts'
import { AUDIT_INDEX_ROOT, auditRecordKey } from '../../../../src/repository/catalog/layout.ts'
import { readObject, type Store } from '../../../../src/repository/stores/store.ts'
import { catalogOn } from '../../../support/catalog.ts'
import { createMemoryStore } from '../../../support/memory-store.ts'

const { writer: _, number: __, ...FAILOVER } = SAMPLE_FAILOVER_RECORD
const DRILL: DrillReport = {
  ...{
    drill: 'half-yearly',
    scope: 'failover',
    subject: 'shop',
    planHash: 'abc',
    verdict: 'failed',
    summary: 'Failed over.',
  },
  recoveries: [
    {
      kind: 'switch',
      name: 'failover',
      measurement: { rto: { objectiveSeconds: 60, waitingSeconds: 0, basis: '' }, rpo: { basis: '' } },
    },
  ],
  checks: [{ name: '<script>rows', ok: false, expected: '100', found: '97' }],
  skipped: [],
}

let store: Store
let page: SamplePage
beforeEach(async () => {
  store = createMemoryStore()
  const children = [{ workflow: 'failover', runId: FAILOVER.runId }]
  const trace = { startedAt: FAILOVER.report.trace.startedAt, children, steps: [], waits: [], rollbacks: [] }
  const drill = {
    ...FAILOVER,
    workflow: 'drill',
    workflowId: 'drill/shop',
    runId: 'd1',
    report: { ...DRILL, trace, interruptedBy: 'failover of shop' },
  }
  for (const record of [FAILOVER, drill]) await catalogOn(store).appendAuditRecord('host', record)
  page = await openSamplePage(() => ({}), {
    config: 'repositories: { hot: { type: folder, path: /hot } }',
    catalog: async () => catalogOn(store),
  })
})
afterEach(() => page.close())

const get = (url: string) => page.server.inject({ url, headers: { host: 'localhost' } })
const listLinks = async (url: string) =>
  [...(await get(url)).body.matchAll(/href="(?:\/|&#47;)reports(?:\/|&#47;)([\w-]+)"/g)].map(([, id]) => id)

it('lists all reports or only those of drills, and links to them from the audit log', async () => {
  for (const url of ['/reports', '/audit']) expect(await listLinks(url)).toEqual(['d1', FAILOVER.runId])
  expect(await listLinks('/reports?type=drill')).toEqual(['d1'])
})

it('includes the steps and approvals of child runs, escapes recorded text, and does not rate an unmeasured objective', async () => {
  const { body } = await get('/reports/half-yearly')
  for (const text of [
    'Failover of shop: Promote the standby',
    'bo at ',
    'gave way to a real run',
    'holdfast drill run half-yearly',
    'Not measured',
  ])
    expect(body).toContain(text)
  expect(body).not.toMatch(/<script>rows|>Met<|\\n/)
})

it('blames the wait for people if the objective would have been met without it', async () => {
  const { verdict, fixes } = (await get(`/reports/${FAILOVER.runId}?format=json`)).json()
  expect(verdict).toBe('degraded')
  expect(fixes[0]).toEqual({
    problem: expect.stringMatching(/RTO of 5 min .* 6 min 9 s/),
    next: expect.stringMatching(/people.* 5 min 30 s/),
  })
})

it.each([
  ['html', 'text/html', '.html'],
  ['markdown', 'text/markdown', '.md'],
  ['json', 'application/json', '.json'],
])('offers a %s download, which needs a sign-in', async (format, type, extension) => {
  const { headers } = await get(`/reports/d1?format=${format}`)
  expect(headers).toMatchObject({
    'content-type': expect.stringContaining(type),
    'content-disposition': expect.stringContaining(`${extension}"`),
  })
  await page.token('ana', 'viewer')
  expect((await get(`/reports/d1?format=${format}`)).statusCode).toBe(401)
})

it('refuses an altered record, and names it as a gap in the report of its parent', async () => {
  const key = auditRecordKey('host', 1)
  await store.put(key, Buffer.from((await readObject(store, key)).toString().replaceAll('"bo"', '"eve"')), {
    ifAbsent: false,
  })
  expect((await get(`/reports/${FAILOVER.runId}`)).json()).toMatchObject({ code: 'INTEGRITY' })
  const { body } = await get('/reports/d1')
  expect(body).toMatch(/may be incomplete.*The steps of the failover \S+ are missing/s)
  expect(body).not.toContain('eve at')
  expect((await get('/reports')).body).toContain('Untrusted record')
})

it('refuses an index entry that points to the record of another run', async () => {
  await store.put(`${AUDIT_INDEX_ROOT}drill/host/1.forged`, Buffer.from('\n'), { ifAbsent: true })
  expect((await get('/reports/forged')).json()).toMatchObject({
    code: 'INTEGRITY',
    detail: expect.stringContaining('another run'),
  })
})

it('formats durations precisely enough to compare them with an objective', () => {
  expect([0, 0.0042, 42.14, 60, 904, 7260, 90_000].map(formatSeconds)).toEqual([
    '0 s',
    '0.0042 s',
    '42.1 s',
    '1 min',
    '15 min 4 s',
    '2 h 1 min',
    '1 day 1 h',
  ])
})

it('names the subject of a drill whose record calls it target', async () => {
  const { subject, ...drill } = DRILL
  const report = { ...drill, target: subject, trace: { ...FAILOVER.report.trace, subject } }
  await catalogOn(store).appendAuditRecord('host', { ...FAILOVER, workflow: 'drill', runId: 'd0', report })
  expect((await get('/reports/d0')).body).toContain('Failover drill of shop')
})
