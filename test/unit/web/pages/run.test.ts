import { expect, it } from 'vitest'
import type { PendingDecision } from '../../../../src/contract/decisions.ts'
import type { RunView } from '../../../../src/contract/updates-and-signals.ts'
import { formatRestoreLoginHint } from '../../../../src/core/shell.ts'
import { runPage } from '../../../../src/web/pages/run.ts'
import { type Principal, requireRoleToConfirm } from '../../../../src/web/roles.ts'
import type { RunDescription } from '../../../../src/temporal/runs/describe.ts'
import { formatDecision } from '../../../../src/results/format-decision.ts'
import { formatWorkflowResult } from '../../../../src/results/format-result.ts'

const AT = '2026-03-10T12:00:00.000Z'
const operator: Principal = { name: 'op', role: 'operator', by: 'token' }
const view: RunView = { phase: 'restore', steps: [], paused: false, log: [], isIrreversible: false }
const input = { source: 'orders', inPlace: true, requestedBy: 'somebody', confirm: 'ab12' }
const render = (run: Partial<RunDescription>) =>
  runPage(
    { workflowId: 'r', type: 'restore', status: 'RUNNING', startedAt: AT, input, view, ...run },
    { person: operator, once: AT },
  )

const preview = { number: 3, computedAt: AT, action: 'Replace orders', loss: ['Everything.'] }
const decision: PendingDecision = { kind: 'confirmation', requestedBy: 'bot', expiresAt: AT, refreshedAt: AT, preview }

it('shows a waiting request without an error, and its form names the preview that it shows', () => {
  const page = render({ view: { ...view, decision } })
  expect(page).toContain('In-place restore of orders is waiting for a confirmation')
  expect(page).toContain('<input type="hidden" name="preview" value="3">')
  expect(page).not.toMatch(/class="[^"]*\b(bad|problem)"/)
})

it('lets only admins confirm a deletion, and no agent confirm anything', () => {
  expect(render({ type: 'deleteRecoveryPoint', view: { ...view, decision } })).not.toContain('/confirm')
  expect(() => requireRoleToConfirm(operator, 'deleteRecoveryPoint')).toThrow('admin')
  expect(() => requireRoleToConfirm({ ...operator, agent: true }, 'restore')).toThrow('agent')
})

it('shows the progress with the remaining time, and offers Cancel only before the point of no return', () => {
  const page = render({ progress: [{ bytes: 250, totalBytes: 1000, secondsLeft: 90 }] })
  expect(page).toMatch(/about 1 min 30 s left.*value="0.250"/)
  expect(page).toContain('/cancel')
  expect(render({ view: { ...view, isIrreversible: true } })).not.toContain('/cancel')
})

it('offers a secret reference if a restore lacks privileges, and does not repeat its confirmation or its requester', () => {
  const failure = {
    code: 'SOURCE_UNFIT',
    message: 'no superuser',
    next: formatRestoreLoginHint('a superuser'),
    object: null,
    exitCode: 1,
    needsLogin: true as const,
  }
  const page = render({ status: 'FAILED', endedAt: AT, failure })
  expect(page).toContain('name="credentials"')
  expect(page).not.toMatch(/ab12|somebody/)
})

it('shows the changes of a restore as a table below one sentence, and its effects as a list', () => {
  const changes = { items: [{ change: 'removed' as const, name: '<img>', reason: '30 rows' }], unlisted: 2 }
  const notes = ['it loses writes', 'it lacks a (no access; see b)', 'clients reconnect']
  const page = render({
    view: { ...view, decision: { ...decision, preview: { ...preview, changes, notes, details: ['- old line'] } } },
  })
  expect(page).toMatch(/Replace orders\..*<table>.*Removed.*30 rows.*and 2 more.*<\/table>/s)
  expect(page).toContain(
    '<ul><li>it loses writes</li><li>it lacks a (no access; see b)</li><li>clients reconnect</li></ul>',
  )
  expect(page).not.toMatch(/<img|old line/)
})

