/** Tests the end of `holdfast run follow` with a fake run that answers queries in a fixed order. */
import type { WorkflowHandle } from '@temporalio/client'
import { expect, onTestFinished, test, vi } from 'vitest'
import type { CommandContext } from '../../../src/cli/context.ts'
import { followRun } from '../../../src/cli/follow.ts'
import { createOutput } from '../../../src/cli/output.ts'
import { catchStreams } from '../../support/cli-streams.ts'

const view = (status: string) => ({ phase: 'capture', steps: [{ id: 'backup', name: 'backup', status, seconds: 0.2 }] })

/** Returns a run that ends during the first query. The step is running in that answer and done in the next. */
function runThatEnds(): WorkflowHandle {
  const end = Promise.withResolvers<string>()
  let looked = 0
  const connection = {
    withAbortSignal: (_: AbortSignal, ask: () => unknown) => ask(),
    withDeadline: (_: number, ask: () => unknown) => ask(),
  }
  const query = async () => {
    looked += 1
    setImmediate(() => end.resolve('a point'))
    return view(looked === 1 ? 'running' : 'done')
  }
  const describe = () => Promise.reject(new Error('unavailable'))
  return {
    workflowId: 'backup/x',
    client: { connection },
    result: () => end.promise,
    query,
    describe,
  } as unknown as WorkflowHandle
}

test('prints the final steps even if the run ends between two polls', async () => {
  const streams = catchStreams()
  const context = { output: createOutput(false, streams) } as CommandContext
  expect(await followRun(context, runThatEnds())).toBe('a point')
  expect(streams.stderr).toBe('Progress: Backup\n  done     Backup 0.2 s\n')
})

test.each([
  ['lists a worker', async () => ({ pollers: [{ lastAccessTime: { seconds: Date.now() / 1000 } }] }), false],
  ['times out too', () => Promise.reject(new Error('Deadline exceeded')), false],
  ['lists no worker', async () => ({ pollers: [] }), true],
])('after a query timeout, the advice depends on Temporal, which %s', async (_, describeTaskQueue, isAdvised) => {
  const run = runThatEnds()
  Object.assign(run.client, { options: { namespace: 'default' }, workflowService: { describeTaskQueue } })
  vi.spyOn(run, 'query').mockRejectedValueOnce(new Error('Deadline exceeded'))
  const streams = catchStreams()
  await followRun({ output: createOutput(false, streams) } as CommandContext, run)
  expect(streams.stderr.includes('Start holdfast up')).toBe(isAdvised)
  expect(streams.stderr.includes('is unknown')).toBe(!isAdvised)
})

test('queries a run again only after its history has grown', async () => {
  vi.useFakeTimers({ toFake: ['Date'] })
  onTestFinished(() => void vi.useRealTimers())
  const end = Promise.withResolvers<string>()
  const lengths = [5, 5, 9]
  const query = vi.fn(async () => {
    if (lengths.length === 0) end.resolve('a point')
    return view('running')
  })
  const describe = async () => ({ historyLength: lengths.shift(), raw: {}, memo: { steps: [] } })
  const run = Object.assign(runThatEnds(), { query, describe, result: () => end.promise })
  await followRun({ output: createOutput(false, catchStreams()) } as CommandContext, run)
  expect(query).toHaveBeenCalledTimes(2)
})
