/**
 * Tests how MCP tools find the source of a backup ID. A fake client replaces Temporal, and reports the source of the
 * run.
 */
import { beforeAll, expect, it } from 'vitest'
import { parseConfig } from '../../../../src/config/load.ts'
import { addBackupTools } from '../../../../src/web/mcp/backup-tools.ts'
import { addDestructiveTools } from '../../../../src/web/mcp/destructive-tools.ts'
import { addRecoveryTools } from '../../../../src/web/mcp/recovery-tools.ts'
import type { AddTool, McpContext } from '../../../../src/web/mcp/tool-helpers.ts'
import { addPoint, catalogOn } from '../../../support/catalog.ts'
import { createMemoryStore } from '../../../support/memory-store.ts'
import { AT, overviewOf, well } from '../../../support/notifications.ts'
import type { SourceFacts } from '../../../../src/monitoring/status/overview.ts'

const [UNIQUE, SHARED] = ['20260115_120000_manual', '20260116_120000_manual']
const CONFIG = `repositories: { hot: { type: folder, path: /repository } }
encryption: { recipients: [age1abc] }
signing: { keyId: k, publicKeys: { k: QQ== } }
sources: { orders: { driver: files, root: /a, repository: hot }, users: { driver: files, root: /b, repository: hot } }`

const WINDOW = { from: '2026-01-10T00:00:00Z', to: AT, timeline: 1, endReason: 'last-commit' } as const
const SOURCES: SourceFacts[] = [
  { ...well, oldestAt: '2026-01-12T00:00:00Z', history: { windows: [WINDOW], replayed: [] } },
  { ...well, source: 'users', oldestAt: '2026-01-02T00:00:00Z', failedBackup: 'backup/users' },
]

const tools = new Map<string, (input: never) => Promise<object>>()
const call = (tool: string, input: object) => tools.get(tool)?.(input as never)

beforeAll(async () => {
  const store = createMemoryStore()
  await addPoint(store, UNIQUE, { source: 'users' })
  for (const source of ['orders', 'users']) await addPoint(store, SHARED, { source })
  const start = async (_: string, { args }: { args: [{ source: string }] }) =>
    Promise.reject(new Error(`started for ${args[0].source}`))
  const context = {
    config: parseConfig(CONFIG, 'test'),
    services: { catalog: async () => catalogOn(store) },
    client: async () => ({ workflow: { start } }),
    person: { name: 'bot' },
    overview: async () => overviewOf({ sources: SOURCES }),
  } as unknown as McpContext
  const addTool: AddTool = (name, { handle }) => tools.set(name, handle)
  for (const addTools of [addBackupTools, addDestructiveTools, addRecoveryTools]) addTools(addTool, context)
})

it.each(['backup.verify', 'backup.restore', 'backup.delete'])(
  '%s needs the source only if the ID is ambiguous',
  async (tool) => {
    await expect(call(tool, { backup_id: UNIQUE })).rejects.toThrow('started for users')
    await expect(call(tool, { backup_id: SHARED })).rejects.toMatchObject({
      code: 'INPUT_INVALID',
      next: 'set "source" to one of orders, users',
    })
    await expect(call(tool, { backup_id: SHARED, source: 'orders' })).rejects.toThrow('started for orders')
    await expect(call(tool, { backup_id: 'unknown' })).rejects.toMatchObject({ code: 'NOT_FOUND' })
  },
)

it('backup.diff uses the source that has both backups', async () => {
  expect(await call('backup.diff', { backup_id_a: SHARED, backup_id_b: UNIQUE })).toMatchObject({ source: 'users' })
})

it('recovery.status says how far back one source can go, and leaves out the problems of the others', async () => {
  const canGoBackTo = WINDOW.from
  expect(await call('recovery.status', { source: 'orders' })).toMatchObject({
    health: 'recoverable',
    reasons: [],
    sources: [{ canGoBackTo }],
  })
  expect(await call('recovery.status', {})).toMatchObject({
    health: 'failing',
    sources: [{ canGoBackTo }, { canGoBackTo: '2026-01-02T00:00:00Z' }],
  })
})

it('failover.readiness starts no run for an unknown group', async () => {
  await expect(call('failover.readiness', { group: 'unknown' })).rejects.toMatchObject({ code: 'NOT_FOUND' })
})
