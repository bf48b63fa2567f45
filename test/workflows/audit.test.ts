/** Tests that runs write an audit record for every outcome, and report it if they cannot. */
import type { WorkflowHandle } from '@temporalio/client'
import { ApplicationFailure } from '@temporalio/common'
import { afterAll, beforeAll, expect, test } from 'vitest'
import { SEARCH_ATTRIBUTES } from '../../src/contract/search-attributes.ts'
import {
  createGate,
  awaitFailureDetails,
  FINGERPRINT,
  POINT,
  nonRetryableFailure,
  sourceFakes,
} from '../support/workflows/source.ts'
import { openStage, type Stage } from '../support/workflows/stage.ts'

interface AuditEntry {
  workflow: string
  outcome: string
  source: string
  report: Record<string, unknown>
  deferred?: object
}
let stage: Stage
beforeAll(async () => {
  stage = await openStage()
})
afterAll(() => stage?.close())

const start = (type: string, input: object): Promise<WorkflowHandle> =>
  stage.client.workflow.start(type, {
    taskQueue: 'holdfast',
    workflowId: `record-${crypto.randomUUID()}`,
    args: [input],
  })
const outcomeOf = async (run: WorkflowHandle) =>
  (await run.describe()).typedSearchAttributes.get(SEARCH_ATTRIBUTES.outcome)

/** Runs `play` with the list of records that were passed to `writeAuditRecord`. */
async function recording(
  fakes: Parameters<typeof sourceFakes>[0],
  play: (told: AuditEntry[]) => Promise<void>,
): Promise<void> {
  const told: AuditEntry[] = []
  const writeAuditRecord = async (audit: AuditEntry) => {
    told.push(audit)
    return { writer: 'test', number: told.length }
  }
  await stage.play(sourceFakes({ writeAuditRecord, ...fakes }), () => play(told))
}
const fail = async () => {
  throw nonRetryableFailure('SPACE_SHORT', 'the disk is full')
}

test.each([
  ['backup', { dump: fail }, { source: 'orders' }],
  ['restore', { stageRestore: fail }, { source: 'orders', recoveryPoint: 'latest', requestedBy: 'ana' }],
  ['pointInTimeRecovery', { stageRestore: fail }, { source: 'orders', target: { endOfLog: true } }],
  ['verifyRestore', { verifyPoint: fail }, { source: 'orders' }],
  [
    'deleteRecoveryPoint',
    { deletePoints: fail },
    { source: 'orders', recoveryPoint: POINT, confirm: POINT, requestedBy: 'ana' },
  ],
])('records a failed %s with its error and steps', async (workflow, fakes, input) => {
  await recording(fakes, async (told) => {
    await awaitFailureDetails((await start(workflow, input)).result())
    expect(told).toMatchObject([
      {
        workflow,
        source: 'orders',
        outcome: 'failed',
        report: { code: 'SPACE_SHORT', message: expect.stringContaining('the disk is full') },
      },
    ])
    expect(told[0]?.report).toHaveProperty('steps')
    if ('recoveryPoint' in input) expect(told[0]?.report).toMatchObject({ recoveryPoint: input.recoveryPoint })
    if ('requestedBy' in input) expect(told[0]?.report).toMatchObject({ requestedBy: 'ana' })
  })
})

test('records the repository and the depth of a failed verification', async () => {
  await recording({ verifyPoint: fail }, async (told) => {
    await awaitFailureDetails(
      (await start('verifyRestore', { source: 'orders', repository: 'dr', depth: 'read' })).result(),
    )
    expect(told).toMatchObject([{ outcome: 'failed', report: { repository: 'dr', depth: 'read' } }])
  })
})

test.each([true, false])('records who set the hold of a recovery point to %s, and why', async (held) => {
  await recording({}, async (told) => {
    await (
      await start('holdRecoveryPoint', {
        source: 'orders',
        recoveryPoint: POINT,
        held,
        requestedBy: 'ana',
        reason: 'legal case',
      })
    ).result()
    expect(told).toMatchObject([
      { outcome: 'success', report: { recoveryPoint: POINT, held, requestedBy: 'ana', reason: 'legal case' } },
    ])
  })
})

