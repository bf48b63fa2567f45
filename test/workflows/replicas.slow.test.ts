/** Replicas of recovery points: copied, verified, pruned and restored by the real activities. */
import { rename, rm } from 'node:fs/promises'
import type { WorkflowHandle } from '@temporalio/client'
import { afterAll, afterEach, beforeAll, describe, expect, test } from 'vitest'
import { replicatePoint } from '../../src/repository/catalog/replicate.ts'
import { SEARCH_ATTRIBUTES } from '../../src/contract/search-attributes.ts'
import { formatPointId } from '../../src/core/points/ids.ts'
import { warningsOf } from '../support/warnings.ts'
import { createFolderStore } from '../../src/repository/stores/folder/store.ts'
import { verifier } from '../support/catalog.ts'
import { type CopiedSource, copiedSource } from '../support/workflows/replicas.ts'
import {
  createGate,
  awaitFailureDetails,
  POINT,
  nonRetryableFailure,
  sourceFakes,
} from '../support/workflows/source.ts'
import { startAsChild } from '../support/workflows/child-run.ts'
import { openStage, type Stage } from '../support/workflows/stage.ts'

let stage: Stage
let source: CopiedSource | undefined
beforeAll(async () => {
  stage = await openStage()
})
afterAll(async () => stage?.close())
afterEach(async () => {
  await source?.close()
  source = undefined
})

let count = 0
const start = (type: string, input: object = {}): Promise<WorkflowHandle> =>
  stage.client.workflow.start(type, {
    taskQueue: 'holdfast',
    workflowId: `${type}-${++count}`,
    args: [{ source: 'orders', ...input }],
  })
const run = async (type: string, input?: object) => (await start(type, input)).result()
const outcomeOf = async (handle: WorkflowHandle) =>
  (await handle.describe()).typedSearchAttributes.get(SEARCH_ATTRIBUTES.outcome)

/** Returns a recovery point ID from `days` days ago. */
const daysAgo = (days: number) => formatPointId(new Date(Date.now() - days * 86_400_000), 'scheduled')

async function open(...lines: string[]): Promise<CopiedSource> {
  source = await copiedSource(...lines)
  return source
}

