/**
 * Renders the views that need a worker or a live database, from sample data. Their times are relative to the clock, as
 * on a real page.
 */
import type { PendingDecision, Preview } from '../../src/contract/decisions.ts'
import type { RestoreReport } from '../../src/contract/results.ts'
import type { RunView, StepView } from '../../src/contract/updates-and-signals.ts'
import { errors } from '../../src/core/errors.ts'
import { problemPage, toHttpProblem } from '../../src/web/errors.ts'
import { downloadPage } from '../../src/web/download.ts'
import type { DoctorCheck } from '../../src/monitoring/doctor/report.ts'
import { diagnosticsPage } from '../../src/web/pages/diagnostics.ts'
import { keptDatabasesPage } from '../../src/web/pages/kept-databases.ts'
import type { FormContext } from '../../src/web/pages/forms.ts'
import { instancesPage } from '../../src/web/pages/instances.ts'
import { restorePage } from '../../src/web/pages/restore.ts'
import { pageHeading } from '../../src/web/pages/components.ts'
import { renderPage } from '../../src/web/pages/layout.ts'
import { retiredSourcePage } from '../../src/web/pages/retired-source.ts'
import { renderHistory } from '../../src/web/pages/table-history.ts'
import { renderTransactions } from '../../src/web/pages/table-transactions.ts'
import { runPage } from '../../src/web/pages/run.ts'
import type { RunDescription } from '../../src/temporal/runs/describe.ts'
import { ago, SAMPLE_INSTALLATIONS, SAMPLE_NOW } from './installations.ts'

const secondsAgo = (seconds: number) => new Date(Date.now() - seconds * 1000).toISOString()
const points = SAMPLE_INSTALLATIONS.typical.points.filter(({ source }) => source === 'orders')
const POINT = '20260310_091600_scheduled'
const INSTANCE = {
  source: 'orders',
  instance: 'restore-0a1b2c3d4e5f',
  connect: 'psql "host=/var/tmp/holdfast/restore-0a1b2c3d4e5f dbname=orders"',
}

const step = (id: StepView['id'], status: StepView['status'], start: number, seconds?: number): StepView => ({
  id,
  name: id,
  status,
  startedAt: secondsAgo(200 - start),
  seconds,
})

function renderRun(context: FormContext, run: Partial<RunDescription>, view: Partial<RunView>): string {
  const identity = {
    workflowId: 'restore/orders/2026-03-10T09:26:40Z',
    type: 'restore',
    status: 'RUNNING',
    startedAt: secondsAgo(200),
  }
  const origin = { startedBy: 'bo', reason: 'INC-4711: a migration deleted invoices' }
  const fullView: RunView = { phase: 'restore', steps: [], paused: false, log: [], isIrreversible: false, ...view }
  return runPage({ ...identity, input: { source: 'orders' }, origin, ...run, view: fullView }, context)
}

function decision(
  kind: PendingDecision['kind'],
  preview: Omit<PendingDecision['preview'], 'number' | 'computedAt'>,
): PendingDecision {
  const times = { expiresAt: secondsAgo(-3400), refreshedAt: secondsAgo(0) }
  return {
    kind,
    requestedBy: 'bo',
    reason: 'INC-4711',
    ...times,
    preview: { ...preview, number: 1, computedAt: secondsAgo(0) },
  }
}

