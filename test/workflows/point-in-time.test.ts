/**
 * Tests how point-in-time recovery uses replicas if the base backup is missing or corrupt, with real activities on
 * folder repositories.
 */
import { rename } from 'node:fs/promises'
import type { WorkflowHandle } from '@temporalio/client'
import { afterAll, afterEach, beforeAll, describe, expect, test } from 'vitest'
import { formatPointId } from '../../src/core/points/ids.ts'
import { warningsOf } from '../support/warnings.ts'
import { createFolderStore } from '../../src/repository/stores/folder/store.ts'
import { type CopiedSource, copiedSource } from '../support/workflows/replicas.ts'
import { awaitFailureDetails, nonRetryableFailure } from '../support/workflows/source.ts'
import { openStage, type Stage } from '../support/workflows/stage.ts'

let stage: Stage
let orders: CopiedSource
beforeAll(async () => {
  stage = await openStage()
})
afterAll(async () => stage?.close())
afterEach(async () => orders?.close())

let count = 0
const start = (type: string, input: object = {}): Promise<WorkflowHandle> =>
  stage.client.workflow.start(type, {
    taskQueue: 'holdfast',
    workflowId: `${type}-${++count}`,
    args: [{ source: 'orders', ...input }],
  })
const run = async (type: string, input?: object) => (await start(type, input)).result()

const daysAgo = (days: number) => new Date(Date.now() - days * 86_400_000)
const idOf = (days: number) => formatPointId(daysAgo(days), 'scheduled')
const recover = (days: number, more = {}) =>
  run('pointInTimeRecovery', { target: { time: daysAgo(days).toISOString() }, ...more })

/** Creates recovery points from five days ago and from yesterday, and replicates both to `dr`. */
async function withCopies(): Promise<{ old: string; young: string; key: string }> {
  orders = await copiedSource('replicas: [dr]')
  const [old, young] = [idOf(5), idOf(1)]
  const { artifacts } = await orders.take(old)
  await orders.take(young)
  const [hot, dr] = [await orders.catalog('hot'), await createFolderStore(orders.pathOf('dr'))]
  for (const id of [old, young]) await hot.replicatePoint(dr, 'orders', id)
  return { old, young, key: artifacts[0]?.key ?? '' }
}

