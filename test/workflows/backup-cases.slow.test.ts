/** Less common cases of the backup workflow. backup.test.ts has the main paths. */
import { Context } from '@temporalio/activity'
import type { WorkflowHandle } from '@temporalio/client'
import { afterAll, beforeAll, expect, test } from 'vitest'
import type { RunView } from '../../src/contract/messages.ts'
import { viewQuery } from '../../src/contract/messages.ts'
import { SEARCH_ATTRIBUTES } from '../../src/contract/search-attributes.ts'
import { createGate, endOf, POINT, refused, sourceFakes } from '../support/workflows/source.ts'
import { openStage, type Stage } from '../support/workflows/stage.ts'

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