const RESTORE_PREVIEW: Preview = {
  action: `Restore ${POINT}, taken 14 min ago, over the live database db1:5432/orders`,
  changes: {
    items: [
      { change: 'removed', name: 'public.coupons', reason: 'about 30 rows now, not in the backup' },
      { change: 'changed', name: 'public.invoices', reason: 'about 18104 rows now, 18204 in the backup' },
      { change: 'added', name: 'public.refunds', reason: '412 rows in the backup' },
    ],
    unlisted: 12,
  },
  loss: [
    'All changes to the live data since the backup, 14 min ago, including those made after this preview.',
    '1 table that the backup does not contain, with about 30 rows.',
    'A safety backup of the live data is taken first. It does not contain writes that arrive after it.',
  ],
  notes: ['Effect: its logical slots debezium are dropped, and you must create them again.'],
  background: [
    'Confirm only if this is the database to replace.',
    'Effect: it loses all writes since the backup.',
    'Effect: its clients are disconnected once.',
    'Effect: the old database is kept under another name.',
    'Existing roles keep their passwords.',
  ],
  fingerprint: '7412930571823645101/orders/16384',
}
const KEPT_DATABASE = {
  name: 'orders_pre_restore_20260308_091800',
  oid: '16384',
  owner: 'app',
  canDrop: true,
  subscriptions: [],
}
const DOCTOR_CHECKS: DoctorCheck[] = [
  { area: 'repositories', object: 'main', name: 'reachable', ok: true, detail: 'a test object was written and read' },
  {
    area: 'temporal',
    object: 'default',
    name: 'schedules',
    ok: false,
    detail: 'one differs from the configuration',
    next: 'holdfast apply',
  },
]
const FAILOVER_PREVIEW = {
  action: 'Unplanned failover of shop from east to west',
  loss: ['At most 0.4 s of writes.'],
  details: ['Fence east', 'Promote west', 'Point db.example.com to west'],
}
const FAILURE = {
  code: 'SOURCE_UNREACHABLE',
  message: 'Cannot connect to db1:5432: the connection was refused',
  next: 'holdfast doctor --only sources',
  object: 'orders',
  exitCode: 8,
} as const
const RESTORED_TABLES: RestoreReport = {
  ...INSTANCE,
  id: POINT,
  target: 'new-instance',
  database: 'orders',
  bytes: 4e8,
  expiresAt: secondsAgo(-86_400),
  tables: [
    { name: 'public.invoices', rows: 18_204, copyBack: '', counts: { lost: 105, restored: 100, edited: 2 } },
    {
      name: 'public.invoice_lines',
      rows: 54_612,
      copyBack: '',
      counts: { lost: 300, restored: 300, edited: 0 },
      lostWith: 'public.invoices',
    },
  ],
}
const INCOMPLETE_COPY = {
  ...{ source: 'orders', id: POINT, target: 'server', server: 'staging', database: 'orders_copy', outcome: 'degraded' },
  warnings: [{ id: 'not-restored', message: 'the server lacks the extension postgis, so it is left out' }],
}
const TABLES = ['invoices', 'customers', 'invoice_lines', 'products'].map((name, at) => ({
  name: `public.${name}`,
  rows: 18_204 * (at + 1),
  isMissing: at === 0,
  marks: at === 1 ? ['About 620 rows deleted'] : undefined,
}))
const WINDOW = {
  timeline: 1,
  from: { lsn: '0/1', time: ago(7 * 24 * 60), label: POINT },
  to: { lsn: '0/2', time: ago(1), wal: '' },
  completeAt: ago(1),
  endReason: 'last-commit',
} as const

const atSampleTime = (context: FormContext): FormContext => ({ ...context, once: new Date(SAMPLE_NOW).toISOString() })
const RESTORE_FORM = {
  source: 'orders',
  points,
  selected: { id: POINT, warnings: [] },
  tables: { tables: TABLES, isCompared: true, canPropose: true, canSelectRows: true, canRevert: true },
}

function renderTableHistory(context: FormContext): string {
  const subject = { source: 'orders', table: 'public.invoices' }
  const states = points
    .slice(0, 20)
    .map(({ id, kind, createdAt }, day) => ({ id, kind, createdAt, rows: day ? 18_204 - day * 40 : 9120, changes: [] }))
  const [to, from] = states
  const drop = from && { table: subject.table, from, to, before: from.rows, after: 9120 }
  const change = { table: subject.table, deleted: 9084, updated: 0, inserted: 0 }
  const commit = { xid: 88_213, lsn: '0/2', time: ago(70), transactions: 1, undo: ['88213'] }
  const candidates = [{ ...commit, ...change, tables: [change] }]
  const range = { from: ago(24 * 60), to: ago(1), bytes: 3e8, isComplete: false, limits: [], minutes: [] }
  const wal = { ...range, candidates, totals: { deleted: 9090, updated: 310 }, proposed: 88_213 }
  const title = `History of ${subject.table}`
  const main = [
    pageHeading(title, { parent: ['orders', '/sources/orders'] }),
    renderTransactions({ ...subject, canSearchFurther: true }, wal, context),
    renderHistory({ ...subject, states: states.toReversed(), drop, wal }),
  ]
  return renderPage({ title, section: 'sources', at: ago(0), person: context.person, hasPlots: true }, main.join(''))
}