describe('a point-in-time recovery', () => {
  test('prefers the source repository, and does not mention replicas', async () => {
    const { old } = await withCopies()
    await orders.damage('dr', `holdfast/v1/orders/${old}/manifest.json`)
    await stage.play(orders.fakes, async () => {
      const report = await recover(3)
      expect(report).toMatchObject({ outcome: 'success', base: old, warnings: [] })
      expect(report).not.toHaveProperty('repository')
      expect(orders.restored).toEqual([`files of ${old}`])
    })
  })

  test('falls back to the replica of the base backup if the source repository is missing', async () => {
    const { old } = await withCopies()
    await rename(orders.pathOf('hot'), `${orders.pathOf('hot')}-gone`)
    await stage.play(orders.fakes, async () => {
      const report = await recover(3)
      expect(report).toMatchObject({ outcome: 'degraded', base: old, repository: 'dr' })
      expect(warningsOf(report)).toEqual([
        expect.stringMatching(/^Cannot read the recovery point from hot .* the replica in dr is used$/),
      ])
      expect(orders.restored).toEqual([`files of ${old}`])
    })
  })

  test('falls back to the replica if the base backup is corrupt, and records a failed verification of the original', async () => {
    const { old, key } = await withCopies()
    await orders.damage('hot', key)
    await stage.play(orders.fakes, async () => {
      const report = await recover(3)
      expect(report).toMatchObject({ outcome: 'degraded', base: old, repository: 'dr' })
      expect(warningsOf(report)).toEqual([expect.stringContaining(`the replica of ${old} in dr is used`)])
      expect(report.instance).toMatch(/^pitr-.{12}1$/)
      expect(orders.restored).toEqual([`files of ${old}`])
      const found = (await (await orders.catalog('hot')).listPoints('orders')).find(({ id }) => id === old)
      expect(found).toMatchObject({ verification: { depth: 'read', ok: false } })
    })
  })

  test('marks a corrupt base backup as failed even if no replica is used', async () => {
    const { old, key } = await withCopies()
    await orders.damage('hot', key)
    await stage.play(orders.fakes, async () => {
      expect(await awaitFailureDetails(recover(3, { repository: 'hot' }))).toMatchObject({ code: 'INTEGRITY' })
      expect(await (await orders.catalog('hot')).listVerifications('orders', old)).toMatchObject([
        { depth: 'read', ok: false },
      ])
    })
  })

  test('does not mark the base backup as failed for an INTEGRITY error of the WAL', async () => {
    const { old } = await withCopies()
    const stageRestore = async (input: { repository?: string }) => {
      if (input.repository === undefined) throw nonRetryableFailure('INTEGRITY', 'a WAL segment is damaged')
      return orders.fakes['stageRestore']?.(input)
    }
    await stage.play({ ...orders.fakes, stageRestore }, async () => {
      expect(await recover(3)).toMatchObject({ base: old, repository: 'dr' })
      expect(await (await orders.catalog('hot')).listVerifications('orders', old)).toEqual([])
    })
  })

  test('uses the replica without a warning if the base backup exists only off-site', async () => {
    const { old } = await withCopies()
    await (await orders.catalog('hot')).deletePoint('orders', old)
    await stage.play(orders.fakes, async () => {
      expect(await recover(3)).toMatchObject({ outcome: 'success', base: old, repository: 'dr', warnings: [] })
    })
  })

  test('ignores an untrusted recovery point with a warning', async () => {
    const { old, young } = await withCopies()
    await orders.damage('hot', `holdfast/v1/orders/${young}/manifest.json`)
    await stage.play(orders.fakes, async () => {
      const report = await recover(0)
      expect(report).toMatchObject({ outcome: 'degraded', base: old })
      expect(warningsOf(report)).toEqual([
        expect.stringMatching(/^1 recovery points in hot were ignored, because they cannot be trusted: /),
      ])
    })
  })

  test('does not fall back if a repository was specified', async () => {
    const { old, key } = await withCopies()
    await orders.damage('dr', key)
    await stage.play(orders.fakes, async () => {
      expect(await awaitFailureDetails(recover(3, { repository: 'dr' }))).toMatchObject({ code: 'INTEGRITY' })
      await orders.damage('dr', key)
      // Degraded, because the first run marked the base as failed.
      expect(await recover(3, { repository: 'dr' })).toMatchObject({ outcome: 'degraded', base: old, repository: 'dr' })
      expect(await awaitFailureDetails(recover(3, { repository: 'offsite' }))).toMatchObject({
        code: 'NOT_FOUND',
        object: 'offsite',
      })
    })
  })

  test('fails with INTEGRITY and discards both instances if the original and the replica are corrupt', async () => {
    const { key } = await withCopies()
    for (const repository of ['hot', 'dr'] as const) await orders.damage(repository, key)
    await stage.play(orders.fakes, async () => {
      expect(await awaitFailureDetails(recover(3))).toMatchObject({ code: 'INTEGRITY', object: key })
      expect(orders.restored).toEqual([])
      expect(stage.ran.filter((name) => name === 'discardInstance')).toHaveLength(2)
    })
  })

  test('explains for each repository why it cannot reach the target', async () => {
    await withCopies()
    await rename(orders.pathOf('hot'), `${orders.pathOf('hot')}-gone`)
    await stage.play(orders.fakes, async () => {
      const { code, message } = await awaitFailureDetails(recover(9))
      expect(code).toBe('NOT_FOUND')
      expect(message).toMatch(/hot.*; in dr: no point is as old as /)
    })
  })

  test('fails before restoring if no repository has the WAL, and suggests restoring the base backup', async () => {
    const { old } = await withCopies()
    await rename(orders.pathOf('hot'), `${orders.pathOf('hot')}-gone`)
    orders.log.there = false
    await stage.play(orders.fakes, async () => {
      expect(await awaitFailureDetails(recover(3))).toMatchObject({
        code: 'NOT_FOUND',
        message: expect.stringContaining(
          'Cannot read the WAL of orders from any repository: there is no folder /srv/log',
        ),
        next: expect.stringContaining(`holdfast restore orders ${old} --repository dr`),
      })
      expect(stage.ran).not.toContain('stageRestore')
    })
  })
})
