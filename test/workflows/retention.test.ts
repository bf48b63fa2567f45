import type { WorkflowHandle } from '@temporalio/client'
import { afterAll, beforeAll, expect, test } from 'vitest'
import { SEARCH_ATTRIBUTES } from '../../src/contract/search-attributes.ts'
import {
  createGate,
  awaitFailureDetails,
  POINT,
  nonRetryableFailure,
  sourceFakes,
} from '../support/workflows/source.ts'
import { openStage, type Stage } from '../support/workflows/stage.ts'

let stage: Stage
beforeAll(async () => {
  stage = await openStage()
})
afterAll(async () => stage?.close())

let count = 0
const start = (type: string, input: object): Promise<WorkflowHandle> =>
  stage.client.workflow.start(type, { taskQueue: 'holdfast', workflowId: `${type}-${++count}`, args: [input] })
const outcomeOf = async (run: WorkflowHandle) =>
  (await run.describe()).typedSearchAttributes.get(SEARCH_ATTRIBUTES.outcome)
const OLD = [
  { id: '20250101_120000_manual', reason: 'older than 30d' },
  { id: '20250102_120000_manual', reason: 'older than 30d' },
]
const planRetention = async ({ source }: { source: string }) => ({
  source,
  keep: [{ id: POINT, reasons: ['newest'] }],
  delete: OLD,
  locked: [],
  held: [],
})

test('retention deletes exactly what its report lists', async () => {
  const deleted: unknown[] = []
  const deletePoints = async (report: unknown) => {
    deleted.push(report)
    return report
  }
  await stage.play(sourceFakes({ planRetention, deletePoints }), async () => {
    const run = await start('retention', { source: 'orders' })
    expect(await run.result()).toEqual([await planRetention({ source: 'orders' })])
    expect(deleted).toEqual([await planRetention({ source: 'orders' })])
    expect(await outcomeOf(run)).toBe('success')
  })
})

test('a dry run lists the expired recovery points and deletes nothing', async () => {
  await stage.play(sourceFakes({ planRetention }), async () => {
    expect(await (await start('retention', { source: 'orders', dryRun: true })).result()).toMatchObject([
      { delete: OLD },
    ])
    expect(stage.ran).not.toContain('deletePoints')
  })
})

test('processes every configured source if none is given, even if one is busy', async () => {
  const gate = createGate()
  await stage.play(sourceFakes({ verifyPoint: gate.wait(sourceFakes()['verifyPoint'] as never) }), async () => {
    const verification = await start('verifyRestore', { source: 'orders' })
    await gate.reached()
    const run = await start('retention', {})
    const end = await awaitFailureDetails(run.result())
    expect(end).toMatchObject({ code: 'BUSY', object: 'points/orders' })
    gate.open()
    await verification.result()
    expect(await (await start('retention', {})).result()).toMatchObject([{ source: 'orders' }, { source: 'users' }])
    expect(stage.ran.filter((name) => name === 'planRetention')).toHaveLength(3)
  })
})

test('ends as degraded if all expired recovery points are locked', async () => {
  const deletePoints = async (report: object) => ({ ...report, locked: OLD.map(({ id }) => id) })
  await stage.play(sourceFakes({ planRetention, deletePoints }), async () => {
    const run = await start('retention', { source: 'orders' })
    expect(await run.result()).toMatchObject([{ locked: OLD.map(({ id }) => id) }])
    expect(await outcomeOf(run)).toBe('degraded')
  })
})

test('ends as degraded while deletion by age waits, and records an accepted gap unless it is a dry run', async () => {
  const planSuspended = async (request: { source: string }) => ({
    ...(await planRetention(request)),
    ...(!stage.ran.includes('acceptGap') && { delete: [], suspended: 'deletion by age waits' }),
  })
  await stage.play(sourceFakes({ planRetention: planSuspended, acceptGap: async () => undefined }), async () => {
    const waiting = await start('retention', { source: 'orders' })
    await waiting.result()
    expect(await outcomeOf(waiting)).toBe('degraded')
    await (await start('retention', { source: 'orders', acceptGap: true, dryRun: true })).result()
    expect(stage.ran).not.toContain('acceptGap')
    await (await start('retention', { source: 'orders', acceptGap: true })).result()
    expect(stage.ran.filter((name) => /acceptGap|deletePoints/.test(name))).toEqual(['acceptGap', 'deletePoints'])
  })
})

