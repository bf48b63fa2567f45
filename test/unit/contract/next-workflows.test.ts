/** Tests the workflows that results suggest. */
import { expect, test } from 'vitest'
import { WORKFLOWS, type WorkflowType } from '../../../src/contract/inputs.ts'
import { listNextWorkflows } from '../../../src/contract/next-workflows.ts'

const INSTANCE = { source: 'orders', instance: 'restore-1' }
const tables = [{ name: 'public.a', rows: 2, counts: { lost: 1, restored: 1, edited: 0 } }]
const REPAIR = { ...INSTANCE, target: 'new-instance', tables }
const DISCARD = ['discardInstance', INSTANCE]

test.each<[string, WorkflowType, object, unknown[][]]>([
  [
    'a revert on another host',
    'restore',
    { ...REPAIR, revert: ['price'], host: 'east' },
    [['copyBack', { tables: ['public.a'], revert: ['price'], host: 'east' }], DISCARD],
  ],
  [
    'a dropped table with views',
    'pointInTimeRecovery',
    { ...REPAIR, dependents: ['view v'], expiresAt: '2026-01-15T12:00:00Z' },
    [['copyBack', { dependents: 'with' }], ['keepInstance', INSTANCE], DISCARD],
  ],
  [
    'an undo that leaves a log out',
    'restore',
    {
      ...REPAIR,
      tables: [
        { name: 'public.a', rowChanges: { reverted: 1 } },
        { name: 'public.log', changes: ['It stays'], isLeftOut: true },
      ],
    },
    [['copyBack', { tables: ['public.a'] }], DISCARD],
  ],
  ['a restore in place', 'restore', { ...INSTANCE, target: 'in-place' }, []],
  [
    'a partial copy-back',
    'copyBack',
    { ...INSTANCE, tables, relatedTables: ['public.b'], dependents: ['view v'] },
    [['copyBack', { tables: ['public.b'] }], ['copyBack', { tables: ['public.a'], dependents: 'only' }], DISCARD],
  ],
  ['a complete copy-back', 'copyBack', { ...INSTANCE, tables, isInstanceRemoved: true }, []],
  ['a kept verification', 'verifyRestore', INSTANCE, [DISCARD]],
  [
    'a failover without a standby',
    'failover',
    { group: 'shop', from: 'east' },
    [['rebuildStandby', { group: 'shop' }]],
  ],
  ['a failback with a standby', 'failback', { group: 'shop', streaming: true }, []],
  [
    'a check that found damage',
    'checkRepository',
    { repositories: [{ repository: 'hot', damaged: [{ damage: [{}] }] }] },
    [['checkRepository', { repository: 'hot', repair: true }]],
  ],
])('suggests valid inputs after %s', (_, type, result, expected) => {
  const next = listNextWorkflows(type, result as never)
  expect(next.map(({ workflowType, input }) => [workflowType, input])).toMatchObject(expected)
  for (const { workflowType, input } of next) WORKFLOWS[workflowType].schema.parse(JSON.parse(JSON.stringify(input)))
})
