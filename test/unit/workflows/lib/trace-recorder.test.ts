/** Tests how the course of a run is condensed for its audit record. */
import { expect, it } from 'vitest'
import type { RunTrace } from '../../../../src/contract/run-trace.ts'
import type { StepStatus } from '../../../../src/contract/updates-and-signals.ts'
import { traceStep } from '../../../../workflows/lib/trace-recorder.ts'

function record(statuses: StepStatus[]) {
  const trace: RunTrace = { startedAt: '', children: [], steps: [], waits: [], rollbacks: [] }
  for (const [index, status] of statuses.entries())
    traceStep(trace, { id: 'updateDns', name: 'updateDns', status, detail: `${index}` })
  return trace.steps
}

it('keeps one entry for consecutive failures of a step, with their number and the last error', () => {
  const steps = record(['running', 'failed', 'running', 'failed', 'running', 'failed', 'running', 'done'])
  expect(steps).toMatchObject([{ status: 'failed', failures: 3, detail: '5' }, { status: 'done' }])
})

it('does not keep a failure that the workflow has recognized as a preemption', () => {
  expect(record(['running', 'failed', 'stopped'])).toMatchObject([{ status: 'stopped', seconds: expect.any(Number) }])
})
