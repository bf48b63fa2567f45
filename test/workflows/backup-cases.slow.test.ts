/** Less common cases of the backup workflow and of verification. backup.test.ts has the main paths. */
import { mkdir, mkdtemp, rm, writeFile } from 'node:fs/promises'
import { tmpdir } from 'node:os'
import { join } from 'node:path'
import { Context } from '@temporalio/activity'
import type { WorkflowHandle } from '@temporalio/client'
import { afterAll, beforeAll, beforeEach, describe, expect, test } from 'vitest'
import { createProgram } from '../../src/cli/program.ts'
import { type RunView, viewQuery } from '../../src/contract/updates-and-signals.ts'
import { SEARCH_ATTRIBUTES } from '../../src/contract/search-attributes.ts'
import { EXIT } from '../../src/core/errors.ts'
import { createFolderStore } from '../../src/repository/stores/folder/store.ts'
import { openServices } from '../../workers/services.ts'
import { addPoint, catalogOn, buildTestVerificationRecord, SIGNING } from '../support/catalog.ts'
import {
  createGate,
  awaitFailureDetails,
  POINT,
  nonRetryableFailure,
  sourceFakes,
} from '../support/workflows/source.ts'
import { startAsChild } from '../support/workflows/child-run.ts'
import { openStage, type Stage } from '../support/workflows/stage.ts'
import { catchStreams } from '../support/cli-streams.ts'

let stage: Stage
beforeAll(async () => {
  stage = await openStage()
})
afterAll(async () => stage?.close())

let count = 0
const start = (input: object): Promise<WorkflowHandle> =>
  stage.client.workflow.start('backup', {
    taskQueue: 'holdfast',
    workflowId: `backup-${++count}`,
    args: [{ source: 'orders', ...input }],
  })
const outcomeOf = async (run: WorkflowHandle) =>
  (await run.describe()).typedSearchAttributes.get(SEARCH_ATTRIBUTES.outcome)
const steps = () => stage.ran.filter((name) => !['acquireLock', 'isRunOpen', 'resolveSource'].includes(name))

test('a nearly full repository degrades the backup, and a full repository fails it before the dump', async () => {
  const asked: unknown[] = []
  const crowded = async (input: unknown) => {
    asked.push(input)
    return { estimateBytes: 1000, warnings: [], quotaWarning: 'the repository hot holds 85GB' }
  }
  await stage.play(sourceFakes({ preflight: crowded }), async () => {
    const run = await start({ kind: 'full' })
    expect(await run.result()).toMatchObject({
      outcome: 'degraded',
      warnings: [{ id: 'quota', message: 'the repository hot holds 85GB' }],
    })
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
  const dump = async () => ({
    attempt: 1,
    digest: 'd',
    sizeBytes: 1,
    storedBytes: 1,
    fileCount: 1,
    warnings: [],
    omissions,
  })
  await stage.play(sourceFakes({ dump }), async () => {
    expect(await (await start({})).result()).toMatchObject({ outcome, omissions })
  })
})

test('passes the kind, tags, description and schema version to the recovery point', async () => {
  const published: unknown[] = []
  await stage.play(sourceFakes({ publish: async (input) => published.push(input) }), async () => {
    const run = await start({
      tags: ['before-migration'],
      description: 'by hand',
      schemaVersion: '42',
      kind: 'pre_migration',
    })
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
    expect(steps()).toEqual(['reserveId', 'preflight', ...own, 'wakeWaitingRuns', 'planRetention', 'writeAuditRecord'])
    expect(uploaded).toEqual([
      { source: 'orders', id: POINT, kind: 'manual', estimateBytes: 1000, snapshot: { name: 'left' } },
    ])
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
    expect(await (await start({})).result()).toMatchObject({
      outcome: 'degraded',
      id: POINT,
      warnings: [{ id: 'leftover', message: left }],
    })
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
  await stage.play(
    sourceFakes({ verifyPoint: async (input: unknown) => ({ ...(await verify(input)), notes }) }),
    async () => {
      expect(await (await start({ verify: 'restore' })).result()).toMatchObject({
        outcome: 'success',
        notes,
        verification: { ok: true, depth: 'restore' },
      })
      expect(stage.ran.indexOf('publish')).toBeLessThan(stage.ran.indexOf('verifyPoint'))
    },
  )
})

test('ends as degraded if the dump returns warnings', async () => {
  const dump = async () => ({
    attempt: 1,
    digest: 'd',
    sizeBytes: 1,
    storedBytes: 1,
    fileCount: 1,
    warnings: [{ id: 'engine-output', message: 'globals: permission denied' }],
  })
  await stage.play(sourceFakes({ dump }), async () => {
    expect(await (await start({})).result()).toMatchObject({
      outcome: 'degraded',
      warnings: [{ id: 'engine-output', message: 'globals: permission denied' }],
    })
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
    expect(
      (await awaitFailureDetails(stage.client.workflow.getHandle(`${run.workflowId}/retention`).result())).code,
    ).toBe('BUSY')
    gate.open()
    await verification.result()
  })
})

test('keeps the recovery point and ends as degraded if retention fails', async () => {
  const planRetention = async () => {
    throw nonRetryableFailure('STORE_DENIED', 'no right to list')
  }
  await stage.play(sourceFakes({ planRetention }), async () => {
    expect(await (await start({})).result()).toMatchObject({
      outcome: 'degraded',
      warnings: [{ message: expect.stringContaining('no right to list') }],
    })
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
    for (const kind of ['manual', 'pre_restore', 'post_failover'])
      await (await startAsChild(stage.client, 'backup', kind, { source: 'orders', kind })).result()
    expect(priorities).toEqual([3, 1, 1])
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
        return {
          ok,
          source,
          id,
          depth,
          seconds: 1,
          checks: 3,
          passed: ok ? 3 : 2,
          failures: ok ? [] : ['rows: expected 2, found 1'],
        }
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
