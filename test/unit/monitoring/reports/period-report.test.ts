/** Tests `holdfast report --since` on an audit log with known dates. */
import { rm, utimes } from 'node:fs/promises'
import { hostname } from 'node:os'
import { join } from 'node:path'
import { expect, it } from 'vitest'
import { auditRecordKey } from '../../../../src/repository/catalog/layout.ts'
import { addPoint, rewriteRecord } from '../../../support/catalog.ts'
import { createAuditFixture, WRITER } from '../../../support/audit-fixture.ts'

const PERIOD = ['--since', '2026-01-01', '--until', '2026-04-30']
const drillRecord = (verdict: string) => ({
  report: { drill: 'monthly', scope: 'restore', target: 'orders', verdict, summary: 'Restored orders' },
})

async function createHistory() {
  const fixture = await createAuditFixture({
    sources: {
      orders: {
        driver: 'files',
        root: '/etc',
        repository: 'hot',
        autoVerify: true,
        verify: { restore: 'monthly 2 05:00' },
      },
      users: { driver: 'postgres-logical', connection: 'host=/nowhere dbname=users', repository: 'hot' },
    },
    drills: {
      monthly: {
        scope: 'restore',
        source: 'orders',
        schedule: { calendar: 'monthly 1 04:00', timezone: 'Europe/Berlin' },
      },
    },
  })
  const { append, hot } = fixture
  const omissions = [
    { id: 'secret', cause: 'secret' as const, reason: 'looks like a key', count: 1, names: ['tls.key'] },
  ]
  await addPoint(hot, '20260401_000000_manual', { omissions })
  await append('2025-12-31', 'backup', { outcome: 'failed', report: { code: 'BUSY', message: 'before the period' } })
  await append('2026-01-01T03:30Z', 'drill', { workflowId: 'drill/monthly', ...drillRecord('passed') })
  await append('2026-01-01T03:31Z', 'restore', { workflowId: 'drill/monthly/orders' })
  await append('2026-01-02T05:10Z', 'verifyRestore', { report: { depth: 'full', location: hostname() } })
  await append('2026-01-10', 'backup', { report: { verification: { ok: true, depth: 'full' } } })
  await append('2026-02-01T03:30Z', 'drill', drillRecord('failed'))
  await append('2026-02-02T05:10Z', 'verifyRestore', { report: { depth: 'read', location: 'verifier' } })
  for (const day of ['10', '11'])
    await append(`2026-02-${day}`, 'backup', {
      outcome: 'failed',
      report: { code: 'SPACE_SHORT', message: 'disk full' },
    })
  await append('2026-03-01T03:30Z', 'drill', drillRecord('cancelled'))
  await append('2026-03-21', 'backup', { outcome: 'degraded', report: { verification: { ok: false, depth: 'full' } } })
  await append('2026-04-30T23:00Z', 'drill', drillRecord('passed'))
  await append('2026-05-01', 'backup')
  return fixture
}

it('compares due tests with the runs, and lists failures, gaps and the hosts of verifications', async () => {
  const { holdfast } = await createHistory()
  const report = JSON.parse((await holdfast('--json', 'report', ...PERIOD)).stdout)
  expect(report.tests).toMatchObject([
    {
      test: 'Drill monthly (restore)',
      due: 4,
      passed: 2,
      failedAt: ['2026-02-01T03:00:00.000Z'],
      missedAt: ['2026-03-01T03:00:00.000Z'],
    },
    // The verification in February only read the objects.
    { test: 'Verification of orders (restore)', due: 4, passed: 1, failedAt: [], missedAt: { length: 3 } },
    { test: 'Verification of orders', due: 2, passed: 1, failedAt: ['2026-03-21T00:00:00.000Z'] },
  ])
  expect(report.backups).toEqual([
    { source: 'orders', completed: 2, failed: 2, longestGapSeconds: 70 * 86_400 },
    { source: 'users', completed: 0, failed: 0, longestGapSeconds: 120 * 86_400 },
  ])
  expect(report.failures).toMatchObject([
    { workflow: 'drill', subject: 'monthly', count: 1, resolvedAt: '2026-04-30T23:00:00.000Z' },
    { workflow: 'backup', code: 'SPACE_SHORT', count: 2, resolvedAt: '2026-03-21T00:00:00.000Z' },
  ])
  expect(report.recoveries.map(({ result }: { result: string }) => result)).toEqual([
    'passed',
    'failed',
    'cancelled',
    'passed',
  ])
  expect(report.notBackedUp).toEqual([
    'orders: tls.key (looks like a key).',
    'users has no recovery point.',
    expect.stringContaining('The other databases on the server of users were not listed'),
  ])

  const { stdout } = await holdfast('report', ...PERIOD)
  expect(stdout).toContain('4 of 10 due tests passed')
  expect(stdout).toMatch(new RegExp(`orders +\\| ${hostname()} +\\| yes +\\| full`))
  expect(stdout).toMatch(/orders +\| verifier +\| not determined +\| read/)
  expect(stdout).toContain('makes no claim of compliance')
})

