/** Less common cases of restores and verifications. restore.test.ts has the main paths. */
import type { WorkflowHandle } from '@temporalio/client'
import { afterAll, beforeAll, describe, expect, test } from 'vitest'
import { type RunCompletion, lockQuery, type LockView } from '../../src/contract/updates-and-signals.ts'
import type { RestoreReport } from '../../src/contract/results.ts'
import { SEARCH_ATTRIBUTES } from '../../src/contract/search-attributes.ts'
import { failoverGroupFakes, PLAN } from '../support/workflows/pair.ts'
import {
  createGate,
  awaitFailureDetails,
  FINGERPRINT,
  POINT,
  nonRetryableFailure,
  sourceFakes,
} from '../support/workflows/source.ts'
import { type Fakes, openStage, type Stage } from '../support/workflows/stage.ts'
import { toWarnings } from '../../src/core/warnings.ts'
import { warningsOf } from '../support/warnings.ts'

let stage: Stage
beforeAll(async () => {
  stage = await openStage()
})
afterAll(async () => stage?.close())

let count = 0
const start = (type: string, input: object): Promise<WorkflowHandle> =>
  stage.client.workflow.start(type, {
    taskQueue: 'holdfast',
    workflowId: `${type}-${++count}`,
    args: [{ source: 'orders', ...input }],
  })
const restore = (input: object) => start('restore', { recoveryPoint: 'latest', requestedBy: 'ana', ...input })
const LIVE = { inPlace: true, confirm: FINGERPRINT }
const outcomeOf = async (run: WorkflowHandle) =>
  (await run.describe()).typedSearchAttributes.get(SEARCH_ATTRIBUTES.outcome)
const steps = () => stage.ran.filter((name) => !['acquireLock', 'isRunOpen', 'resolveSource'].includes(name))
const fail = async () => {
  throw nonRetryableFailure('SPACE_SHORT', 'the disk is full')
}

test('a restore in place with the fingerprint of another system changes nothing', async () => {
  await stage.play(sourceFakes(), async () => {
    const run = await restore({ ...LIVE, confirm: 'shop@elsewhere' })
    const end = await awaitFailureDetails(run.result())
    expect(end.code).toBe('CONFIRM_MISMATCH')
    expect(end.message).toContain(FINGERPRINT)
    expect(steps()).toEqual(['resolvePoint', 'checkRestore', 'writeAuditRecord'])
    expect(await outcomeOf(run)).toBe('aborted')
  })
})

test('the description of the safety backup names the recovery point and the requester', async () => {
  const published: unknown[] = []
  await stage.play(sourceFakes({ publish: async (input) => published.push(input) }), async () => {
    await (await restore(LIVE)).result()
    expect(published).toMatchObject([
      { kind: 'pre_restore', description: `before the restore of ${POINT} by ana` },
      { kind: 'post_restore', description: `after the restore of ${POINT}` },
    ])
  })
})

test('skips the safety backup if safetyBackup is false', async () => {
  await stage.play(sourceFakes({ dump: fail }), async () => {
    const result = await (await restore({ ...LIVE, safetyBackup: false })).result()
    expect(result).toMatchObject({ keptAs: 'shop_pre_restore' })
    expect(result).not.toHaveProperty('safetyBackup')
    expect(steps().slice(0, 5)).toEqual([
      'resolvePoint',
      'checkRestore',
      'verifyPoint',
      'stageRestore',
      'commitRestore',
    ])

    // The closing backup fails for the same reason, which only degrades the run.
    expect(result).toMatchObject({
      outcome: 'degraded',
      warnings: [{ message: expect.stringContaining('No backup has this repair yet') }],
    })
  })
})

test('passes the restore options to every restore activity, or undefined if none were given', async () => {
  const choices: unknown[] = []
  const watched = Object.fromEntries(
    ['checkRestore', 'stageRestore', 'commitRestore'].map((name) => [
      name,
      async (input: { options?: unknown }) => {
        choices.push(input.options)
        return sourceFakes()[name]?.(input)
      },
    ]),
  )
  await stage.play(sourceFakes(watched), async () => {
    const options = { parts: ['lens_rel'], into: 'copy', mode: 'upsert' }
    await (await restore({ ...LIVE, ...options, safetyBackup: false })).result()
    await (await restore({ ...LIVE, safetyBackup: false })).result()
    expect(choices).toEqual([options, options, options, undefined, undefined, undefined])
  })
})