describe('replication', () => {
  test('creates and verifies missing replicas, and prunes them by the retention rules of their repository', async () => {
    const ids = [30, 20, 10, 1].map(daysAgo)
    const orders = await open('replicas: [dr]', 'retention: { keepLast: 1, repositories: { dr: { keepLast: 2 } } }')
    for (const id of ids.slice(0, 3)) await orders.take(id)
    await stage.play(orders.fakes, async () => {
      const report = await run('replicate')
      expect(report).toMatchObject({ outcome: 'success', replicas: [{ to: 'dr', verified: 2 }], warnings: [] })
      expect(report.replicas[0].replicated).toEqual([ids[2], ids[1]])
      const verifications = await (await orders.catalog('dr')).listVerifications('orders', ids[2] ?? '')
      expect(verifications).toMatchObject([{ depth: 'read', ok: true }])
      await orders.take(ids[3] ?? '')
      expect(await run('replicate', { to: 'dr' })).toMatchObject({ replicas: [{ replicated: [ids[3]], verified: 1 }] })
      expect(await orders.idsIn('dr')).toEqual(ids.slice(2))
      expect(await orders.idsIn('hot')).toEqual(ids)
      expect(await run('retention')).toMatchObject([
        {
          delete: ids
            .slice(0, 3)
            .reverse()
            .map((id) => ({ id })),
        },
      ])
      expect(await run('replicate')).toMatchObject({ outcome: 'success', replicas: [{ replicated: [], verified: 0 }] })
      expect(await orders.idsIn('dr')).toEqual(ids.slice(2))
    })
  })

  test('skips a corrupt recovery point, replicates the others, and retries it once a verification has cleared its failure', async () => {
    const [bad, good] = [daysAgo(2), daysAgo(1)]
    const orders = await open('replicas: [{ to: dr, verify: list }]')
    const key = (await orders.take(bad)).artifacts[0]?.key ?? ''
    await orders.take(good)
    await orders.damage('hot', key)
    await stage.play(orders.fakes, async () => {
      const handle = await start('replicate')
      const report = await handle.result()
      expect(report.replicas).toMatchObject([{ replicated: [good] }])
      expect(warningsOf(report)).toEqual([
        expect.stringContaining(`dr: Cannot replicate ${bad}: ${key} has the BLAKE3`),
      ])
      expect(await outcomeOf(handle)).toBe('degraded')
      expect(await orders.idsIn('dr')).toEqual([good])
      await orders.damage('hot', key)
      expect(await run('replicate')).toMatchObject({ replicas: [{ replicated: [], skipped: [{ id: bad }] }] })
      await run('verifyRestore', { recoveryPoint: bad, depth: 'read' })
      expect(await run('replicate')).toMatchObject({ outcome: 'success', replicas: [{ replicated: [bad] }] })
    })
  })

  test('replaces a replica that failed verification, and verifies a replica that has no verification', async () => {
    const orders = await open('replicas: [dr]')
    const { id, artifacts } = await orders.take(daysAgo(1))
    await stage.play(orders.fakes, async () => {
      await run('replicate')
      await orders.damage('dr', artifacts[0]?.key ?? '')
      expect(
        await awaitFailureDetails(run('verifyRestore', { recoveryPoint: id, depth: 'read', repository: 'dr' })),
      ).toMatchObject({
        code: 'VERIFY_FAILED',
      })
      expect(await (await orders.catalog('dr')).listPoints('orders')).toMatchObject([{ verification: { ok: false } }])
      expect(await run('replicate')).toMatchObject({
        outcome: 'success',
        replicas: [{ replicated: [id], verified: 1 }],
      })
      expect(await (await orders.catalog('dr')).listPoints('orders')).toMatchObject([
        { verification: { depth: 'read', ok: true } },
      ])
      await rm(orders.pathOf('dr', `holdfast/v1/orders/${id}/verifications`), { recursive: true })
      expect(await run('replicate')).toMatchObject({ replicas: [{ replicated: [], verified: 1 }] })
    })
  })

  test('reads back each object of a chain of incremental backups once', async () => {
    const orders = await open('replicas: [dr]')
    const first = await orders.take(daysAgo(2), {}, await orders.take(daysAgo(3)))
    await stage.play(orders.fakes, async () => {
      await run('replicate')
      const { id, artifacts } = await orders.take(daysAgo(1), {}, first)
      expect(await run('replicate')).toMatchObject({
        outcome: 'success',
        replicas: [{ replicated: [id], verified: 1 }],
      })
      expect(orders.downloaded).toEqual(artifacts.map(({ key }) => key))
      expect(await awaitFailureDetails(run('verifyRestore', { depth: 'read', isReadBack: true }))).toMatchObject({
        code: 'INPUT_INVALID',
      })
    })
  })

  test('replicates holds before it prunes the replica repository', async () => {
    const [old, young] = [daysAgo(9), daysAgo(1)]
    const orders = await open('replicas: [dr]', 'retention: { repositories: { dr: { keepLast: 1 } } }')
    await orders.take(old)
    await stage.play(orders.fakes, async () => {
      await run('replicate')
      await run('holdRecoveryPoint', { recoveryPoint: old, requestedBy: 'ana', reason: 'legal case' })
      await orders.take(young)
      expect(await run('replicate')).toMatchObject({ outcome: 'success' })
      expect(await orders.idsIn('dr')).toEqual([old, young])
    })
  })

  test('replicates backup set records, so that a set is found after the source repository is lost', async () => {
    const orders = await open('replicas: [dr]')
    const { id } = await orders.take(daysAgo(1))
    const member = { source: 'orders', repository: 'hot', required: true, after: [], barrier: {}, id }
    const at = '2026-01-15T12:00:00Z'
    const record = {
      format: 'holdfast/v1',
      type: 'set',
      set: 'all',
      id: '20260115_120000_all',
      createdAt: at,
      completedAt: at,
    } as const
    const rest = { complete: true, members: [member], checks: [], workflowId: 'w', runId: 'r' }
    await (await orders.catalog('hot')).publishSet({ ...record, ...rest })
    await stage.play(orders.fakes, () => run('replicate'))
    await rename(orders.pathOf('hot'), `${orders.pathOf('hot')}-gone`)
    expect(await orders.findSet()).toMatchObject({ id: record.id, members: [{ source: 'orders', id }] })
    await rename(orders.pathOf('dr'), `${orders.pathOf('dr')}-gone`)
    await expect(orders.findSet()).rejects.toMatchObject({
      code: 'NOT_FOUND',
      object: orders.pathOf('hot').replace(/\/$/, ''),
    })
  })

  test('a recovery point that exists only as a replica can be held and deleted', async () => {
    const [old, young] = [daysAgo(9), daysAgo(1)]
    const orders = await open('replicas: [dr]', 'retention: { keepLast: 1, repositories: { dr: { keepLast: 2 } } }')
    for (const id of [old, young]) await orders.take(id)
    await stage.play(orders.fakes, async () => {
      await run('replicate')
      await run('retention')
      const there = { recoveryPoint: old, repository: 'dr' }
      await run('holdRecoveryPoint', { ...there, requestedBy: 'ana', reason: 'legal case' })
      expect(await awaitFailureDetails(run('deleteRecoveryPoint', { ...there, confirm: old }))).toMatchObject({
        code: 'POINT_PROTECTED',
      })
      await run('holdRecoveryPoint', { ...there, held: false, requestedBy: 'ana', reason: 'over' })
      expect(await run('deleteRecoveryPoint', { ...there, confirm: old })).toMatchObject({
        outcome: 'success',
        repository: 'dr',
      })
      expect([await orders.idsIn('hot'), await orders.idsIn('dr')]).toEqual([[young], [young]])
    })
  })

  test('an unavailable repository does not block replication to the others', async () => {
    const orders = await open('replicas: [dr, offsite]')
    const { id } = await orders.take(daysAgo(1))
    await rm(orders.pathOf('dr'), { recursive: true })
    await stage.play(orders.fakes, async () => {
      const report = await run('replicate')
      expect(report).toMatchObject({ outcome: 'degraded', replicas: [{ to: 'offsite', replicated: [id] }] })
      expect(warningsOf(report)).toEqual([expect.stringContaining('dr: ')])
      expect(await awaitFailureDetails(run('replicate', { to: 'dr' }))).toMatchObject({ code: 'NOT_FOUND' })
      expect(await awaitFailureDetails(run('replicate', { to: 'elsewhere' }))).toMatchObject({
        code: 'INPUT_INVALID',
        object: 'elsewhere',
      })
    })
  })

  test('refuses a second concurrent run with BUSY', async () => {
    const gate = createGate()
    const fakes = sourceFakes()
    await stage.play({ ...fakes, replicatePoint: gate.wait(fakes['replicatePoint'] as never) }, async () => {
      const first = await start('replicate')
      await gate.reached()
      expect(await awaitFailureDetails(run('replicate'))).toMatchObject({ code: 'BUSY', object: 'replicas/orders/dr' })
      gate.open()
      expect(await first.result()).toMatchObject({ replicas: [{ replicated: [POINT] }] })
    })
  })
})