/** The function that renders each view, by name. */
export const SAMPLE_PAGES: Record<string, (context: FormContext) => string> = {
  'run-running': (context) =>
    renderRun(
      context,
      { progress: [{ bytes: 19e9, totalBytes: 48e9, secondsLeft: 210 }] },
      {
        steps: [step('checkRequest', 'done', 0, 2), step('checkObjects', 'done', 2, 58), step('stage', 'running', 60)],
      },
    ),
  'run-failed': (context) =>
    renderRun(
      context,
      { type: 'backup', status: 'FAILED', endedAt: secondsAgo(169), failure: FAILURE },
      { steps: [step('preflight', 'failed', 0, 31)] },
    ),
  'run-confirmation': (context) =>
    renderRun(
      context,
      { input: { source: 'orders', inPlace: true } },
      { decision: decision('confirmation', RESTORE_PREVIEW), steps: [step('preview', 'done', 0, 2)] },
    ),
  'run-approval': (context) =>
    renderRun(
      context,
      { type: 'failover', input: { group: 'shop' } },
      {
        decision: decision('approval', FAILOVER_PREVIEW),
        plan: { hash: 'ab12', text: [], approvals: [], requiredApprovals: 1 },
      },
    ),
  'run-tables': (context) =>
    renderRun(
      context,
      {
        status: 'COMPLETED',
        endedAt: secondsAgo(150),
        input: { source: 'orders', tables: ['public.invoices'] },
        result: RESTORED_TABLES,
      },
      { steps: [step('stage', 'done', 0, 50)] },
    ),
  'run-incomplete': (context) =>
    renderRun(
      context,
      {
        status: 'COMPLETED',
        endedAt: secondsAgo(150),
        input: { source: 'orders', server: 'staging' },
        result: INCOMPLETE_COPY,
      },
      {
        steps: [
          { ...step('note', 'done', 0), subject: '1', detail: 'the server needs about 48 GB' },
          step('stage', 'done', 0, 50),
        ],
      },
    ),
  refusal: ({ person }) =>
    problemPage(
      toHttpProblem(errors.inputInvalid('No table is selected', { next: 'go back and select a table' })),
      person,
      'http://localhost/sources/orders/restore',
    ),
  restore: (context) => restorePage({ ...RESTORE_FORM, servers: ['staging'] }, atSampleTime(context)),
  'restore-time': (context) =>
    restorePage({ ...RESTORE_FORM, isPointInTime: true, windows: [WINDOW] }, atSampleTime(context)),
  instances(context) {
    const shared = { ...INSTANCE, recoveryPoint: POINT, owner: 'bo', createdAt: ago(5) }
    const kept = {
      ...shared,
      instance: 'restore-9f8e7d6c5b4a',
      state: 'in use',
      keptBecause: 'ana asked to keep it',
    } as const
    return instancesPage(
      { instances: [{ ...shared, state: 'running', expiresAt: ago(-1435) }, kept], problems: [] },
      atSampleTime(context),
    )
  },
  download: ({ person }) =>
    downloadPage(
      {
        manifest: {
          source: 'orders',
          id: POINT,
          createdAt: ago(14),
          sizeBytes: 48e9,
          driver: 'postgres-logical',
          artifacts: [],
        },
        repository: 'main',
      },
      person,
    ),
  'kept-databases': (context) =>
    keptDatabasesPage('orders', [{ ...KEPT_DATABASE, bytes: 47e9, keptAt: ago(2890) }], context),
  diagnostics: ({ person }) =>
    diagnosticsPage(
      { channels: { oncall: { type: 'pagerduty' } }, checks: DOCTOR_CHECKS, delivery: { channel: 'oncall' } },
      person,
    ),
  'table-history': renderTableHistory,
  retired: (context) =>
    retiredSourcePage(
      { source: 'orders', isDump: true, repositories: ['main'] },
      points.slice(0, 5).map((point) => ({ ...point, repositories: ['main'] })),
      { page: 1 },
      atSampleTime(context),
    ),
  'instances-empty': (context) => instancesPage({ instances: [], problems: [] }, context),
}
