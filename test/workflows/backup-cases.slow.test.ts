/** Less common cases of the backup workflow and of verification. backup.test.ts has the main paths. */
import { mkdir, mkdtemp, rm, writeFile } from 'node:fs/promises'
import { tmpdir } from 'node:os'
import { join } from 'node:path'
import { Context } from '@temporalio/activity'
import type { WorkflowHandle } from '@temporalio/client'
import { afterAll, beforeAll, beforeEach, describe, expect, test } from 'vitest'
import { createPublishActivities } from '../../activities/backup/publish.ts'
import type { Services } from '../../activities/runtime/services.ts'
import { dataPrefix, manifestKey, reservationKey } from '../../src/repository/catalog/layout.ts'
import { writeStagedBackup as stageCapture } from '../../src/repository/catalog/pending-backup.ts'
import { createProgram } from '../../src/cli/program.ts'
import { logicalSource, physicalSource } from '../../src/config/schema.ts'
import { type RunView, viewQuery } from '../../src/contract/updates-and-signals.ts'
import { SEARCH_ATTRIBUTES } from '../../src/contract/search-attributes.ts'
import { EXIT } from '../../src/core/errors.ts'
import type { EngineBackupReference } from '../../src/core/records.ts'
import { createFolderStore } from '../../src/repository/stores/folder.ts'
import { createMemoryStore } from '../support/memory-store.ts'
import type { Store } from '../../src/repository/stores/store.ts'
import { openServices } from '../../workers/services.ts'
import { addPoint, catalogOn, manifestOf, buildTestVerificationRecord, putArtifact, SIGNING } from '../support/catalog.ts'
import { createGate, awaitFailureDetails, POINT, nonRetryableFailure, sourceFakes } from '../support/workflows/source.ts'
import { openStage, type Stage } from '../support/workflows/stage.ts'
import { catchStreams } from '../unit/cli/support.ts'

let stage: Stage
beforeAll(async () => {
  stage = await openStage()
})
afterAll(async () => stage?.close())

let count = 0
const start = (input: object): Promise<WorkflowHandle> =>
  stage.client.workflow.start('backup', { taskQueue: 'holdfast', workflowId: `backup-${++count}`, args: [{ source: 'orders', ...input }] })
const outcomeOf = async (run: WorkflowHandle) => (await run.describe()).typedSearchAttributes.get(SEARCH_ATTRIBUTES.outcome)
const steps = () => stage.ran.filter((name) => !['acquireLock', 'isRunOpen', 'resolveSource'].includes(name))

test('a nearly full repository degrades the backup, and a full repository fails it before the dump', async () => {
  const asked: unknown[] = []
  const crowded = async (input: unknown) => {
    asked.push(input)
    return { estimateBytes: 1000, warnings: [], quotaWarning: 'the repository hot holds 85GB' }
  }
  await stage.play(sourceFakes({ preflight: crowded }), async () => {
    const run = await start({ kind: 'full' })
    expect(await run.result()).toMatchObject({ outcome: 'degraded', warnings: ['the repository hot holds 85GB'] })
    expect(asked).toEqual([{ source: 'orders', kind: 'full' }])
  })
  const full = async () => {
    throw nonRetryableFailure('REPOSITORY_FULL', 'its limit is 100GB')
  }
  await stage.play(sourceFakes({ preflight: full }), async () => {
    const run = await start({})
    expect(await awaitFailureDetails(run.result())).toMatchObject({ code: 'REPOSITORY_FULL' })
    expect(stage.ran).not.toContain('dump')
    expect(stage.ran).not.toContain('planRetention')
  })
})

test.each([
  ['configured', 'success'],
  ['secret', 'degraded'],
])('an omission with the cause %s is reported, and the outcome is %s', async (cause, outcome) => {
  const omissions = [{ cause, reason: 'a reason', count: 1, names: ['pitch.key'] }]
  const dump = async () => ({ attempt: 1, digest: 'd', sizeBytes: 1, storedBytes: 1, fileCount: 1, warnings: [], omissions })
  await stage.play(sourceFakes({ dump }), async () => {
    expect(await (await start({})).result()).toMatchObject({ outcome, omissions })
  })
})