const DEPENDENTS = { applications: [{ name: 'api' }, { name: 'jobs' }], projections: [{ name: 'graph' }] }
const fakesWithDependents = (did: string[], own: Parameters<typeof sourceFakes>[0] = {}) =>
  sourceFakes({
    checkRestore: async () => ({ fingerprint: FINGERPRINT, dependents: DEPENDENTS }),
    inspectApplication: async ({ application }) => ({ running: true, replicas: application === 'api' ? 5 : 1 }),
    stopApplication: async ({ application }) => void did.push(`stop ${application}`),
    startApplication: async ({ application, state }) => void did.push(`start ${application} ${state.replicas}`),
    rebuildProjection: async ({ projection }) => {
      did.push(`rebuild ${projection}`)
      return { projection, response: {} }
    },
    dump: async (input) => {
      did.push('backup')
      return sourceFakes()['dump']?.(input)
    },
    commitRestore: async (input) => {
      did.push('swap')
      return sourceFakes()['commitRestore']?.(input)
    },
    ...own,
  })

test('stops dependent applications for the restore, restarts them as they were, then rebuilds projections', async () => {
  const did: string[] = []
  await stage.play(fakesWithDependents(did), async () => {
    expect(await (await restore(LIVE)).result()).toMatchObject({ outcome: 'success' })
    const back = ['start jobs 1', 'start api 5', 'rebuild graph']
    expect(did).toEqual(['stop api', 'stop jobs', 'backup', 'swap', ...back, 'backup'])
  })
})

test.each(['stopApplication', 'stageRestore', 'commitRestore'])(
  'restarts the dependent applications if %s fails',
  async (name) => {
    const did: string[] = []
    const failing = async (input: { application?: string }) => {
      if (input.application !== 'api') return fail()
    }
    await stage.play(fakesWithDependents(did, { [name]: failing }), async () => {
      expect((await awaitFailureDetails((await restore(LIVE)).result())).code).toBe('SPACE_SHORT')
      expect(did.filter((word) => word.startsWith('start'))).toEqual(['start jobs 1', 'start api 5'])
    })
  },
)

test('keeps the restored data and ends as degraded if an application start or a projection rebuild fails', async () => {
  const fakes = fakesWithDependents([], {
    startApplication: async () => {
      throw nonRetryableFailure('CHECK_FAILED', 'the image is gone')
    },
    rebuildProjection: async () => {
      throw nonRetryableFailure('CHECK_FAILED', 'event 7 cannot be replayed')
    },
  })
  await stage.play(fakes, async () => {
    expect(await (await restore(LIVE)).result()).toMatchObject({
      outcome: 'degraded',
      keptAs: 'shop_pre_restore',
      warnings: toWarnings(
        'step-failed',
        'start jobs failed: the image is gone',
        'start api failed: the image is gone',
        'rebuild graph failed: event 7 cannot be replayed',
      ),
    })
  })
})

test('checks the recovery point at depth list first, and does not restore it if the check fails', async () => {
  const depths: string[] = []
  const verifyPoint = async ({ depth }: { depth: string }) => {
    depths.push(depth)
    return { ok: false, failures: ['read database: expected aa, found bb'] }
  }
  await stage.play(sourceFakes({ verifyPoint }), async () => {
    const end = await awaitFailureDetails((await restore(LIVE)).result())
    expect(end).toMatchObject({ code: 'INTEGRITY', object: POINT })
    expect(end.message).toContain('expected aa, found bb')
    expect(steps()).toEqual(['resolvePoint', 'checkRestore', 'verifyPoint', 'findNextReplica', 'writeAuditRecord'])
    expect(depths).toEqual(['list'])
  })
})

