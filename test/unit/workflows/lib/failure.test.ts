/** Tests that an activity that no worker picks up is reported as WORKER_UNREACHABLE, not as an unexpected error. */
import { ActivityFailure, ChildWorkflowFailure, TimeoutFailure, type TimeoutType } from '@temporalio/common'
import { WorkflowFailedError } from '@temporalio/client'
import { expect, test } from 'vitest'
import { formatOfflineAdvice } from '../../../../src/core/shell.ts'
import { toFailure } from '../../../../src/temporal/runs/convert-failure.ts'
import { explainMissingWorker, recordFailedHost, rootFailure, toErrorCode } from '../../../../workflows/lib/failure.ts'

const timedOut = (type: TimeoutType) => {
  const cause = new TimeoutFailure(`activity ${type} timeout`, undefined, type)
  return new ActivityFailure('Activity task timed out', 'readTargetFingerprint', '7', 'TIMEOUT', 'worker', cause)
}
const shown = (error: unknown) =>
  toFailure(new WorkflowFailedError('Workflow execution failed', error as Error, 'NON_RETRYABLE_FAILURE'))

test('a schedule-to-start timeout names the host or source, and the command to start a worker', () => {
  expect(shown(explainMissingWorker(timedOut('SCHEDULE_TO_START'), 'shop', 'db-east'))).toEqual({
    code: 'WORKER_UNREACHABLE',
    message: 'shop: no worker started the step readTargetFingerprint in time',
    object: 'db-east',
    next: 'check the load of that host. If no worker runs there, start one: holdfast worker --roles host:db-east; then start the run again',
    exitCode: 8,
  })
  const inChild = new ChildWorkflowFailure(
    'holdfast',
    { workflowId: 'x', runId: 'y' } as never,
    'restore',
    'TIMEOUT',
    timedOut('SCHEDULE_TO_START'),
  )
  expect(shown(explainMissingWorker(inChild, 'shop'))).toMatchObject({ code: 'WORKER_UNREACHABLE', object: 'shop' })
})

test('a restore on a lost host names that host, and the offline restore of the same time', () => {
  const error = timedOut('SCHEDULE_TO_START')
  recordFailedHost(error, 'east')
  expect(
    shown(
      explainMissingWorker(error, 'shop', undefined, formatOfflineAdvice({ time: '2026-02-21T03:00:00Z' }, 'shop')),
    ),
  ).toMatchObject({
    object: 'east',
    next: expect.stringMatching(
      /--roles host:east.*holdfast restore shop --time 2026-02-21T03:00:00Z --offline --into/,
    ),
  })
})

test('does not wrap an already explained error again', () => {
  const said = explainMissingWorker(timedOut('SCHEDULE_TO_START'), 'shop', 'db-east')
  expect(explainMissingWorker(said, 'everything')).toBe(said)
})

test('returns other timeouts and errors unchanged', () => {
  for (const error of [timedOut('HEARTBEAT'), timedOut('START_TO_CLOSE'), new Error('away')])
    expect(explainMissingWorker(error, 'shop')).toBe(error)
})

test.each([
  ['HEARTBEAT', 'WORKER_UNREACHABLE'],
  ['START_TO_CLOSE', 'PROCESS_TIMEOUT'],
] as const)('a %s timeout names the step, and is not reported as a bug', (type, code) => {
  expect(shown(timedOut(type))).toMatchObject({
    code,
    message: expect.stringContaining('readTargetFingerprint'),
    next: expect.stringContaining('load'),
  })
  expect(toErrorCode(rootFailure(timedOut(type)).code)).toBe('PROCESS_TIMEOUT')
})