test('passes the kind, tags, description and schema version to the recovery point', async () => {
  const published: unknown[] = []
  await stage.play(sourceFakes({ publish: async (input) => published.push(input) }), async () => {
    const run = await start({ tags: ['before-migration'], description: 'by hand', schemaVersion: '42', kind: 'pre_migration' })
    await run.result()
    expect(published).toMatchObject([
      {
        source: 'orders',
        id: POINT,
        kind: 'pre_migration',
        tags: ['before-migration'],
        description: 'by hand',
        schemaVersion: '42',
        workflowId: run.workflowId,
      },
    ])
  })
})

test.each(['preflight', 'dump', 'publish'])('fails and discards the recovery point if %s fails', async (name) => {
  const fail = async () => {
    throw nonRetryableFailure('INTEGRITY', 'the store has other bytes')
  }
  await stage.play(sourceFakes({ [name]: fail }), async () => {
    const run = await start({})
    expect(await awaitFailureDetails(run.result())).toMatchObject({ code: 'INTEGRITY', object: 'shop', next: 'look' })
    const ran = steps()
    expect(ran.slice(-2)).toEqual(['discard', 'writeAuditRecord'])
    expect(ran.filter((step) => step === 'publish')).toHaveLength(name === 'publish' ? 1 : 0)
    expect(ran).not.toContain('planRetention')
    expect(await outcomeOf(run)).toBe('failed')
    const view = (await run.query(viewQuery)) as RunView
    expect(view.steps).toContainEqual(expect.objectContaining({ name: 'discard', status: 'undone' }))
  })
})

const staged = (own: Parameters<typeof sourceFakes>[0] = {}) =>
  sourceFakes({ resolveSource: async () => ({ driver: 'redis', staged: true }), ...own })

test('creates, uploads and removes an engine snapshot in separate activities', async () => {
  const uploaded: unknown[] = []
  const upload = sourceFakes()['upload']
  const fakes = staged({
    upload: async (input) => {
      uploaded.push(input)
      return upload?.(input)
    },
  })
  await stage.play(fakes, async () => {
    expect(await (await start({})).result()).toMatchObject({ outcome: 'success', storedBytes: 400 })
    const own = ['snapshot', 'upload', 'publish', 'removeSnapshot']
    expect(steps()).toEqual(['reserveId', 'preflight', ...own, 'planRetention', 'writeAuditRecord'])
    expect(uploaded).toEqual([{ source: 'orders', id: POINT, kind: 'manual', estimateBytes: 1000, snapshot: { name: 'left' } }])
  })
})

test.each(['snapshot', 'upload', 'publish'])('removes the engine snapshot if %s fails', async (name) => {
  const fail = async () => {
    throw nonRetryableFailure('INTEGRITY', 'no')
  }
  await stage.play(staged({ [name]: fail }), async () => {
    expect((await awaitFailureDetails((await start({})).result())).code).toBe('INTEGRITY')
    expect(steps().slice(-3)).toEqual(['removeSnapshot', 'discard', 'writeAuditRecord'])
  })
})

test('keeps the recovery point and ends as degraded if the snapshot cannot be removed', async () => {
  const fail = async () => {
    throw nonRetryableFailure('SOURCE_UNREACHABLE', 'it is away')
  }
  await stage.play(staged({ removeSnapshot: fail }), async () => {
    const left = expect.stringMatching(/Cannot remove the temporary files of .*: it is away/)
    expect(await (await start({})).result()).toMatchObject({ outcome: 'degraded', id: POINT, warnings: [left] })
    expect(steps()).not.toContain('discard')
  })
})

test('retries the dump after a transient error', async () => {
  let tries = 0
  const dump = sourceFakes()['dump']
  const flaky = async (input: unknown) => {
    if (++tries < 2) throw new Error('connection reset')
    return dump?.(input)
  }
  await stage.play(sourceFakes({ dump: flaky }), async () => {
    expect(await (await start({})).result()).toMatchObject({ outcome: 'success' })
    expect(tries).toBe(2)
    expect(stage.ran).not.toContain('discard')
  })
})

test('retries a failed discard until it succeeds', async () => {
  let tries = 0
  const fakes = sourceFakes({
    dump: async () => {
      throw nonRetryableFailure('PROCESS_FAILED', 'pg_dump exited with 1')
    },
    discard: async () => {
      if (++tries < 3) throw new Error('503')
    },
  })
  await stage.play(fakes, async () => {
    expect((await awaitFailureDetails((await start({})).result())).code).toBe('PROCESS_FAILED')
    expect(tries).toBe(3)
  })
})