describe('a backup', () => {
  const copied = (replicas: string[], own = {}) =>
    sourceFakes({
      resolveSource: async () => ({ driver: 'postgres-logical', ...(replicas.length > 0 && { replicas }) }),
      ...own,
    })

  test('is replicated directly after publishing if replication has no schedule', async () => {
    await stage.play(copied(['dr']), async () => {
      expect(await run('backup')).toMatchObject({ outcome: 'success', id: POINT, replicas: ['dr'], warnings: [] })
      expect(stage.ran.filter((name) => ['publish', 'replicatePoint', 'planRetention'].includes(name))).toEqual([
        'publish',
        'replicatePoint',
        'planRetention',
        'planRetention',
      ])
    })
  })

  test('ends as degraded with a warning if replication fails', async () => {
    const replicatePoint = async () => {
      throw nonRetryableFailure('SPACE_SHORT', 'the disk is full')
    }
    await stage.play(copied(['dr'], { replicatePoint }), async () => {
      const result = await run('backup')
      expect(result).toMatchObject({
        outcome: 'degraded',
        warnings: [{ id: 'not-replicated', message: `replication to dr: Cannot replicate ${POINT}: the disk is full` }],
      })
      expect(result).not.toHaveProperty('replicas')
    })
  })

  test('skips replication if its kind is pre_restore or pre_migration', async () => {
    await stage.play(copied(['dr']), async () => {
      for (const kind of ['pre_restore', 'pre_migration'])
        await (await startAsChild(stage.client, 'backup', kind, { source: 'orders', kind })).result()
      expect(stage.ran).not.toContain('replicatePoint')
    })
  })
})

