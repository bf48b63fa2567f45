import { afterAll, beforeAll, expect, test } from 'vitest'
import type { PlannedSetMember, SetMemberBackup } from '../../activities/backup/sets.ts'
import {
  createGate,
  awaitFailureDetails,
  POINT,
  nonRetryableFailure,
  sourceFakes,
} from '../support/workflows/source.ts'
import { type Fakes, openStage, type Stage } from '../support/workflows/stage.ts'

let stage: Stage
beforeAll(async () => {
  stage = await openStage()
})
afterAll(async () => stage?.close())

const member = (name: string, more: Partial<PlannedSetMember> = {}): PlannedSetMember => ({
  name,
  required: true,
  after: [],
  ...more,
})

interface Recorded {
  taken: SetMemberBackup[]
}
function setFakes(members: PlannedSetMember[], own: Fakes = {}): { fakes: Fakes; recorded: Recorded[] } {
  const recorded: Recorded[] = []
  const fakes = sourceFakes({
    planSet: async () => ({ members, parallel: 2 }),
    markBarrier: async ({ source }) => ({ lsn: `0/${source}` }),
    recordSet: async (input: Recorded) => {
      recorded.push(input)
      const missing = members.filter(({ name }) => input.taken.find(({ source }) => source === name)?.id === undefined)
      return { id: '20260115_120000_everything', complete: missing.every(({ required }) => !required), checks: [] }
    },
    ...own,
  })
  return { fakes, recorded }
}

let count = 0
const start = () =>
  stage.client.workflow.start('backupSet', {
    taskQueue: 'holdfast',
    workflowId: `set-${++count}`,
    args: [{ set: 'everything' }],
  })
const failFor = (name: string): Fakes => ({
  preflight: async ({ source }) => {
    if (source === name) throw nonRetryableFailure('SOURCE_UNREACHABLE', `${name} is away`)
    return { estimateBytes: 1, warnings: [] }
  },
})

test('marks the barrier on all members before the first dump, and records every member', async () => {
  const { fakes, recorded } = setFakes([member('orders'), member('graph'), member('bus')])
  await stage.play(fakes, async () => {
    expect(await (await start()).result()).toMatchObject({
      outcome: 'success',
      id: '20260115_120000_everything',
      warnings: [],
    })
    const ran = stage.ran.filter((name) => ['markBarrier', 'dump', 'recordSet'].includes(name))
    expect(ran).toEqual(['markBarrier', 'markBarrier', 'markBarrier', 'dump', 'dump', 'dump', 'recordSet'])
    const taken = [...(recorded[0]?.taken ?? [])].sort((a, b) => (a.source < b.source ? -1 : 1))
    expect(taken).toMatchObject(
      ['bus', 'graph', 'orders'].map((source) => ({ source, barrier: { lsn: `0/${source}` }, id: POINT })),
    )
  })
})

test('respects the concurrency limit of the set', async () => {
  const gate = createGate()
  const { fakes } = setFakes([member('a'), member('b'), member('c')], {
    dump: gate.wait(sourceFakes()['dump'] as never),
  })
  await stage.play(fakes, async () => {
    const run = await start()
    await gate.reached()
    let most = gate.waiting
    while (stage.ran.filter((name) => name === 'preflight').length < 2) {
      await new Promise((resolve) => setTimeout(resolve, 20))
      most = Math.max(most, gate.waiting)
    }
    expect(most).toBeLessThanOrEqual(2)
    expect(stage.ran.filter((name) => name === 'preflight')).toHaveLength(2)
    gate.open()
    await run.result()
    expect(stage.ran.filter((name) => name === 'dump')).toHaveLength(3)
  })
})

test('ends as degraded if an optional member fails', async () => {
  const { fakes, recorded } = setFakes([member('orders'), member('graph', { required: false })], failFor('graph'))
  await stage.play(fakes, async () => {
    expect(await (await start()).result()).toMatchObject({
      outcome: 'degraded',
      warnings: [{ id: 'left-out', message: 'graph: graph is away' }],
    })
    expect(recorded[0]?.taken.find(({ source }) => source === 'graph')).toMatchObject({ problem: 'graph is away' })
  })
})

test('fails if a required member fails, after backing up and recording the other members', async () => {
  const { fakes, recorded } = setFakes([member('orders'), member('graph')], failFor('orders'))
  await stage.play(fakes, async () => {
    const end = await awaitFailureDetails((await start()).result())
    expect(end).toMatchObject({ code: 'SET_INCOMPLETE', object: '20260115_120000_everything' })
    expect(end.message).toContain('orders: orders is away')
    expect(recorded[0]?.taken.find(({ source }) => source === 'graph')).toMatchObject({ id: POINT })
  })
})

test('does not back up a member whose barrier cannot be marked', async () => {
  const markBarrier = async ({ source }: { source: string }) => {
    if (source === 'graph') throw nonRetryableFailure('SOURCE_UNREACHABLE', 'no answer')
    return {}
  }
  const { fakes } = setFakes([member('orders'), member('graph', { required: false })], { markBarrier })
  await stage.play(fakes, async () => {
    expect(await (await start()).result()).toMatchObject({
      outcome: 'degraded',
      warnings: [{ id: 'left-out', message: 'graph: no answer' }],
    })
    expect(stage.ran.filter((name) => name === 'dump')).toHaveLength(1)
  })
})

test('ends as degraded if a consistency check between members fails', async () => {
  const checks = [{ name: 'events', ok: false, expected: 'db events rows <= bus 9', actual: 'db events rows 12' }]
  const { fakes } = setFakes([member('orders')], {
    recordSet: async () => ({ id: '20260115_120000_everything', complete: true, checks }),
  })
  await stage.play(fakes, async () => {
    const warning = 'events: expected db events rows <= bus 9, found db events rows 12'
    expect(await (await start()).result()).toMatchObject({
      outcome: 'degraded',
      warnings: [{ id: 'check-failed', message: warning }],
    })
  })
})

test('a second backup of the same set is refused while the first runs', async () => {
  const gate = createGate()
  const { fakes } = setFakes([member('orders')], { dump: gate.wait(sourceFakes()['dump'] as never) })
  await stage.play(fakes, async () => {
    const first = await start()
    await gate.reached()
    expect((await awaitFailureDetails((await start()).result())).code).toBe('BUSY')
    gate.open()
    await first.result()
  })
})