test('includes a successful verification and its notes in the result', async () => {
  const notes = ['extension pgq (not checked)']
  const verify = sourceFakes()['verifyPoint'] as (input: unknown) => Promise<object>
  await stage.play(sourceFakes({ verifyPoint: async (input: unknown) => ({ ...(await verify(input)), notes }) }), async () => {
    expect(await (await start({ verify: 'restore' })).result()).toMatchObject({
      outcome: 'success',
      notes,
      verification: { ok: true, depth: 'restore' },
    })
    expect(stage.ran.indexOf('publish')).toBeLessThan(stage.ran.indexOf('verifyPoint'))
  })
})

test('ends as degraded if the dump returns warnings', async () => {
  const dump = async () => ({
    attempt: 1,
    digest: 'd',
    sizeBytes: 1,
    storedBytes: 1,
    fileCount: 1,
    warnings: ['globals: permission denied'],
  })
  await stage.play(sourceFakes({ dump }), async () => {
    expect(await (await start({})).result()).toMatchObject({ outcome: 'degraded', warnings: ['globals: permission denied'] })
  })
})

test('does not warn if retention is blocked by another run', async () => {
  const gate = createGate()
  await stage.play(sourceFakes({ verifyPoint: gate.wait(sourceFakes()['verifyPoint'] as never) }), async () => {
    const verification = await stage.client.workflow.start('verifyRestore', {
      taskQueue: 'holdfast',
      workflowId: 'verification',
      args: [{ source: 'orders' }],
    })
    await gate.reached()
    const run = await start({})
    expect(await run.result()).toMatchObject({ outcome: 'success', warnings: [] })
    expect((await awaitFailureDetails(stage.client.workflow.getHandle(`${run.workflowId}/retention`).result())).code).toBe('BUSY')
    gate.open()
    await verification.result()
  })
})

test('keeps the recovery point and ends as degraded if retention fails', async () => {
  const planRetention = async () => {
    throw nonRetryableFailure('STORE_DENIED', 'no right to list')
  }
  await stage.play(sourceFakes({ planRetention }), async () => {
    expect(await (await start({})).result()).toMatchObject({ outcome: 'degraded', warnings: [expect.stringContaining('no right to list')] })
    expect(stage.ran).not.toContain('discard')
  })
})

test('gives pre-restore and post-failover backups a higher priority than manual backups', async () => {
  const priorities: unknown[] = []
  const dump = async (input: object) => {
    priorities.push(Context.current().info.priority?.priorityKey)
    return sourceFakes()['dump']?.(input)
  }
  await stage.play(sourceFakes({ dump }), async () => {
    for (const kind of ['manual', 'pre_restore', 'post_failover']) await (await start({ kind })).result()
    expect(priorities).toEqual([3, 1, 1])
  })
})

// A stale publish attempt must not make a recovery point visible, so it checks its run directly before it writes the manifest.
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
      { artifacts, consistency, versions, startedAt: createdAt, ...sizes, ...(reference && { reference }) },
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
        expect(await first.ended).toMatchObject({ code: 'INTEGRITY', message: expect.stringContaining('the manifest was deleted') })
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
      expect(await first.ended).toEqual({ id: POINT, isRetentionDue: true, parents: [] })
    })
    expect(await listed(store)).toEqual([POINT])
  })
})