it('reports neither success nor a data loss for a table that is not copied back yet', () => {
  const measurement = { rto: { seconds: 3, waitingSeconds: 0, basis: '' }, rpo: { seconds: 20, basis: '' } }
  const tables = [{ name: 'public.orders', rows: 5, copyBack: '', changes: ['creates the table'] }]
  const result = {
    source: 'orders',
    id: 'p1',
    instance: 'restore-1',
    target: 'new-instance',
    connection: 'host=/tmp',
    tables,
    measurement,
  }
  const page = render({
    status: 'COMPLETED',
    endedAt: AT,
    input: { source: 'orders', tables: ['public.orders'] },
    result,
  })
  expect(page).toContain('Restore of table public.orders of orders is ready to be copied back')
  for (const text of [page, formatWorkflowResult('restore', result).join('\n')]) {
    expect(text).toContain('Age of the restored data: 20 s')
    expect(text).not.toMatch(/Data loss|has succeeded/)
  }
  expect(formatWorkflowResult('restore', { ...result, target: 'in-place' }).at(-1)).toMatch(/^Data loss: 20 s/)
})

const hideFolded = (page: string) => page.replace(/<details>.*?<\/details>/gs, '')

it('reports a finished undo as a success, and does not fold the tables that it left out', () => {
  const rowChanges = { returned: 0, reverted: 0, removed: 2, conflicts: 0 }
  const tables = [{ name: 'public.posts', target: 'public.posts', method: 'undo', rows: 0, rowChanges }]
  const notes = ['This copy-back left out public.pictures']
  const result = { source: 'orders', instance: 'restore-1', tables, notes, warnings: [], outcome: 'succeeded' }
  const page = render({ type: 'copyBack', status: 'COMPLETED', endedAt: AT, input: { source: 'orders' }, result })
  expect(page).toContain('Copy-back of orders has succeeded')
  expect(page).not.toContain('Live database unchanged')
  expect(hideFolded(page)).toContain('left out public.pictures')
})

it('folds the routine facts of a confirmation, and never its warnings or its loss', () => {
  const full = {
    ...decision,
    preview: { ...preview, notes: ['Slots are dropped.'], background: ['Clients reconnect.'] },
  }
  const page = render({ view: { ...view, decision: full } })
  for (const text of [hideFolded(page), formatDecision(full, { isBrief: true }).join('\n')]) {
    expect(text).toMatch(/Replace orders.*Slots are dropped.*Everything/s)
    expect(text).not.toContain('Clients reconnect')
  }
  for (const text of [page, formatDecision(full).join('\n')]) expect(text).toContain('Clients reconnect')
})

it('shows a result as one sentence, then the warnings, with the rest folded', () => {
  const warnings = [{ id: 'privileges', message: 'the owner differs' }]
  const page = render({
    status: 'COMPLETED',
    endedAt: AT,
    result: { id: 'p1', target: 'in-place', safetyBackup: 'p2', warnings },
  })
  expect(page).toMatch(/Restored p1 in place\..*notice warn.*the owner differs.*<details>.*safety backup p2/s)
  expect(page.match(/the owner differs/g)).toHaveLength(1)
})

it('shows a note of a restore, but not as a step', () => {
  const page = render({
    view: { ...view, steps: [{ id: 'note', subject: '1', name: 'note 1', status: 'done', detail: 'needs 4 GB' }] },
  })
  expect(hideFolded(page)).toContain('needs 4 GB')
  expect(page).not.toContain('Note 1')
})

it.each([
  ['restore', {}, /^Restore of shop to a new instance is/],
  ['restore', { server: 'staging' }, /^Restore of shop to server staging is/],
  ['restore', { tables: ['a', 'b'] }, /^Restore of 2 tables of shop is/],
  ['restore', { inPlace: true, target: { time: AT } }, /^In-place restore of shop to 1\d Mar 2026, [\d:]+ \S+ is/],
  [
    'pointInTimeRecovery',
    { target: { time: AT }, tables: [] },
    /^Point-in-time recovery of shop to 1\d Mar 2026, [\d:]+ \S+ is/,
  ],
])('names the kind of a %s with the input %j in its title', (type, more, title) => {
  expect(/<h1>(.*)<\/h1>/.exec(render({ type, input: { source: 'shop', ...more } }))?.[1]).toMatch(title)
})

it('does not offer to repeat the expired failover of a drill as a real failover', () => {
  const failure = { code: 'CONFIRM_EXPIRED', message: 'Nobody approved', next: '', object: null, exitCode: 9 }
  expect(
    render({ type: 'failover', status: 'FAILED', endedAt: AT, failure, origin: { parent: 'drill/shop' } }),
  ).not.toContain('Ask again')
})
