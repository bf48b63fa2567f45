import { afterAll, beforeAll, describe, expect, test } from 'vitest'
import { WORKFLOWS, type WorkflowType } from '../../src/contract/inputs.ts'
import { ERRORS } from '../../src/core/errors.ts'
import * as workflows from '../../workflows/index.ts'
import { awaitFailureDetails, sourceFakes } from '../support/workflows/source.ts'
import { openStage, type Stage } from '../support/workflows/stage.ts'

let stage: Stage
beforeAll(async () => {
  stage = await openStage()
})
afterAll(async () => stage?.close())

const TYPES = Object.keys(WORKFLOWS) as WorkflowType[]
const exampleOf = (type: WorkflowType): Record<string, unknown> => ({ ...WORKFLOWS[type].example })
let count = 0

/** Starts a workflow with these arguments and returns how it ended. */
async function refusalOf(type: WorkflowType, args: unknown[]) {
  const run = await stage.client.workflow.start(type, { taskQueue: 'holdfast', workflowId: `${type}-${++count}`, args })
  return awaitFailureDetails(run.result())
}

async function expectInvalid(type: WorkflowType, args: unknown[], names: string) {
  const end = await refusalOf(type, args)
  expect(end, `${type} ${JSON.stringify(args)}`).toMatchObject({
    code: 'INPUT_INVALID',
    object: type,
    next: ERRORS.INPUT_INVALID.next,
  })
  expect(end.message).toContain(`Cannot start ${type}: its input is not valid`)
  expect(end.message).toContain(names)
  expect(end.message).toContain(`Valid: ${JSON.stringify(WORKFLOWS[type].example)}`)
}

test('every workflow that an operator starts has a schema and an example', () => {
  expect(Object.keys(workflows).sort()).toEqual(
    [
      ...TYPES,
      'listInstances',
      'readWindows',
      'recordFence',
      'streamWal',
      'watchGroups',
      'livenessProbe',
      'storedValue',
      'expectedRecords',
      'writeDeferredRecord',
      'rehearseSwitch',
      'resourceLock',
      'default',
    ].sort(),
  )
})

test.each(TYPES)('%s accepts its own example', (type) => {
  expect(WORKFLOWS[type].schema.safeParse(WORKFLOWS[type].example).error).toBeUndefined()
})

test('an unknown workflow type fails immediately and lists the valid types', async () => {
  await stage.play(sourceFakes(), async () => {
    const run = await stage.client.workflow.start('bakup', {
      taskQueue: 'holdfast',
      workflowId: `bakup-${++count}`,
      args: [{}],
    })
    expect(await awaitFailureDetails(run.result())).toMatchObject({
      code: 'INPUT_INVALID',
      object: 'bakup',
      message: expect.stringContaining('there is no workflow type "bakup"'),
      next: expect.stringContaining([...TYPES].sort().join(', ')),
    })
  })
})

test.each(['writeDeferredRecord', 'rehearseSwitch'])('a client cannot start the internal workflow %s', async (type) => {
  await stage.play(sourceFakes(), async () => {
    expect(await refusalOf(type as WorkflowType, [{}])).toMatchObject({ code: 'INPUT_INVALID' })
    expect(stage.ran).toEqual([])
  })
})

describe('a run fails before any activity and names the invalid input', () => {
  test('with an unknown field', async () => {
    await stage.play(sourceFakes(), async () => {
      await Promise.all(
        TYPES.map((type) =>
          expectInvalid(type, [{ ...exampleOf(type), sauce: 'orders' }], 'Unrecognized key: "sauce"'),
        ),
      )
      expect(stage.ran).toEqual([])
    })
  })

  test('with a missing field', async () => {
    const without = TYPES.flatMap((type) =>
      Object.keys(exampleOf(type)).flatMap((field) => {
        const { [field]: _, ...rest } = exampleOf(type)
        return WORKFLOWS[type].schema.safeParse(rest).success ? [] : [{ type, field, rest }]
      }),
    )
    expect(without.length).toBeGreaterThan(TYPES.length)
    await stage.play(sourceFakes(), async () => {
      await Promise.all(without.map(({ type, field, rest }) => expectInvalid(type, [rest], `at ${field}`)))
      expect(stage.ran).toEqual([])
    })
  })

  test('with a value of the wrong type', async () => {
    const wrong = TYPES.flatMap((type) =>
      Object.keys(exampleOf(type)).map((field) => ({ type, field, input: { ...exampleOf(type), [field]: [42] } })),
    )
    await stage.play(sourceFakes(), async () => {
      await Promise.all(wrong.map(({ type, field, input }) => expectInvalid(type, [input], `at ${field}`)))
      expect(stage.ran).toEqual([])
    })
  })

  test('with no input, if input is required', async () => {
    const needy = TYPES.filter((type) => !WORKFLOWS[type].schema.safeParse({}).success)
    expect(TYPES.filter((type) => !needy.includes(type))).toEqual([
      'retention',
      'rotateKeys',
      'checkKeys',
      'checkRepository',
      'notify',
    ])
    await stage.play(sourceFakes(), async () => {
      await Promise.all(needy.map((type) => expectInvalid(type, [], `at ${Object.keys(exampleOf(type))[0]}`)))
      expect(stage.ran).toEqual([])
    })
  })

  test('with input that is not an object', async () => {
    await stage.play(sourceFakes(), async () => {
      await expectInvalid('backup', ['orders'], 'expected object, received string')
      await expectInvalid('backup', [['orders']], 'expected object, received array')
      await expectInvalid('backup', [null], 'at source')
      expect(stage.ran).toEqual([])
    })
  })

  test.each([
    [
      'a time without its offset',
      'pointInTimeRecovery',
      { source: 'orders', target: { time: '2026-01-15T12:00:00' } },
      'in which time zone is 2026-01-15T12:00:00?',
    ],
    [
      'two targets',
      'pointInTimeRecovery',
      { source: 'orders', target: { lsn: '0/1', endOfLog: true } },
      'specify exactly one of',
    ],
    ['an unknown mode', 'failover', { group: 'shop', mode: 'quick', reason: 'x', requestedBy: 'ana' }, 'at mode'],
    [
      'a person without a name',
      'restore',
      { source: 'orders', recoveryPoint: 'latest', requestedBy: '' },
      'at requestedBy',
    ],
    [
      'a version with a space',
      'migrate',
      { source: 'orders', run: 'default', schemaVersion: '3 marker' },
      'at schemaVersion',
    ],
    [
      'a version like an option',
      'migrate',
      { source: 'orders', run: 'default', schemaVersion: '--marker' },
      'at schemaVersion',
    ],
    [
      'an internal flag',
      'rebuildStandby',
      { group: 'shop', requestedBy: 'ana', discardOldData: true },
      'of discardOldData is internal',
    ],
    ['an internal kind', 'backup', { source: 'orders', kind: 'pre_restore' }, 'of kind is internal'],
    [
      'an internal kind for its children',
      'backupSet',
      { set: 'everything', kind: 'post_failover' },
      'of kind is internal',
    ],
    ['an internal tag', 'backup', { source: 'orders', tags: ['mine', 'fallback'] }, 'of tags is internal'],
    ['an unknown depth', 'verifyRestore', { source: 'orders', depth: 'deep' }, 'at depth'],
    [
      'an unknown target',
      'restore',
      { source: 'orders', recoveryPoint: 'latest', requestedBy: 'ana', target: 'over' },
      'at target',
    ],
  ] as const)('with %s', async (_, type, input, names) => {
    await stage.play(sourceFakes(), () => expectInvalid(type, [input], names))
  })
})