// Uses a real folder repository and a fake verification activity.
describe('verify --unverified', () => {
  const VERIFIED = '20260101_030000_scheduled'
  const READ = '20260102_030000_scheduled'
  const NEW = '20260103_030000_scheduled'
  const NEWEST = '20260104_030000_scheduled'
  const FAILED = '20260105_030000_scheduled'

  let dir: string

  beforeEach(async () => {
    dir = await mkdtemp(join(tmpdir(), 'holdfast-unverified-'))
    await mkdir(join(dir, 'repository'))
    const store = await createFolderStore(join(dir, 'repository'))
    const catalog = catalogOn(store)
    for (const id of [VERIFIED, READ, NEW, NEWEST, FAILED]) await addPoint(store, id)
    const verify = async (id: string, more: object) => {
      const { manifest, digest } = await catalog.readManifest('orders', id)
      await catalog.appendVerification(buildTestVerificationRecord(manifest, digest, more))
    }
    await verify(VERIFIED, { depth: 'restore' })
    await verify(READ, { depth: 'read' })
    await verify(FAILED, { depth: 'full', ok: false })
    await writeFile(
      join(dir, 'holdfast.yaml'),
      `temporal: ${JSON.stringify(stage.temporal)}
repositories: { main: { type: folder, path: repository } }
encryption: { recipients: [age1qyqszqgpqyqszqgpqyqszqgpqyqszqgpqyqszqgpqyqszqgpqyqs3290gq] }
signing: { keyId: ${SIGNING.keyId}, publicKeys: { ${SIGNING.keyId}: "${SIGNING.publicKey}" } }
sources: { orders: { driver: postgres-logical, connection: "host=127.0.0.1", repository: main } }
`,
    )
    return () => rm(dir, { recursive: true, force: true })
  })

  async function holdfast(...args: string[]) {
    const streams = catchStreams()
    const unused = async () => {}
    const program = createProgram({ serve: unused, up: unused, openServices }, streams)
    const code = await program.run(['--config', join(dir, 'holdfast.yaml'), ...args])
    return { code, stdout: streams.stdout, stderr: streams.stderr }
  }

  type Outcome = 'passes' | 'fails' | 'no key'
  /** Fakes verification. Recovery points that are not in `outcomes` pass. */
  function fakeVerifications(outcomes: Record<string, Outcome> = {}) {
    const asked: string[] = []
    const fakes = sourceFakes({
      resolvePoint: async ({ recoveryPoint }) => ({ id: recoveryPoint }),
      verifyPoint: async ({ source, id, depth }) => {
        asked.push(`${id} ${depth}`)
        if (outcomes[id] === 'no key') throw nonRetryableFailure('KEY_MISSING', 'no identity here')
        const ok = outcomes[id] !== 'fails'
        return { ok, source, id, depth, seconds: 1, checks: 3, passed: ok ? 3 : 2, failures: ok ? [] : ['rows: expected 2, found 1'] }
      },
    })
    return { asked, fakes }
  }

  test('verifies only the recovery points without a successful test restore, newest first', async () => {
    const { asked, fakes } = fakeVerifications()
    await stage.play(fakes, async () => {
      const { code, stdout } = await holdfast('verify', 'orders', '--unverified')
      expect(asked).toEqual([FAILED, NEWEST, NEW, READ].map((id) => `${id} full`))
      expect([code, stdout]).toEqual([
        EXIT.ok,
        expect.stringContaining('orders: 5 recovery points; 1 were verified before, 4 now, 0 failed'),
      ])
    })
  })

  test('with --depth read, skips recovery points already verified at that depth', async () => {
    const { asked, fakes } = fakeVerifications()
    await stage.play(fakes, async () => {
      expect((await holdfast('verify', 'orders', '--unverified', '--depth', 'read')).code).toBe(EXIT.ok)
      expect(asked).toEqual([FAILED, NEWEST, NEW].map((id) => `${id} read`))
    })
  })

  test('continues after a failure, and a failed verification determines the exit code', async () => {
    const { asked, fakes } = fakeVerifications({ [FAILED]: 'no key', [NEWEST]: 'fails', [NEW]: 'no key' })
    await stage.play(fakes, async () => {
      const { code, stdout } = await holdfast('--json', 'verify', 'orders', '--unverified')
      expect(asked).toHaveLength(4)
      expect(code).toBe(EXIT.integrity)
      expect(JSON.parse(stdout)).toMatchObject({
        verified: [{ id: READ }],
        failed: [
          { id: FAILED, code: 'KEY_MISSING' },
          { id: NEWEST, code: 'VERIFY_FAILED', message: expect.stringContaining('expected 2, found 1') },
          { id: NEW, code: 'KEY_MISSING' },
        ],
      })
    })
  })

  test('rejects a recovery point ID, --keep, --detach, an unknown depth and an unknown source', async () => {
    for (const word of [[NEW], ['--keep'], ['--detach'], ['--depth', 'deep']])
      expect((await holdfast('verify', 'orders', '--unverified', ...word)).code).toBe(EXIT.usage)
    expect((await holdfast('verify', 'nobody', '--unverified')).code).toBe(EXIT.notFound)
  })
})