const withWindow = async (request: { source: string }) => ({ ...(await planRetention(request)), pitrWindow: '7d' })

test('prunes archived WAL after the recovery points, and writes audit records for both', async () => {
  const asked: unknown[] = []
  const expireArchive = async (request: unknown) => {
    asked.push(request)
    return { segments: 3, bytes: 48 }
  }
  await stage.play(sourceFakes({ planRetention: withWindow, expireArchive }), async () => {
    const run = await start('retention', { source: 'orders' })
    expect(await run.result()).toMatchObject([{ delete: OLD, archive: { segments: 3, bytes: 48 } }])
    expect(asked).toEqual([{ source: 'orders', prunedIds: OLD.map(({ id }) => id), dryRun: false }])
    expect(stage.ran.filter((name) => /deletePoints|expireArchive|writeAuditRecord/.test(name))).toEqual([
      'deletePoints',
      'writeAuditRecord',
      'expireArchive',
      'writeAuditRecord',
    ])
    expect(await outcomeOf(run)).toBe('success')
  })
})

test('does not prune the WAL of an expired recovery point that is held, locked or still needed', async () => {
  const [first, second] = OLD.map(({ id }) => id)
  const asked: { prunedIds: string[] }[] = []
  const expireArchive = async (request: { prunedIds: string[] }) => {
    asked.push(request)
    return { segments: 0, bytes: 0 }
  }
  for (const stayed of [
    { held: [first] },
    { locked: [first] },
    { withDependents: [{ id: first, dependents: ['20250103-120000F'] }] },
  ]) {
    const deletePoints = async (report: object) => ({ ...report, ...stayed })
    await stage.play(sourceFakes({ planRetention: withWindow, deletePoints, expireArchive }), async () => {
      await (await start('retention', { source: 'orders' })).result()
      expect(asked.at(-1)?.prunedIds, JSON.stringify(stayed)).toEqual([second])
    })
  }
})

test('a dry run reports how much WAL would be pruned, and writes no audit record', async () => {
  const expireArchive = async ({ dryRun }: { dryRun: boolean }) => ({ segments: dryRun ? 3 : 0, bytes: 48 })
  await stage.play(sourceFakes({ planRetention: withWindow, expireArchive }), async () => {
    const run = await start('retention', { source: 'orders', dryRun: true })
    expect(await run.result()).toMatchObject([{ delete: OLD, archive: { segments: 3 } }])
    expect(stage.ran).not.toContain('deletePoints')
    expect(stage.ran).not.toContain('writeAuditRecord')
  })
})

test('ends as degraded if WAL is kept because the archive is unhealthy, and succeeds if it is healthy', async () => {
  const kept = (unhealthy: boolean) => async () => ({
    segments: 0,
    bytes: 0,
    skipReason: 'why',
    ...(unhealthy && { unhealthy }),
  })
  for (const [unhealthy, outcome] of [
    [true, 'degraded'],
    [false, 'success'],
  ] as const)
    await stage.play(sourceFakes({ planRetention: withWindow, expireArchive: kept(unhealthy) }), async () => {
      const run = await start('retention', { source: 'orders' })
      expect(await run.result()).toMatchObject([{ archive: { skipReason: 'why' } }])
      expect(await outcomeOf(run)).toBe(outcome)
    })
})

const withLogs = async (request: { source: string }) => ({
  ...(await planRetention(request)),
  walRetention: [
    { archive: 'pages-2', keep: '30d' },
    { archive: 'pages-1', keep: '7d' },
  ],
})
const planWalPruning = async ({ archive, keep }: { archive: string; keep: string }) =>
  archive === 'pages-2'
    ? { archive, keep, segments: 3, bytes: 48, first: '1-10.wal', last: '21-30.wal' }
    : { archive, keep, segments: 0, bytes: 0 }