test('records a cancelled backup as aborted, after discarding its data', async () => {
  const gate = createGate()
  const dump = gate.wait(async () => ({}))
  await recording({ dump }, async (told) => {
    const run = await start('backup', { source: 'orders' })
    await gate.reached()
    await run.cancel()
    await awaitFailureDetails(run.result())
    expect(told).toMatchObject([{ workflow: 'backup', outcome: 'aborted' }])
    expect(stage.ran.indexOf('discard')).toBeLessThan(stage.ran.indexOf('writeAuditRecord'))
  })
})

test.each([
  ['refuses it', nonRetryableFailure('STORE_DENIED', 'the store failed')],
  ['is unreachable', ApplicationFailure.retryable('the store failed', 'STORE_UNREACHABLE')],
])(
  'a backup ends as degraded without waiting, and its record is written later, if the repository %s',
  async (_, failure) => {
    const attempts: AuditEntry[] = []
    const repaired = Promise.withResolvers<void>()
    const writeAuditRecord = async (audit: AuditEntry) => {
      attempts.push(audit)
      if (!audit.deferred) throw failure
      await repaired.promise
    }
    await stage.play(sourceFakes({ writeAuditRecord }), async () => {
      const run = await start('backup', { source: 'orders' })
      expect(await run.result()).toMatchObject({
        id: POINT,
        outcome: 'degraded',
        recordMissing: expect.stringContaining('the store failed'),
      })
      expect(await outcomeOf(run)).toBe('degraded')
      expect(stage.ran).not.toContain('discard')
      repaired.resolve()
      const { runId, workflowId } = await run.describe()
      await stage.client.workflow.getHandle(await findDeferredWrite(run)).result()
      expect(attempts).toEqual([
        attempts[0],
        { ...attempts[0], deferred: { runId, workflowId, at: expect.any(String) } },
      ])
    })
  },
)

async function findDeferredWrite(run: WorkflowHandle): Promise<string> {
  const children = (await run.fetchHistory()).events?.map((event) => event.childWorkflowExecutionStartedEventAttributes)
  return (
    children?.find((child) => child?.workflowType?.name === 'writeDeferredRecord')?.workflowExecution?.workflowId ?? ''
  )
}

const notRecorded = { code: 'SPACE_SHORT', message: 'the disk is full' }
const verifyPoint = async () => ({ ok: true, id: POINT, depth: 'full', failures: [], notRecorded })

test.each([
  ['restore', { source: 'orders', recoveryPoint: 'latest', requestedBy: 'ana' }],
  ['verifyRestore', { source: 'orders' }],
  ['backup', { source: 'orders', verify: 'full' }],
])('a %s warns if the result of its verification was not recorded', async (workflow, input) => {
  await stage.play(sourceFakes({ verifyPoint }), async () => {
    expect(await (await start(workflow, input)).result()).toMatchObject({
      outcome: 'degraded',
      warnings: [
        { id: 'not-recorded', message: `no record of the verification of ${POINT} was written: the disk is full` },
      ],
    })
  })
})

test('a restore in place asks for --no-safety-backup before it stops anything, if the repository rejects writes', async () => {
  await stage.play(sourceFakes({ verifyPoint }), async () => {
    const input = { source: 'orders', recoveryPoint: 'latest', requestedBy: 'ana', inPlace: true, confirm: FINGERPRINT }
    const end = await awaitFailureDetails((await start('restore', input)).result())
    expect(end).toMatchObject({
      code: 'SPACE_SHORT',
      next: expect.stringContaining(`restore orders ${POINT} --in-place --no-safety-backup`),
    })
    expect(stage.ran.slice(-2)).toEqual(['verifyPoint', 'writeAuditRecord'])
  })
})

test('records a retention run only if it deleted something', async () => {
  await recording({}, async (told) => {
    await (await start('retention', { source: 'orders' })).result()
    expect(told).toEqual([])
  })
  const planRetention = async ({ source }: { source: string }) => ({
    source,
    keep: [{ id: 'newer', reasons: ['newest'] }],
    delete: [{ id: POINT, reason: 'no rule keeps it' }],
    locked: [],
    held: [],
  })
  await recording({ planRetention }, async (told) => {
    await (await start('retention', { source: 'orders' })).result()
    expect(told).toMatchObject([
      { workflow: 'retention', outcome: 'success', report: { delete: [{ id: POINT }], kept: 1 } },
    ])
    expect(told[0]?.report).not.toHaveProperty('keep')
  })
})
