/** Tests who may use the maintenance actions of the page, and how runs are grouped. */
import { expect, it, onTestFinished } from 'vitest'
import { ago, SAMPLE_INSTALLATIONS } from '../../../../scripts/samples/installations.ts'
import { serveInstallation } from '../../../../scripts/samples/serve-installation.ts'
import type { Role } from '../../../../src/contract/queues-and-roles.ts'
import { groupRuns } from '../../../../src/web/pages/runs.ts'
import type { RunListing } from '../../../../src/temporal/runs/describe.ts'

async function open(role: Role) {
  const page = await serveInstallation(SAMPLE_INSTALLATIONS.typical)
  onTestFinished(() => page.close())
  const authorization = `Bearer ${await page.token('ana', role)}`
  return {
    get: async (url: string) => (await page.server.inject({ url, headers: { authorization } })).body,
    post: async (url: string, payload = {}, headers = {}) =>
      (await page.server.inject({ method: 'POST', url, payload, headers: { authorization, ...headers } })).statusCode,
  }
}

it.each([
  ['/diagnostics/doctor', 'viewer'],
  ['/diagnostics/test-message', 'viewer'],
  ['/sources/orders/pause', 'viewer'],
  ['/sources/orders/resume', 'viewer'],
  ['/start/drill', 'viewer'],
  ['/start/drop-kept-database', 'approver'],
] as const)('refuses %s to the role %s, and to a request from another site', async (url, role) => {
  expect(await (await open(role)).post(url)).toBe(403)
  expect(await (await open('admin')).post(url, {}, { 'sec-fetch-site': 'cross-site' })).toBe(403)
})

it('offers a viewer none of these actions', async () => {
  const { get } = await open('viewer')
  for (const url of ['/sources/orders', '/samples/diagnostics', '/samples/kept-databases'])
    expect(await get(url)).not.toMatch(/>(Pause|Resume|Run a drill|Run the checks|Send a test message|Drop…)</)
})

it('pauses only the schedules of the source', async () => {
  expect(
    await (await open('operator')).post('/sources/orders/pause', { schedule: 'holdfast/keys', reason: 'test' }),
  ).toBe(404)
})

const run = (workflowId: string, start: number, end?: number): RunListing => ({
  ...{ workflowId, type: workflowId.split('/')[0] ?? '', outcome: 'success' },
  ...{ startedAt: ago(100 - start), endedAt: end === undefined ? undefined : ago(100 - end) },
})

it('groups runs under the outermost ancestor that was running when they started', () => {
  const runs = [
    run('failover/shop', 50),
    run('failover/shop/backup-2/verify', 52, 53),
    run('failover/shop/backup-2', 51, 54),
    run('failover/shop', 10, 20),
    run('failover/shop/backup-1', 19, 25),
    run('backupWhenDue/orders/1', 5, 9),
    run('backupWhenDue/orders/1/backup', 6, 8),
    run('backup/unlisted/verify', 1, 2),
  ]
  expect(
    groupRuns(runs).map(({ workflowId, children }) => [workflowId, ...children.map((child) => child.workflowId)]),
  ).toEqual([
    ['failover/shop', 'failover/shop/backup-2', 'failover/shop/backup-2/verify'],
    ['failover/shop', 'failover/shop/backup-1'],
    ['backupWhenDue/orders/1'],
    ['backupWhenDue/orders/1/backup'],
    ['backup/unlisted/verify'],
  ])
})