test('prunes engine-shipped WAL after the recovery points, by the rule of each archive, and writes an audit record', async () => {
  const planned: unknown[] = []
  const removed: unknown[] = []
  const fakes = sourceFakes({
    planRetention: withLogs,
    planWalPruning: async (request: { archive: string; keep: string }) => {
      planned.push(request)
      return planWalPruning(request)
    },
    deleteWal: async (request: unknown) => {
      removed.push(request)
      return {}
    },
  })
  await stage.play(fakes, async () => {
    const run = await start('retention', { source: 'orders' })
    expect(await run.result()).toMatchObject([
      {
        walArchives: [
          { archive: 'pages-2', segments: 3 },
          { archive: 'pages-1', segments: 0 },
        ],
      },
    ])
    expect(planned).toEqual([
      { source: 'orders', archive: 'pages-2', keep: '30d', prunedIds: [] },
      { source: 'orders', archive: 'pages-1', keep: '7d', prunedIds: [] },
    ])
    expect(removed).toEqual([{ source: 'orders', archive: 'pages-2', keep: '30d', last: '21-30.wal' }])
    expect(stage.ran.filter((name) => /deletePoints|Wal|writeAuditRecord/.test(name))).toEqual([
      ...['deletePoints', 'writeAuditRecord'],
      ...['planWalPruning', 'deleteWal', 'writeAuditRecord', 'planWalPruning'],
    ])
    expect(await outcomeOf(run)).toBe('success')
  })
})

test('plans and prunes replicated WAL in the replica repository', async () => {
  const asked: unknown[] = []
  const fakes = sourceFakes({
    planRetention: async (request: { source: string }) => ({
      ...(await withLogs(request)),
      delete: [],
      repository: 'dr',
    }),
    planWalPruning: async (request: { archive: string; keep: string; repository: string }) => {
      asked.push(request.repository)
      return planWalPruning(request)
    },
    deleteWal: async ({ repository }: { repository: string }) => {
      asked.push(`from ${repository}`)
      return {}
    },
  })
  await stage.play(fakes, async () => {
    await (await start('retention', { source: 'orders', repository: 'dr' })).result()
    expect(asked).toEqual(['dr', 'from dr', 'dr'])
  })
})

test('a dry run plans WAL pruning as if the expired recovery points were deleted, and removes nothing', async () => {
  const prunedIds: unknown[] = []
  const fakes = sourceFakes({
    planRetention: withLogs,
    planWalPruning: async (request: { archive: string; keep: string; prunedIds: string[] }) => {
      prunedIds.push(request.prunedIds)
      return planWalPruning(request)
    },
  })
  await stage.play(fakes, async () => {
    const run = await start('retention', { source: 'orders', dryRun: true })
    expect(await run.result()).toMatchObject([{ walArchives: [{ segments: 3, last: '21-30.wal' }, { segments: 0 }] }])
    expect(prunedIds).toEqual(Array(2).fill(OLD.map(({ id }) => id)))
    expect(stage.ran).not.toContain('deleteWal')
    expect(stage.ran).not.toContain('writeAuditRecord')
  })
})

test('ends as degraded if engine-shipped WAL is locked or its archive is unhealthy', async () => {
  const locked = { planWalPruning, deleteWal: async () => ({ locked: '11-20.wal' }) }
  const unwell = {
    planWalPruning: async (request: object) => ({
      ...request,
      segments: 0,
      bytes: 0,
      skipReason: 'why',
      unhealthy: true,
    }),
  }
  for (const fakes of [locked, unwell])
    await stage.play(sourceFakes({ planRetention: withLogs, ...fakes } as never), async () => {
      const run = await start('retention', { source: 'orders' })
      await run.result()
      expect(await outcomeOf(run)).toBe('degraded')
    })
})

test('deletes a recovery point only if the confirmation repeats its ID', async () => {
  await stage.play(sourceFakes(), async () => {
    const wrong = await start('deleteRecoveryPoint', { source: 'orders', recoveryPoint: POINT, confirm: 'yes' })
    expect(await awaitFailureDetails(wrong.result())).toMatchObject({
      code: 'CONFIRM_MISMATCH',
      object: POINT,
      next: `holdfast point delete orders ${POINT}`,
    })
    expect(stage.ran).toEqual(['writeAuditRecord'])
    expect(await outcomeOf(wrong)).toBe('aborted')
    const right = await start('deleteRecoveryPoint', {
      source: 'orders',
      recoveryPoint: POINT,
      confirm: POINT,
      requestedBy: 'ana',
    })
    expect(await right.result()).toMatchObject({ delete: [{ id: POINT, reason: 'requested by ana' }] })
    expect(await outcomeOf(right)).toBe('success')
  })
})

