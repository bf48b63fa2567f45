/** Less common cases of the backup workflow and of verifying its points. backup.test.ts has the main paths. */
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
import { type RunView, viewQuery } from '../../src/contract/messages.ts'
import { SEARCH_ATTRIBUTES } from '../../src/contract/search-attributes.ts'
import { EXIT } from '../../src/core/errors.ts'
import type { EngineBackupReference } from '../../src/core/records.ts'
import { createFolderStore } from '../../src/repository/stores/folder.ts'
import { createMemoryStore } from '../../src/repository/stores/memory.ts'
import type { Store } from '../../src/repository/stores/store.ts'
import { openServices } from '../../workers/services.ts'
import { addPoint, catalogOn, manifestOf, proofOf, putArtifact, SIGNING } from '../support/catalog.ts'
import { createGate, endOf, POINT, refused, sourceFakes } from '../support/workflows/source.ts'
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

test('a repository that fills up degrades the backup; beyond its cap nothing is captured', async () => {
  const asked: unknown[] = []
  const crowded = async (input: unknown) => {
    asked.push(input)
    return { estimateBytes: 1000, warnings: [], crowded: 'the repository hot holds 85GB' }
  }
  await stage.play(sourceFakes({ preflight: crowded }), async () => {
    const run = await start({ kind: 'full' })
    expect(await run.result()).toMatchObject({ outcome: 'degraded', warnings: ['the repository hot holds 85GB'] })
    expect(asked).toEqual([{ source: 'orders', kind: 'full' }])
  })
  const full = async () => {
    throw refused('REPOSITORY_FULL', 'its limit is 100GB')
  }
  await stage.play(sourceFakes({ preflight: full }), async () => {
    const run = await start({})
    expect(await endOf(run.result())).toMatchObject({ code: 'REPOSITORY_FULL' })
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

test('what the operator gave with it goes into the point', async () => {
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

test.each(['preflight', 'dump', 'checksum', 'publish'])('a %s that fails ends in nothing published and all of it removed', async (name) => {
  const fail = async () => {
    throw refused('INTEGRITY', 'the store has other bytes')
  }
  await stage.play(sourceFakes({ [name]: fail }), async () => {
    const run = await start({})
    expect(await endOf(run.result())).toMatchObject({ code: 'INTEGRITY', object: 'shop', next: 'look' })
    const ran = steps()
    expect(ran.slice(-2)).toEqual(['discard', 'writeEvidence'])
    expect(ran.filter((step) => step === 'publish')).toHaveLength(name === 'publish' ? 1 : 0)
    expect(ran).not.toContain('planRetention')
    expect(await outcomeOf(run)).toBe('failed')
    const view = (await run.query(viewQuery)) as RunView
    expect(view.steps).toContainEqual(expect.objectContaining({ name: 'discard', status: 'undone' }))
  })
})

const staged = (own: Parameters<typeof sourceFakes>[0] = {}) =>
  sourceFakes({ resolveSource: async () => ({ driver: 'redis', staged: true }), ...own })

test('of an engine that leaves a snapshot, it is made, uploaded and removed in steps of their own', async () => {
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
    const own = ['snapshot', 'upload', 'checksum', 'publish', 'removeSnapshot']
    expect(steps()).toEqual(['reserveId', 'preflight', ...own, 'planRetention', 'writeEvidence'])
    expect(uploaded).toEqual([{ source: 'orders', id: POINT, kind: 'manual', snapshot: { name: 'left' } }])
  })
})

test.each(['snapshot', 'upload', 'publish'])('a %s that fails takes away what the engine left', async (name) => {
  const fail = async () => {
    throw refused('INTEGRITY', 'no')
  }
  await stage.play(staged({ [name]: fail }), async () => {
    expect((await endOf((await start({})).result())).code).toBe('INTEGRITY')
    expect(steps().slice(-3)).toEqual(['removeSnapshot', 'discard', 'writeEvidence'])
  })
})

test('what the engine left and cannot be removed degrades the backup, which stands', async () => {
  const fail = async () => {
    throw refused('SOURCE_UNREACHABLE', 'it is away')
  }
  await stage.play(staged({ removeSnapshot: fail }), async () => {
    const left = expect.stringMatching(/Cannot remove the temporary files of .*: it is away/)
    expect(await (await start({})).result()).toMatchObject({ outcome: 'degraded', id: POINT, warnings: [left] })
    expect(steps()).not.toContain('discard')
  })
})

test('a try that may succeed later is tried again before the backup is given up', async () => {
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

test('a discard that fails is tried until it is done', async () => {
  let tries = 0
  const fakes = sourceFakes({
    dump: async () => {
      throw refused('PROCESS_FAILED', 'pg_dump exited with 1')
    },
    discard: async () => {
      if (++tries < 3) throw new Error('503')
    },
  })
  await stage.play(fakes, async () => {
    expect((await endOf((await start({})).result())).code).toBe('PROCESS_FAILED')
    expect(tries).toBe(3)
  })
})

test('a proof that passes stands in the result', async () => {
  await stage.play(sourceFakes(), async () => {
    expect(await (await start({ verify: 'restore' })).result()).toMatchObject({ outcome: 'success', proof: { ok: true, depth: 'restore' } })
    expect(stage.ran.indexOf('publish')).toBeLessThan(stage.ran.indexOf('proveRestore'))
  })
})

test('warnings of the capture degrade the outcome: an optional part that failed is no success', async () => {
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

test('retention that somebody else is at is no warning', async () => {
  const gate = createGate()
  await stage.play(sourceFakes({ proveRestore: gate.wait(sourceFakes()['proveRestore'] as never) }), async () => {
    const proof = await stage.client.workflow.start('verifyRestore', {
      taskQueue: 'holdfast',
      workflowId: 'proof',
      args: [{ source: 'orders' }],
    })
    await gate.reached()
    const run = await start({})
    expect(await run.result()).toMatchObject({ outcome: 'success', warnings: [] })
    expect((await endOf(stage.client.workflow.getHandle(`${run.workflowId}/retention`).result())).code).toBe('BUSY')
    gate.open()
    await proof.result()
  })
})

test('retention that fails degrades the backup, which stays', async () => {
  const planRetention = async () => {
    throw refused('STORE_DENIED', 'no right to list')
  }
  await stage.play(sourceFakes({ planRetention }), async () => {
    expect(await (await start({})).result()).toMatchObject({ outcome: 'degraded', warnings: [expect.stringContaining('no right to list')] })
    expect(stage.ran).not.toContain('discard')
  })
})

test('a backup that a restore or a new timeline waits for goes before ordinary ones', async () => {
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

// The publish step of a run that nobody waits for any more: it asks right before it makes a point visible.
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
    needs: [],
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

  /** What a test holds up: each is awaited before that call on that object. */
  interface Delays {
    head?: (key: string) => Promise<void>
    put?: (key: string) => Promise<void>
  }

  /** A repository with a capture of `POINT`, and the step that publishes it. */
  async function captured({ head, put }: Delays, reference?: EngineBackupReference) {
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
      config: { encryption: { recipients: [] }, sources: { orders: reference ? physical : logical } },
      store: async () => seen,
      catalog: async () => catalogOn(seen),
    } as unknown as Services
    const { publish, discard } = createPublishActivities(services)
    const dump = async () => ({ attempt: 1, digest, ...sizes })
    return { store, puts, publish, discard, dump }
  }
  /** Holds up the first that comes: the later ones are of tries that are not frozen. */
  function freeze(key: string) {
    const reached = Promise.withResolvers<void>()
    const thaw = Promise.withResolvers<void>()
    let first = true
    const hold = async (asked: string) => {
      if (asked !== key || !first) return
      first = false
      reached.resolve()
      await thaw.promise
    }
    return { hold, reached: reached.promise, thaw: thaw.resolve }
  }
  /** The same step, with how its first try ended. */
  function noted<I, T>(step: (input: I) => Promise<T>, later: (input: I) => Promise<T> = step) {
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

  test('a run that is waited for publishes, with objects or a reference', async () => {
    for (const reference of [undefined, REFERENCE]) {
      const { store, publish, dump } = await captured({}, reference)
      await stage.play(sourceFakes({ publish, dump }), async () => {
        await (await start(`publish-wanted-${reference?.engine}`)).result()
      })
      expect(await listed(store)).toEqual([POINT])
    }
  })

  test('a step that thaws after its run was given up puts no manifest', async () => {
    const frozen = freeze(`${dataPrefix('orders', POINT)}database.zst.age`)
    const { store, puts, publish, dump } = await captured({ head: frozen.hold })
    const first = noted(publish)
    await stage.play(sourceFakes({ publish: first.run, dump }), async () => {
      const run = await start('publish-given-up')
      await frozen.reached
      await run.terminate('given up')
      frozen.thaw()
      expect(await first.ended).toMatchObject({ code: 'CANCELLED', message: expect.stringContaining('is stale') })
    })
    expect(puts).not.toContain(KEY)
    expect(await store.head(KEY)).toBeUndefined()
  })

  test('a write that was frozen until its run had discarded the point is withdrawn, also where an engine keeps the data', async () => {
    for (const reference of [undefined, REFERENCE]) {
      const frozen = freeze(KEY)
      const { store, publish, discard, dump } = await captured({ put: frozen.hold }, reference)
      const first = noted(publish, async () => {
        throw refused('INTEGRITY', 'no better the second time')
      })
      await stage.play(sourceFakes({ publish: first.run, discard, dump }), async () => {
        const run = await start(`publish-discarded-${reference?.engine}`)
        await frozen.reached
        expect(await endOf(run.result())).toMatchObject({ code: 'INTEGRITY' })
        frozen.thaw()
        expect(await first.ended).toMatchObject({ code: 'INTEGRITY', message: expect.stringContaining('it was withdrawn') })
      })
      expect(await listed(store)).toEqual([])
    }
  })

  test('a write whose later try published the point is not withdrawn when it thaws', async () => {
    const frozen = freeze(reservationKey('orders', POINT))
    const { store, publish, dump } = await captured({ head: frozen.hold }, REFERENCE)
    const first = noted(publish)
    await stage.play(sourceFakes({ publish: first.run, dump }), async () => {
      const run = await start('publish-again')
      await frozen.reached
      expect(await store.head(KEY)).toBeDefined()
      await run.result()
      frozen.thaw()
      expect(await first.ended).toEqual({ id: POINT })
    })
    expect(await listed(store)).toEqual([POINT])
  })
})

// One command proves every point of a source that is not proved yet: a real folder with points, and proofs that play their part.
describe('verify --unverified', () => {
  const PROVED = '20260101_030000_scheduled'
  const READ = '20260102_030000_scheduled'
  const NEW = '20260103_030000_scheduled'
  const NEWEST = '20260104_030000_scheduled'
  const FAILED = '20260105_030000_scheduled'

  let dir: string

  beforeEach(async () => {
    dir = await mkdtemp(join(tmpdir(), 'holdfast-unproved-'))
    await mkdir(join(dir, 'repository'))
    const store = await createFolderStore(join(dir, 'repository'))
    const catalog = catalogOn(store)
    for (const id of [PROVED, READ, NEW, NEWEST, FAILED]) await addPoint(store, id)
    const prove = async (id: string, more: object) => {
      const { manifest, digest } = await catalog.readManifest('orders', id)
      await catalog.appendProof(proofOf(manifest, digest, more))
    }
    await prove(PROVED, { depth: 'restore' })
    await prove(READ, { depth: 'read' })
    await prove(FAILED, { depth: 'full', ok: false })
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
    const program = createProgram({ serve: unused, dev: unused, openServices }, streams)
    const code = await program.run(['--config', join(dir, 'holdfast.yaml'), ...args])
    return { code, stdout: streams.stdout, stderr: streams.stderr }
  }

  type Outcome = 'passes' | 'fails' | 'no key'
  /** Whatever is not named passes. */
  function proofs(outcomes: Record<string, Outcome> = {}) {
    const asked: string[] = []
    const fakes = sourceFakes({
      resolvePoint: async ({ recoveryPoint }) => ({ id: recoveryPoint }),
      proveRestore: async ({ source, id, depth }) => {
        asked.push(`${id} ${depth}`)
        if (outcomes[id] === 'no key') throw refused('KEY_MISSING', 'no identity here')
        const ok = outcomes[id] !== 'fails'
        return { ok, source, id, depth, seconds: 1, assertions: 3, passed: ok ? 3 : 2, failures: ok ? [] : ['rows: expected 2, found 1'] }
      },
    })
    return { asked, fakes }
  }

  test('all points that no restore has proved are proved, the newest first, and no other', async () => {
    const { asked, fakes } = proofs()
    await stage.play(fakes, async () => {
      const { code, stdout } = await holdfast('verify', 'orders', '--unverified')
      expect(asked).toEqual([FAILED, NEWEST, NEW, READ].map((id) => `${id} full`))
      expect([code, stdout]).toEqual([
        EXIT.ok,
        expect.stringContaining('orders: 5 recovery points; 1 were verified before, 4 now, 0 failed'),
      ])
    })
  })

  test('where a look is enough, points that have had it are left out', async () => {
    const { asked, fakes } = proofs()
    await stage.play(fakes, async () => {
      expect((await holdfast('verify', 'orders', '--unverified', '--depth', 'read')).code).toBe(EXIT.ok)
      expect(asked).toEqual([FAILED, NEWEST, NEW].map((id) => `${id} read`))
    })
  })

  test('one that fails keeps none from its turn; the exit code is that of a failed proof, whatever else went wrong', async () => {
    const { asked, fakes } = proofs({ [FAILED]: 'no key', [NEWEST]: 'fails', [NEW]: 'no key' })
    await stage.play(fakes, async () => {
      const { code, stdout } = await holdfast('--json', 'verify', 'orders', '--unverified')
      expect(asked).toHaveLength(4)
      expect(code).toBe(EXIT.integrity)
      expect(JSON.parse(stdout)).toMatchObject({
        proved: [{ id: READ }],
        failed: [
          { id: FAILED, code: 'KEY_MISSING' },
          { id: NEWEST, code: 'VERIFY_FAILED', message: expect.stringContaining('expected 2, found 1') },
          { id: NEW, code: 'KEY_MISSING' },
        ],
      })
    })
  })

  test('a point, a scratch instance to keep, not to wait and a depth that nobody knows make no sense with it', async () => {
    for (const word of [[NEW], ['--keep'], ['--detach'], ['--depth', 'deep']])
      expect((await holdfast('verify', 'orders', '--unverified', ...word)).code).toBe(EXIT.usage)
    expect((await holdfast('verify', 'nobody', '--unverified')).code).toBe(EXIT.notFound)
  })
})