test('restores from a replica if the restore finds corrupt data', async () => {
  const names: string[] = []
  const removed: string[] = []
  const stageRestore = async (input: { repository?: string; instance: string }) => {
    names.push(input.instance)
    if (input.repository === undefined) throw nonRetryableFailure('INTEGRITY', 'part-3 has another digest')
    return sourceFakes()['stageRestore']?.(input)
  }
  const fakes = sourceFakes({
    stageRestore,
    findNextReplica: async ({ tried }) => (tried.includes('dr') ? {} : { repository: 'dr' }),
    rollBackRestore: async ({ instance }) => void removed.push(instance),
  })
  await stage.play(fakes, async () => {
    expect(await (await restore(LIVE)).result()).toMatchObject({
      outcome: 'degraded',
      repository: 'dr',
      keptAs: 'shop_pre_restore',
      warnings: [{ message: expect.stringContaining('part-3 has another digest') }],
    })
    expect(new Set(names).size).toBe(2)
    expect(removed).toEqual(names.slice(0, 1))
  })
})

describe('a corrupt recovery point whose replica is in an archive storage class', () => {
  const verifyPoint = async ({ repository }: { repository?: string }) => {
    if (repository === 'cold') throw nonRetryableFailure('POINT_ARCHIVED', 'cold has it in GLACIER')
    return repository === 'far'
      ? { ok: true, failures: [] }
      : { ok: false, failures: ['read database: expected aa, found bb'] }
  }
  const nextOf =
    (...places: string[]) =>
    async ({ tried }: { tried: string[] }) => {
      const repository = places.find((name) => !tried.includes(name))
      return repository === undefined ? {} : { repository }
    }

  test('is restored from a third repository with a readable replica', async () => {
    await stage.play(sourceFakes({ verifyPoint, findNextReplica: nextOf('cold', 'far') }), async () => {
      expect(await (await restore({})).result()).toMatchObject({ id: POINT, repository: 'far' })
    })
  })

  test('fails with POINT_ARCHIVED and suggests --repository if there is no other replica', async () => {
    await stage.play(sourceFakes({ verifyPoint, findNextReplica: nextOf('cold') }), async () => {
      expect(await awaitFailureDetails((await restore({})).result())).toMatchObject({
        code: 'POINT_ARCHIVED',
        object: POINT,
        message: expect.stringMatching(/expected aa, found bb; the replica of .* in cold is in an archive/),
        next: expect.stringContaining('--repository cold'),
      })
    })
  })
})

test.each([
  ['stageRestore', LIVE, 'rollBackRestore'],
  ['commitRestore', LIVE, 'rollBackRestore'],
  ['stageRestore', {}, 'discardInstance'],
])('cleans up the restored data if %s fails', async (name, input, undo) => {
  await stage.play(sourceFakes({ [name]: fail }), async () => {
    const run = await restore(input)
    expect(await awaitFailureDetails(run.result())).toMatchObject({ code: 'SPACE_SHORT', object: 'shop', next: 'look' })
    expect(steps().slice(-2)).toEqual([undo, 'writeAuditRecord'])
    expect(await outcomeOf(run)).toBe('failed')
  })
})

test('the error of a failed restore includes the cleanup steps that failed', async () => {
  const rollBackRestore = async () => {
    throw nonRetryableFailure('SOURCE_UNREACHABLE', 'no route to the server')
  }
  await stage.play(sourceFakes({ commitRestore: fail, rollBackRestore }), async () => {
    const end = await awaitFailureDetails((await restore(LIVE)).result())
    expect(end.message).toContain('the disk is full. Rollback failed: rollBackRestore: no route to the server')
    expect(end).toMatchObject({ object: 'shop', next: 'look' })
  })
  const commitRestore = async () => {
    throw nonRetryableFailure('CONFIRM_MISMATCH', 'it is another one by now', 'look', { fingerprint: FINGERPRINT })
  }
  await stage.play(sourceFakes({ commitRestore, rollBackRestore }), async () => {
    const end = await awaitFailureDetails((await restore({ ...LIVE, target: { endOfLog: true } })).result())
    expect(end.message).toContain('it is another one by now. Rollback failed: rollBackRestore: no route to the server')
    expect(end.next).toBe('holdfast restore orders latest --in-place --target end-of-log')
  })
})