test('a delete stays bound to the repository that was checked', async () => {
  await stage.play(sourceFakes({ checkDeletable: async () => ({ ownRepository: 'hot' }) }), async () => {
    const run = await start('deleteRecoveryPoint', { source: 'orders', recoveryPoint: POINT, confirm: POINT })
    expect(await run.result()).toMatchObject({ ownRepository: 'hot' })
  })
})

test('refuses to delete a protected recovery point', async () => {
  const mayDelete = async () => {
    throw nonRetryableFailure(
      'POINT_PROTECTED',
      `${POINT}: it is the last recovery point of orders that is known to be good`,
    )
  }
  await stage.play(sourceFakes({ checkDeletable: mayDelete }), async () => {
    const run = await start('deleteRecoveryPoint', { source: 'orders', recoveryPoint: POINT, confirm: POINT })
    expect((await awaitFailureDetails(run.result())).code).toBe('POINT_PROTECTED')
    expect(stage.ran).not.toContain('deletePoints')
    expect(await outcomeOf(run)).toBe('failed')
  })
})

test('a delete reports a held recovery point and ends as degraded', async () => {
  const deletePoints = async (report: object) => ({ ...report, held: [POINT] })
  await stage.play(sourceFakes({ deletePoints }), async () => {
    const run = await start('deleteRecoveryPoint', { source: 'orders', recoveryPoint: POINT, confirm: POINT })
    expect(await run.result()).toMatchObject({ held: [POINT] })
    expect(await outcomeOf(run)).toBe('degraded')
  })
})

test('during a restore, a delete fails with BUSY and a hold waits', async () => {
  const gate = createGate()
  await stage.play(sourceFakes({ stageRestore: gate.wait(sourceFakes()['stageRestore'] as never) }), async () => {
    const restore = await start('restore', { source: 'orders', recoveryPoint: POINT, requestedBy: 'ana' })
    await gate.reached()
    const run = await start('deleteRecoveryPoint', { source: 'orders', recoveryPoint: POINT, confirm: POINT })
    expect(await awaitFailureDetails(run.result())).toMatchObject({
      code: 'BUSY',
      object: 'points/orders',
      next: expect.stringContaining(restore.workflowId),
    })
    const hold = await start('holdRecoveryPoint', {
      source: 'orders',
      recoveryPoint: POINT,
      requestedBy: 'ana',
      reason: 'legal case',
    })
    gate.open()
    await restore.result()
    expect(await hold.result()).toEqual({ source: 'orders', recoveryPoint: POINT, held: true, outcome: 'success' })
    expect(stage.ran).not.toContain('deletePoints')
  })
})

test('a WAL switch is degraded if a pgBackRest repository may lack WAL', async () => {
  const repositories = [
    { repository: 'hot', copied: 0, problem: 'it does not answer' },
    { repository: 'dr', copied: 0 },
  ]
  await stage.play(
    sourceFakes({ switchWal: async () => ({ segment: '000000010000000000000003', repositories }) }),
    async () => {
      const run = await start('walSwitch', { source: 'orders' })
      expect(await run.result()).toMatchObject({
        warnings: [{ id: 'wal-missing', message: 'hot may lack WAL: it does not answer' }],
      })
      expect(await outcomeOf(run)).toBe('degraded')
    },
  )
})

test.each([
  ['walSwitch', { source: 'orders' }, 'switchWal'],
  ['discardInstance', { source: 'orders', instance: 'pitr-1' }, 'discardInstance'],
  [
    'holdRecoveryPoint',
    { source: 'orders', recoveryPoint: POINT, requestedBy: 'ana', reason: 'legal case' },
    'holdPoint',
  ],
])('a failed %s sets its outcome search attribute to failed', async (type, input, activity) => {
  const fail = async () => {
    throw nonRetryableFailure('NOT_FOUND', 'there is none')
  }
  await stage.play(sourceFakes({ [activity]: fail }), async () => {
    const run = await start(type, input)
    expect((await awaitFailureDetails(run.result())).code).toBe('NOT_FOUND')
    expect(await outcomeOf(run)).toBe('failed')
  })
})