it('counts a drill that failed at its notice for its own due time, and the failed restore of a drill only once', async () => {
  const { holdfast, append } = await createAuditFixture({
    drills: { monthly: { scope: 'restore', source: 'orders', schedule: { calendar: 'monthly 1 04:00' } } },
  })
  await append('2026-01-01', 'restore', { workflowId: 'drill/monthly/x/orders', outcome: 'failed' })
  await append('2026-01-30', 'drill', {
    report: { ...drillRecord('failed').report, dueAt: '2026-02-01T04:00:00.000Z' },
  })
  const report = JSON.parse(
    (await holdfast('--json', 'report', '--since', '2026-01-01', '--until', '2026-02-10')).stdout,
  )
  expect(report.tests[0]).toMatchObject({
    missedAt: ['2026-01-01T04:00:00.000Z'],
    failedAt: ['2026-02-01T04:00:00.000Z'],
  })
  expect(report.failures).toMatchObject([{ workflow: 'drill' }])
})

it('lists copy-backs and each download once, and says where each restore went', async () => {
  const { holdfast, append } = await createAuditFixture()
  await append('2026-01-02', 'restore', { report: { target: 'new-instance' } })
  await append('2026-01-03', 'copyBack')
  await append('2026-01-04', 'restore', { outcome: 'failed', report: { trace: { kind: 'restore in-place' } } })
  for (const outcome of ['started', 'success']) await append('2026-01-05', 'download', { outcome, runId: 'complete' })
  await append('2026-01-06', 'download', { outcome: 'started' })
  const { stdout } = await holdfast('report', ...PERIOD)
  const rows = [...stdout.matchAll(/^\| 2026-01-\d\d 00:00 +\| (.+?) +\| not recorded +\| \W*([\w ]*\w)/gm)]
  expect(rows.map(([, run, result]) => `${run}: ${result}`)).toEqual([
    'Restore of orders, to a new instance: completed',
    'Copy-back of orders: completed',
    'Restore of orders, in place: failed',
    'Download of orders: completed',
    'Download of orders: end not recorded',
  ])
})

it('warns at the top if a record of the period was removed', async () => {
  const { holdfast, dir } = await createHistory()
  await rm(join(dir, 'hot', auditRecordKey(WRITER, 6)))
  const [, , summary] = (await holdfast('report', ...PERIOD)).stdout.split('\n\n')
  expect(summary).toContain('The audit log is damaged')
})

it('asks for an upgrade at the top if a newer version wrote a record', async () => {
  const { holdfast, append, hot } = await createAuditFixture()
  await append('2026-01-02', 'backup')
  await rewriteRecord(hot, auditRecordKey(WRITER, 1), { features: ['erasure-coding'] })
  const [, , summary] = (await holdfast('report', ...PERIOD)).stdout.split('\n\n')
  expect(summary).toContain('Upgrade Holdfast')
  expect(summary).not.toContain('damaged')
})

