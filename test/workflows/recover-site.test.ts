/** Tests the recovery of a whole backup set, with fake restore activities. */
import { afterAll, beforeAll, expect, test } from 'vitest'
import { confirmUpdate } from '../../src/contract/decisions.ts'
import { NEW_INSTANCE_FINGERPRINT } from '../../src/core/points/ids.ts'
import type { SetMember } from '../../src/core/points/sets.ts'
import { formatWarning, toWarnings } from '../../src/core/warnings.ts'
import { warningsOf } from '../support/warnings.ts'
import {
  awaitDecision,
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

const DIGEST = '0123456789abcdef'
const SET = '20260115_120000_everything'
const member = (source: string, more: Partial<SetMember> = {}): SetMember => ({
  source,
  repository: 'hot',
  required: true,
  after: [],
  barrier: {},
  id: POINT,
  ...more,
})

function siteFakes(members: SetMember[], restored: string[], own: Fakes = {}): Fakes {
  return sourceFakes({
    findSet: async () => ({ id: SET, members }),
    planSet: async () => ({
      members: members.map(({ source, required, after }) => ({ name: source, required, after })),
      parallel: 1,
    }),
    readTargetFingerprint: async ({ source }) => `fp-${source}`,
    computeConfirmationDigest: async () => ({ digest: DIGEST }),
    checkRestore: async ({ source, confirm }) => {
      if (confirm !== `fp-${source}`) throw nonRetryableFailure('CONFIRM_MISMATCH', `confirm is ${confirm}`)
      return { fingerprint: confirm }
    },
    commitRestore: async ({ source }) => {
      restored.push(source)
      return { database: source }
    },
    ...own,
  })
}
let count = 0
const start = (input: object = { confirm: DIGEST }) =>
  stage.client.workflow.start('recoverSite', {
    taskQueue: 'holdfast',
    workflowId: `site-${++count}`,
    args: [{ set: 'everything', requestedBy: 'ana', ...input }],
  })
const failingFor = (name: string): Fakes => ({
  stageRestore: async (input) => {
    if (input.source === name) throw nonRetryableFailure('SPACE_SHORT', `no room for ${name}`)
    return sourceFakes()['stageRestore']?.(input)
  },
})

test('restores members in place in order, each with its confirmed fingerprint and without a safety backup', async () => {
  const restored: string[] = []
  await stage.play(
    siteFakes([member('db'), member('graph', { after: ['db'] }), member('files')], restored),
    async () => {
      const result = await (await start()).result()
      expect(result).toMatchObject({
        outcome: 'success',
        recoverySet: SET,
        members: [{ source: 'db' }, { source: 'graph' }, { source: 'files' }],
      })
      expect(restored).toEqual(['db', 'graph', 'files'])
      expect(stage.ran).not.toContain('dump')
    },
  )
})

test('uses a new instance for a member that cannot be restored in place, and warns about the manual step', async () => {
  const restored: string[] = []
  const readTargetFingerprint = async ({ source }: { source: string }) =>
    source === 'db' ? NEW_INSTANCE_FINGERPRINT : `fp-${source}`
  const asked: unknown[] = []
  const stageRestore = async (input: { source: string; destination: { kind: string } }) => {
    asked.push([input.source, input.destination.kind, restored.length])
    return sourceFakes()['stageRestore']?.(input)
  }
  const checkRestore = async ({ source, confirm }: { source: string; confirm?: string }) => ({
    fingerprint: confirm ?? `none of ${source}`,
  })
  const members = [member('db'), member('graph', { after: ['db'] })]
  await stage.play(siteFakes(members, restored, { readTargetFingerprint, stageRestore, checkRestore }), async () => {
    const result = await (await start()).result()
    expect(asked).toEqual([
      ['db', 'new-instance', 0],
      ['graph', 'in-place', 0],
    ])
    expect(restored).toEqual(['graph'])
    expect(result).toMatchObject({
      outcome: 'degraded',
      warnings: [
        {
          object: 'db',
          message: expect.stringMatching(/^restored to the new instance restore-.*Make it the new primary by hand/),
        },
      ],
    })
    expect(stage.ran.filter((name) => name === 'keepInstance')).toHaveLength(1)
  })
})

test('counts a member as restored if its new instance cannot be kept, and warns that it expires', async () => {
  const own: Fakes = {
    readTargetFingerprint: async () => NEW_INSTANCE_FINGERPRINT,
    checkRestore: async () => ({ fingerprint: 'none' }),
    keepInstance: () => Promise.reject(nonRetryableFailure('SPACE_SHORT', 'the disk is full')),
  }
  await stage.play(siteFakes([member('db')], [], own), async () => {
    const warnings = warningsOf(await (await start()).result())
    expect(warnings).toContainEqual(expect.stringMatching(/the disk is full.*holdfast instance keep db restore-/))
  })
})

test('recovers a member with a WAL archive to the end of the WAL, and other members to their recovery points', async () => {
  const asked: unknown[] = []
  const own: Fakes = {
    planSet: async () => ({
      members: [
        { name: 'db', required: true, after: [], endOfLog: true },
        { name: 'graph', required: true, after: [] },
      ],
      parallel: 1,
    }),
    commitRestore: async ({ source, options }) => {
      asked.push([source, options])
      return { database: source }
    },
  }
  await stage.play(siteFakes([member('db'), member('graph')], [], own), async () => {
    await (await start()).result()
    expect(asked).toEqual([
      ['db', { endOfLog: true }],
      ['graph', undefined],
    ])
  })
})

test('starts no restore with a wrong confirmation digest, and lists every target in the error', async () => {
  const restored: string[] = []
  await stage.play(siteFakes([member('db'), member('graph')], restored), async () => {
    const end = await awaitFailureDetails((await start({ confirm: 'other' })).result())
    expect(end).toMatchObject({ code: 'CONFIRM_MISMATCH', object: DIGEST })
    expect(end.message).toContain('db: fp-db; graph: fp-graph')
    expect(stage.ran).not.toContain('checkRestore')
  })
})

test('starts no restore without the confirmation digest until a person confirms the list of targets', async () => {
  const restored: string[] = []
  await stage.play(siteFakes([member('db'), member('graph')], restored), async () => {
    const run = await start({})
    expect((await awaitDecision(run)).preview).toMatchObject({
      details: ['db: fp-db', 'graph: fp-graph'],
      fingerprint: DIGEST,
    })
    expect(stage.ran).not.toContain('checkRestore')
    await run.executeUpdate(confirmUpdate, { args: [{ actor: 'bo', preview: 1 }] })
    await run.result()
    expect(restored).toEqual(['db', 'graph'])
  })
})

test('warns about an unreadable repository that may have a newer set, before confirmation and in the result', async () => {
  const unread = toWarnings(
    'repository-unreadable',
    'Cannot read the repository hot, which may have a newer recovery set: it hangs',
  )
  const findSet = async () => ({ id: SET, members: [member('db')], warnings: unread })
  await stage.play(siteFakes([member('db')], [], { findSet }), async () => {
    const request = await start({})
    expect((await awaitDecision(request)).preview.notes).toEqual(unread.map(formatWarning))
    await request.terminate()
    expect(await (await start()).result()).toMatchObject({ outcome: 'degraded', warnings: unread })
  })
})

test('fails before restoring any member if a target is unreachable', async () => {
  const restored: string[] = []
  const readTargetFingerprint = async ({ source }: { source: string }) => {
    if (source === 'graph') throw nonRetryableFailure('SOURCE_UNREACHABLE', 'no graph at its new address')
    return `fp-${source}`
  }
  await stage.play(siteFakes([member('db'), member('graph')], restored, { readTargetFingerprint }), async () => {
    expect((await awaitFailureDetails((await start()).result())).code).toBe('SOURCE_UNREACHABLE')
    expect(restored).toEqual([])
  })
})

test('if an optional member fails, skips its dependents, restores the rest and ends as degraded', async () => {
  const restored: string[] = []
  const members = [
    member('graph', { required: false }),
    member('views', { required: false, after: ['graph'] }),
    member('db'),
  ]
  await stage.play(siteFakes(members, restored, failingFor('graph')), async () => {
    expect(await (await start()).result()).toMatchObject({
      outcome: 'degraded',
      warnings: toWarnings(
        'not-restored',
        'graph was not restored: no room for graph',
        'views was not restored: it needs graph, which was not restored',
      ),
    })
    expect(restored).toEqual(['db'])
  })
})

test('fails if a required member fails, after restoring the other members', async () => {
  const restored: string[] = []
  await stage.play(siteFakes([member('db'), member('files')], restored, failingFor('db')), async () => {
    const end = await awaitFailureDetails((await start()).result())
    expect(end).toMatchObject({ code: 'SET_INCOMPLETE', object: SET })
    expect(end.message).toContain(
      'restore only the failed source: docs/total-loss.md; do not back up the set before that',
    )
    expect(restored).toEqual(['files'])
  })
})