test('a cancelled restore holds the lock until its cleanup has finished', async () => {
  const gate = createGate()
  const removing = createGate()
  const stageRestore = sourceFakes()['stageRestore'] as never
  const fakes = sourceFakes({
    stageRestore: gate.wait(stageRestore),
    discardInstance: removing.wait(async () => undefined, { deaf: true }),
  })
  await stage.play(fakes, async () => {
    const first = await restore({})
    await gate.reached()
    const second = await restore({})
    await first.cancel()
    await removing.reached()
    // The first restore is still cleaning up, so it still holds the lock.
    const lock = (): Promise<LockView> => stage.client.workflow.getHandle('lock/points/orders').query(lockQuery)
    await expect
      .poll(lock, { interval: 200 })
      .toMatchObject({ holder: { workflowId: first.workflowId }, waiting: ['restore of orders'] })
    expect(stage.ran.filter((name) => name === 'checkRestore')).toHaveLength(1)
    removing.open()
    expect((await awaitFailureDetails(first.result())).code).toBe('CancelledFailure')
    expect(await outcomeOf(first)).toBe('aborted')
    gate.open()
    expect(await second.result()).toMatchObject({ target: 'new-instance' })
  })
})

test('a point-in-time recovery keeps its instance and ends as degraded if a requested table is missing', async () => {
  const warnings = toWarnings('not-restored', 'the restored database has no table nope')
  const stageRestore = async () => ({ stoppedAt: { time: '2026-01-15T12:00:00Z' }, tables: [], warnings })
  await stage.play(sourceFakes({ stageRestore }), async () => {
    const run = await start('pointInTimeRecovery', { target: { endOfLog: true }, tables: ['nope'] })
    expect(await run.result()).toMatchObject({ outcome: 'degraded', warnings })
    expect(await outcomeOf(run)).toBe('degraded')
    expect(stage.ran).not.toContain('discardInstance')
  })
})

test('a failed verification names the missing objects and the kept instance', async () => {
  const red = { ok: false, id: POINT, depth: 'full', failures: ['definitions'], notes: ['missing: extension postgis'] }
  await stage.play(
    sourceFakes({ verifyPoint: async () => ({ ...red, connection: 'host=/scratch', instance: 'verify-1' }) }),
    async () => {
      const end = await awaitFailureDetails((await start('verifyRestore', { keep: true })).result())
      expect(end.message).toContain('missing: extension postgis')
      expect(end.next).toMatch(/"host=\/scratch".*holdfast instance discard \w+ verify-1$/)
    },
  )
})