describe('a restore', () => {
  const BACK = { recoveryPoint: 'latest', requestedBy: 'ana' }

  async function withCopy(): Promise<{ orders: CopiedSource; id: string; key: string }> {
    const orders = await open('replicas: [dr]')
    const { id, artifacts } = await orders.take(daysAgo(1))
    const [hot, dr] = [await createFolderStore(orders.pathOf('hot')), await createFolderStore(orders.pathOf('dr'))]
    await replicatePoint({ store: hot, verifier }, dr, 'orders', id)
    return { orders, id, key: artifacts[0]?.key ?? '' }
  }

  test('prefers the source repository, and does not mention replicas', async () => {
    const { orders, id } = await withCopy()
    await orders.damage('dr', `holdfast/v1/orders/${id}/manifest.json`)
    await stage.play(orders.fakes, async () => {
      const report = await run('restore', BACK)
      expect(report).toMatchObject({ outcome: 'success', id })
      expect(report).not.toHaveProperty('repository')
      expect(report).not.toHaveProperty('warnings')
    })
  })

  test('falls back to the replica if the source repository is missing', async () => {
    const { orders, id } = await withCopy()
    await rename(orders.pathOf('hot'), `${orders.pathOf('hot')}-gone`)
    await stage.play(orders.fakes, async () => {
      const report = await run('restore', BACK)
      expect(report).toMatchObject({ outcome: 'degraded', id, repository: 'dr' })
      expect(warningsOf(report)).toEqual([
        expect.stringMatching(/^Cannot read the recovery point from hot .* the replica in dr is used$/),
      ])
      expect(orders.restored).toEqual([`files of ${id}`])
    })
  })

  test('falls back to the replica if the data is corrupt, and records a failed verification of the original', async () => {
    const { orders, id, key } = await withCopy()
    await orders.damage('hot', key)
    await stage.play(orders.fakes, async () => {
      const report = await run('restore', { ...BACK, recoveryPoint: id })
      expect(report).toMatchObject({ outcome: 'degraded', id, repository: 'dr' })
      expect(warningsOf(report)).toEqual([expect.stringContaining(`the replica of ${id} in dr is used`)])
      expect(orders.restored).toEqual([`files of ${id}`])
      expect(await (await orders.catalog('hot')).listPoints('orders')).toMatchObject([
        { verification: { depth: 'read', ok: false } },
      ])
    })
  })

  test('falls back to the replica if the manifest was altered', async () => {
    const { orders, id } = await withCopy()
    await orders.damage('hot', `holdfast/v1/orders/${id}/manifest.json`)
    await stage.play(orders.fakes, async () => {
      expect(await run('restore', { ...BACK, recoveryPoint: id })).toMatchObject({
        outcome: 'degraded',
        repository: 'dr',
      })
    })
  })

  test('fails with INTEGRITY if the original and the replica are both corrupt', async () => {
    const { orders, id, key } = await withCopy()
    for (const repository of ['hot', 'dr'] as const) await orders.damage(repository, key)
    await stage.play(orders.fakes, async () => {
      expect(await awaitFailureDetails(run('restore', BACK))).toMatchObject({
        code: 'INTEGRITY',
        object: expect.stringContaining(id),
      })
      expect(orders.restored).toEqual([])
    })
  })

  test('uses the replica without a warning if the recovery point exists only off-site', async () => {
    const { orders, id } = await withCopy()
    await orders.take(daysAgo(0))
    await (await orders.catalog('hot')).deletePoint('orders', id)
    await stage.play(orders.fakes, async () => {
      const report = await run('restore', { ...BACK, recoveryPoint: id })
      expect(report).toMatchObject({ outcome: 'success', id, repository: 'dr' })
      expect(report).not.toHaveProperty('warnings')
    })
  })

  test('does not fall back if a repository was specified', async () => {
    const { orders, key } = await withCopy()
    await stage.play(orders.fakes, async () => {
      expect(await run('restore', { ...BACK, repository: 'dr' })).toMatchObject({
        outcome: 'success',
        repository: 'dr',
      })
      await orders.damage('dr', key)
      expect(await awaitFailureDetails(run('restore', { ...BACK, repository: 'dr' }))).toMatchObject({
        code: 'INTEGRITY',
      })
      expect(await awaitFailureDetails(run('restore', { ...BACK, repository: 'offsite' }))).toMatchObject({
        code: 'NOT_FOUND',
        object: 'offsite',
      })
    })
  })

  test.each(['read', 'full'])(
    'verification at depth %s falls back to the replica if the original is corrupt',
    async (depth) => {
      const { orders, id, key } = await withCopy()
      await orders.damage('hot', key)
      await stage.play(orders.fakes, async () => {
        const handle = await start('verifyRestore', { recoveryPoint: id, depth })
        expect(await handle.result()).toMatchObject({ ok: true, depth, repository: 'dr', outcome: 'degraded' })
        expect(await outcomeOf(handle)).toBe('degraded')
        expect(await (await orders.catalog('hot')).listPoints('orders')).toMatchObject([
          { verification: { depth: 'read', ok: false } },
        ])
        expect(await (await orders.catalog('dr')).listPoints('orders')).toMatchObject([
          { verification: { depth, ok: true } },
        ])
      })
    },
  )
})
