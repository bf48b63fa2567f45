import { expect, it } from 'vitest'
import type { Config } from '../../../src/config/schema.ts'
import type { RecoveryWindows } from '../../../src/core/pitr-plan.ts'
import { createWalInspector } from '../../../src/status/collect.ts'

it('inspects each WAL archive every ten minutes, and reports an unreadable archive', async () => {
  const config = { sources: { orders: {}, files: {}, far: {} } } as unknown as Config
  const inspected: string[] = []
  const found = { windows: [], gaps: [{ timeline: 1, missing: 3, afterWal: 'a', beforeWal: 'b' }] }
  const windows: Record<string, (() => Promise<RecoveryWindows>) | undefined> = {
    orders: async () => found,
    far: async () => {
      throw new Error('the archive does not answer')
    },
  }
  const inspect = createWalInspector(
    {
      async repositoryDriver(source) {
        inspected.push(source)
        const window = windows[source]
        return window ? { pointInTime: { window } } : {}
      },
    },
    config,
  )
  for (const now of [0, 599_000])
    expect(await inspect(now)).toEqual(
      new Map<string, object>([
        ['orders', { wal: { ...found, inspectedAt: 0 } }],
        ['files', {}],
        ['far', { problem: 'the archive does not answer' }],
      ]),
    )
  expect(inspected.sort()).toEqual(['far', 'files', 'orders'])
  await inspect(600_000)
  expect(inspected).toHaveLength(6)
})
