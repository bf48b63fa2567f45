import { afterAll, beforeAll, describe, expect, test } from 'vitest'
import { createPublishActivities } from '../../activities/backup/publish.ts'
import type { Services } from '../../activities/runtime/services.ts'
import { dataPrefix, manifestKey, reservationKey } from '../../src/repository/catalog/layout.ts'
import { writeStagedBackup as stageCapture } from '../../src/repository/catalog/pending-backup.ts'
import { logicalSource, physicalSource } from '../../src/config/schema.ts'
import type { EngineBackupReference } from '../../src/core/records/schemas.ts'
import { createMemoryStore } from '../support/memory-store.ts'
import type { Store } from '../../src/repository/stores/store.ts'
import { catalogOn, manifestOf, putArtifact } from '../support/catalog.ts'
import { awaitFailureDetails, POINT, nonRetryableFailure, sourceFakes } from '../support/workflows/source.ts'
import { openStage, type Stage } from '../support/workflows/stage.ts'

let stage: Stage
beforeAll(async () => {
  stage = await openStage()
})
afterAll(async () => stage?.close())

// A stale publish attempt must not make a recovery point visible, so it checks its run directly before it writes the
// manifest.
describe('publishing', () => {
  const KEY = manifestKey('orders', POINT)

  const REFERENCE: EngineBackupReference = {
    engine: 'pgbackrest',
    stanza: 'orders',
    repoPath: '/repo',
    label: '20260115-120000F',
    type: 'full',
    walStart: '000000010000000000000001',
    walStop: '000000010000000000000002',
    dependsOn: [],
    manifestDigest: 'a'.repeat(64),
  }
  const logical = logicalSource.parse({ driver: 'postgres-logical', connection: '${env:UNUSED}', repository: 'hot' })
  const physical = physicalSource.parse({
    driver: 'postgres-physical',
    connection: '${env:UNUSED}',
    repository: 'hot',
    host: 'db1',
    stanza: 'orders',
    pgbackrestConfig: '/unused',
  })

  /** Hooks that are awaited before the store call of the same name, so that a test can delay it. */
  interface Delays {
    head?: (key: string) => Promise<void>
    put?: (key: string) => Promise<void>
  }

  /** Creates a repository with staged data for `POINT`, and the real publish and discard activities. */
  async function stageRecoveryPoint({ head, put }: Delays, reference?: EngineBackupReference) {
    const store = createMemoryStore()
    await catalogOn(store).reserveId('orders', 'manual', new Date('2026-01-15T12:00:00Z'))
    const artifacts = reference ? [] : [await putArtifact(store, 'orders', POINT)]
    const { consistency, createdAt, versions } = manifestOf('orders', POINT, [])
    const sizes = { sizeBytes: 100, storedBytes: 50, fileCount: 1, warnings: [] }
    const digest = await stageCapture(
      store,
      { source: 'orders', id: POINT, attempt: 1 },
      {
        artifacts,
        consistency,
        versions,
        startedAt: createdAt,
        recipients: [],
        ...sizes,
        ...(reference && { reference }),
      },
    )
    const puts: string[] = []
    const seen: Store = {
      ...store,
      head: async (key) => {
        await head?.(key)
        return store.head(key)
      },
      put: async (key, body, options) => {
        await put?.(key)
        puts.push(key)
        return store.put(key, body, options)
      },
    }
    const services = {
      config: { encryption: { recipients: [] }, repositories: {}, sources: { orders: reference ? physical : logical } },
      store: async () => seen,
      catalog: async () => catalogOn(seen),
    } as unknown as Services
    const { publish, discard } = createPublishActivities(services)
    const dump = async () => ({ attempt: 1, digest, ...sizes })
    return { store, puts, publish, discard, dump }
  }
  /** Pauses the first call for the key. Calls from later attempts pass through. */
  function pauseFirstCall(key: string) {
    const reached = Promise.withResolvers<void>()
    const retrieve = Promise.withResolvers<void>()
    let first = true
    const hold = async (asked: string) => {
      if (asked !== key || !first) return
      first = false
      reached.resolve()
      await retrieve.promise
    }
    return { hold, reached: reached.promise, retrieve: retrieve.resolve }
  }
  /** Wraps an activity to expose the result or error of its first attempt. Retries call `later`. */
  function observeFirstAttempt<I, T>(step: (input: I) => Promise<T>, later: (input: I) => Promise<T> = step) {
    const ended = Promise.withResolvers<unknown>()
    let tries = 0
    const run = (input: I) => {
      if (++tries > 1) return later(input)
      const first = step(input)
      first.then(ended.resolve, ended.resolve)
      return first
    }
    return { run, ended: ended.promise }
  }
  const listed = async (store: Store) => (await catalogOn(store).listPoints('orders')).map(({ id }) => id)
  const start = (workflowId: string) =>
    stage.client.workflow.start('backup', { taskQueue: 'holdfast', workflowId, args: [{ source: 'orders' }] })

  test('an active run publishes a recovery point with artifacts or with an engine reference', async () => {
    for (const reference of [undefined, REFERENCE]) {
      const { store, publish, dump } = await stageRecoveryPoint({}, reference)
      await stage.play(sourceFakes({ publish, dump }), async () => {
        await (await start(`publish-wanted-${reference?.engine}`)).result()
      })
      expect(await listed(store)).toEqual([POINT])
    }
  })

  test('a stale attempt writes no manifest after its run was terminated', async () => {
    const frozen = pauseFirstCall(`${dataPrefix('orders', POINT)}database.zst.age`)
    const { store, puts, publish, dump } = await stageRecoveryPoint({ head: frozen.hold })
    const first = observeFirstAttempt(publish)
    await stage.play(sourceFakes({ publish: first.run, dump }), async () => {
      const run = await start('publish-given-up')
      await frozen.reached
      await run.terminate('given up')
      frozen.retrieve()
      expect(await first.ended).toMatchObject({ code: 'CANCELLED', message: expect.stringContaining('is stale') })
    })
    expect(puts).not.toContain(KEY)
    expect(await store.head(KEY)).toBeUndefined()
  })

  test('withdraws a manifest that was written after the discard, with artifacts or with an engine reference', async () => {
    for (const reference of [undefined, REFERENCE]) {
      const frozen = pauseFirstCall(KEY)
      const { store, publish, discard, dump } = await stageRecoveryPoint({ put: frozen.hold }, reference)
      const first = observeFirstAttempt(publish, async () => {
        throw nonRetryableFailure('INTEGRITY', 'no better the second time')
      })
      await stage.play(sourceFakes({ publish: first.run, discard, dump }), async () => {
        const run = await start(`publish-discarded-${reference?.engine}`)
        await frozen.reached
        expect(await awaitFailureDetails(run.result())).toMatchObject({ code: 'INTEGRITY' })
        frozen.retrieve()
        expect(await first.ended).toMatchObject({
          code: 'INTEGRITY',
          message: expect.stringContaining('the manifest was deleted'),
        })
      })
      expect(await listed(store)).toEqual([])
    }
  })

  test('a stale attempt does not withdraw a recovery point that a later attempt published', async () => {
    const frozen = pauseFirstCall(reservationKey('orders', POINT))
    const { store, publish, dump } = await stageRecoveryPoint({ head: frozen.hold }, REFERENCE)
    const first = observeFirstAttempt(publish)
    await stage.play(sourceFakes({ publish: first.run, dump }), async () => {
      const run = await start('publish-again')
      await frozen.reached
      expect(await store.head(KEY)).toBeDefined()
      await run.result()
      frozen.retrieve()
      expect(await first.ended).toEqual({ id: POINT, isRetentionDue: true, parents: [], shrinkNotes: [] })
    })
    expect(await listed(store)).toEqual([POINT])
  })
})