it('does not count a failed verification as resolved by a shallower one', async () => {
  const { holdfast, append } = await createAuditFixture()
  await append('2026-01-02', 'verifyRestore', { outcome: 'failed', report: { code: 'VERIFY_FAILED', depth: 'full' } })
  await append('2026-01-03', 'verifyRestore', { outcome: 'failed', report: { code: 'VERIFY_FAILED', depth: 'read' } })
  await append('2026-01-04', 'verifyRestore', { report: { depth: 'read' } })
  await append('2026-01-05', 'verifyRestore', { report: { depth: 'full' } })
  const { failures } = JSON.parse((await holdfast('--json', 'report', ...PERIOD)).stdout)
  expect(failures).toMatchObject([{ count: 2, resolvedAt: '2026-01-05T00:00:00.000Z' }])
})

it.each([
  ['verifyRestore', 'dr', undefined, 'dr'],
  ['verifyRestore', undefined, 'dr', 'hot'],
  ['verifyRestore', 'hot', 'dr', undefined],
  ['replicate', 'dr', 'archive', undefined],
] as const)(
  'does not count a failed %s in repository %s as resolved in repository %s',
  async (workflow, failed, other, same) => {
    const orders = { driver: 'files', root: '/etc', repository: 'hot', replicas: ['dr'] }
    const { holdfast, append } = await createAuditFixture({ sources: { orders } })
    await append('2026-01-02', workflow, { outcome: 'failed', report: { code: 'STORE_DENIED', repository: failed } })
    await append('2026-01-03', workflow, { report: { repository: other } })
    await append('2026-01-04', workflow, { report: { repository: same } })
    const { failures } = JSON.parse((await holdfast('--json', 'report', ...PERIOD)).stdout)
    expect(failures).toMatchObject([{ resolvedAt: '2026-01-04T00:00:00.000Z' }])
  },
)

it('reads only the last record before the period, and notices a gap after it', async () => {
  const { holdfast, append, dir } = await createAuditFixture()
  const pathOf = (number: number) => join(dir, 'hot', auditRecordKey(WRITER, number))
  for (const [index, day] of ['2024-05-01', '2025-05-01', '2026-01-10', '2026-01-11'].entries()) {
    await append(day, 'backup')
    await utimes(pathOf(index + 1), new Date(day), new Date(day))
  }
  const readAuditLog = async () =>
    JSON.parse((await holdfast('--json', 'report', '--since', '2026-01-01')).stdout).auditLog
  expect(await readAuditLog()).toMatchObject({ ok: true, chains: [{ records: 3 }] })
  await rm(pathOf(3))
  expect(await readAuditLog()).toMatchObject({
    ok: false,
    chains: [{ problems: [{ problem: 'record 3 is missing' }] }],
  })
})

it('counts due tests from the first record if the log begins within the period, and says so', async () => {
  const { holdfast, append } = await createAuditFixture({
    drills: { monthly: { scope: 'restore', source: 'orders', schedule: { calendar: 'monthly 1 04:00' } } },
  })
  await append('2026-03-15', 'backup')
  const { stdout } = await holdfast('report', '--since', '2026-01-01', '--until', '2026-05-01')
  expect(stdout).toContain('The audit log has no record before 2026-03-15')
  expect(stdout).toContain('did not run when it was due at 2026-04-01 04:00.')
  expect(stdout).toContain('was due at 2026-05-01 04:00, and had not ended')
})

it.each([
  [['--since', '2026-02-30'], 'needs a date like'],
  [['--since', '2026-01-01T08:00:00'], 'needs a date like'],
  [['--until', '2026-01-01'], '--since needs a date'],
  [['--since', '2999-01-01'], 'is in the future'],
  [['--since', '2026-02-01', '--until', '2026-01-01'], 'is not before --until'],
  [['latest', '--since', '2026-02-01'], 'either a run or a period'],
])('refuses report %j', async (args, message) => {
  const { holdfast } = await createAuditFixture()
  expect(await holdfast('report', ...args)).toMatchObject({ code: 2, stderr: expect.stringContaining(message) })
})