// Tests the order and the rollback of the steps that a restore in place performs on the standby site.
describe('a restore in a failover group', () => {
  const side = (role: 'primary' | 'standby' | 'down', more: object = {}) => ({
    reachable: true,
    running: role !== 'down',
    role,
    isFenced: false,
    epoch: 4,
    walReadable: true,
    ...more,
  })
  const fakes = (own: Fakes = {}, west: object = side('standby')): Fakes => ({
    ...sourceFakes(),
    ...failoverGroupFakes(),
    resolveSource: async ({ inPlace }) => ({
      driver: 'postgres-physical',
      host: 'db1',
      ...(inPlace && { group: 'shop' }),
    }),
    inspect: async ({ site }) => (site === 'east' ? side('primary') : west),
    planSwitch: async () => ({
      ...PLAN,
      checks: [{ name: 'standby streams', ok: false, blocking: true, detail: 'it does not' }],
    }),
    fenceStandby: async () => undefined,
    classifySiteData: async () => ({ kind: 'own' }),
    exportLostWrites: async () => ({ known: true, transactions: 0, tables: [], exported: [], bytes: 0 }),
    rewindOldPrimary: async () => ({ method: 'rewind' }),
    removeOldData: async () => ({}),
    checkDivergence: async () => ({ hasDiverged: false }),
    ...own,
  })
  const fail = async () => {
    throw nonRetryableFailure('SPACE_SHORT', 'the disk is full')
  }
  const OF_INTEREST = [
    'stageRestore',
    'fenceStandby',
    'commitRestore',
    'rewindOldPrimary',
    'awaitStreaming',
    'rollBackRestore',
    'checkDivergence',
    'unfence',
  ]
  const steps = () => stage.ran.filter((name) => OF_INTEREST.includes(name))

  const restore = () =>
    stage.client.workflow.start('restore', {
      taskQueue: 'holdfast',
      workflowId: `restore-pair-${++count}`,
      args: [
        {
          source: 'shop',
          recoveryPoint: POINT,
          requestedBy: 'ana',
          inPlace: true,
          confirm: FINGERPRINT,
          safetyBackup: false,
        },
      ],
    })
  const done = async () => (await (await restore()).result()) as RestoreReport & RunCompletion
  const failed = async () => awaitFailureDetails((await restore()).result())

  test('fences the standby after staging and before the commit, then rewinds it', async () => {
    const epochs: unknown[] = []
    const fenceStandby = async ({ epoch }: { epoch: number }) => {
      epochs.push(epoch)
    }
    await stage.play(fakes({ fenceStandby }), async () => {
      expect(await done()).toMatchObject({ outcome: 'success', notes: ['west streams from east again, by rewind'] })
      expect(steps()).toEqual([
        'stageRestore',
        'fenceStandby',
        'commitRestore',
        'fenceStandby',
        'rewindOldPrimary',
        'awaitStreaming',
      ])
      expect(epochs[0]).toBe(5)
    })
  })

  test('keeps the restored data and suggests rebuild-standby if the standby cannot be rewound', async () => {
    await stage.play(fakes({ rewindOldPrimary: fail }), async () => {
      const { outcome, warnings, keptAs } = await done()
      expect({ outcome, keptAs }).toEqual({ outcome: 'degraded', keptAs: 'shop_pre_restore' })
      expect(warningsOf({ warnings })).toEqual([
        expect.stringMatching(/shop has no standby.*the disk is full.*holdfast standby rebuild shop/),
      ])
      expect(stage.ran).not.toContain('rollBackRestore')
    })
  })

  test('rolls back the restore before unfencing the standby if the commit fails', async () => {
    await stage.play(fakes({ commitRestore: fail }), async () => {
      expect((await failed()).code).toBe('SPACE_SHORT')
      expect(steps()).toEqual([
        'stageRestore',
        'fenceStandby',
        'commitRestore',
        'rollBackRestore',
        'checkDivergence',
        'unfence',
      ])
    })
  })

  test('finishes the commit if a failover takes the group, and leaves the standby fenced', async () => {
    const gate = createGate()
    await stage.play(fakes({ commitRestore: gate.wait(async () => ({ database: 'shop' })) }), async () => {
      const run = await restore()
      await gate.reached()
      const failover = await start('failover', {
        source: undefined,
        group: 'shop',
        mode: 'unplanned',
        reason: 'test',
        requestedBy: 'ana',
      })
      await awaitFailureDetails(failover.result())
      gate.open()
      const warnings = [
        { message: expect.stringContaining('began during the commit') },
        { message: expect.stringContaining('holdfast standby rebuild shop') },
      ]
      expect(await run.result()).toMatchObject({ outcome: 'degraded', warnings })
      expect(steps()).toEqual(['stageRestore', 'fenceStandby', 'commitRestore'])
    })
  })

  test('keeps the standby fenced if the primary data changed despite a failed commit', async () => {
    await stage.play(fakes({ commitRestore: fail, checkDivergence: async () => ({ hasDiverged: true }) }), async () => {
      expect((await failed()).message).toMatch(/Cannot start west again.*holdfast standby rebuild shop/)
      expect(stage.ran).not.toContain('unfence')
    })
  })

  test.each([
    ['nothing was fenced', fakes({ stageRestore: fail })],
    [
      'it was down before, and may be a primary of before',
      fakes({ commitRestore: fail }, side('down', { isFenced: true })),
    ],
  ])('a rollback does not start the standby if %s', async (_, played) => {
    await stage.play(played, async () => {
      expect((await failed()).code).toBe('SPACE_SHORT')
      expect(stage.ran).toContain('rollBackRestore')
      expect(stage.ran).not.toContain('unfence')
    })
  })

  test('keeps the standby fenced and links the docs if it is unknown whether the primary data changed', async () => {
    const checkDivergence = async () => {
      throw nonRetryableFailure('SOURCE_UNREACHABLE', 'connection refused')
    }
    await stage.play(fakes({ commitRestore: fail, checkDivergence }), async () => {
      expect((await failed()).message).toMatch(/Cannot start west again.*connection refused.*docs\/failover\.md/)
      expect(stage.ran).not.toContain('unfence')
    })
  })

  test('rolls back a failed fence without inspecting the primary', async () => {
    await stage.play(fakes({ fenceStandby: fail }), async () => {
      expect((await failed()).code).toBe('SPACE_SHORT')
      expect(steps()).toEqual(['stageRestore', 'fenceStandby', 'rollBackRestore', 'unfence'])
    })
  })

  test('warns about transactions that existed only on a former primary', async () => {
    const exportLostWrites = async () => ({
      known: true,
      transactions: 3,
      tables: [],
      exported: ['lost.csv'],
      bytes: 1,
    })
    await stage.play(fakes({ exportLostWrites }, side('down', { isFenced: true })), async () => {
      expect(await done()).toMatchObject({
        outcome: 'degraded',
        warnings: [{ id: 'lost-writes', message: '3 transactions existed only on west: lost.csv' }],
      })
    })
  })

  test.each([
    ['that streams is known to have nothing of its own', true],
    ['that does not stream is looked through for what only it has', false],
  ])('exports lost writes only if needed: a standby %s', async (_, streaming) => {
    let looks = 0
    const planSwitch = async () => ({
      ...PLAN,
      checks: [{ name: 'standby streams', ok: streaming && looks++ === 0, blocking: true, detail: 'it does not' }],
    })
    await stage.play(fakes({ planSwitch }), async () => {
      await done()
      expect(stage.ran.includes('exportLostWrites')).toBe(!streaming)
    })
  })

  test('probes the sites again if the worker of one site is restarting', async () => {
    const answers = [side('down', { reachable: false, reason: 'no worker' })]
    const inspect = async ({ site }: { site: string }) =>
      site === 'east' ? side('primary') : (answers.shift() ?? side('standby'))
    await stage.play(fakes({ inspect }), async () => {
      await done()
      expect(stage.ran).toContain('commitRestore')
    })
  })

  test.each([
    ['does not answer', side('down', { reachable: false, reason: 'no worker' }), 'host:db2'],
    ['takes writes as well', side('primary'), 'how to stop the other one'],
  ])('fails with NOT_READY before any change if the other site %s', async (_, west, next) => {
    await stage.play(fakes({}, west), async () => {
      const end = await failed()
      expect(end.code).toBe('NOT_READY')
      expect(end.message).toContain(next)
      expect(steps()).toEqual([])
    })
  })

  test.each([
    ['a standby that may have what no archive has', side('standby')],
    ['data that a stopped server has left', side('down')],
  ])('without a primary, refuses the restore and suggests a failover to %s', async (_, west) => {
    const inspect = async ({ site }: { site: string }) =>
      site === 'east' ? side('down', { walReadable: false }) : west
    await stage.play(fakes({ inspect }), async () => {
      const end = await failed()
      expect(end.code).toBe('NOT_READY')
      expect(end.message).toContain('holdfast failover shop')
      expect(steps()).toEqual([])
    })
  })

  test('a restore to a new instance ignores the failover group', async () => {
    await stage.play(fakes(), async () => {
      const input = { source: 'shop', recoveryPoint: POINT, requestedBy: 'ana' }
      const run = await stage.client.workflow.start('restore', {
        taskQueue: 'holdfast',
        workflowId: `beside-${++count}`,
        args: [input],
      })
      await run.result()
      expect(stage.ran).not.toContain('describeGroup')
    })
  })
})
