/**
 * A child process that replays workflow histories and writes one JSON line per result. The results are written to a
 * file, because the Temporal SDK prints to stdout and stderr.
 */
import { appendFile } from 'node:fs/promises'
import { text } from 'node:stream/consumers'
import proto from '@temporalio/proto'
import { DefaultLogger, type ReplayHistoriesIterable, Runtime, Worker } from '@temporalio/worker'
import { readBundle } from './bundles.ts'

/**
 * The input of the replay process, passed as JSON on stdin. Each entry of `histories` locates a workflow history by the
 * path of its bundle file (`file`) and its index in that file (`at`).
 */
export interface ReplayRequest {
  workflowsPath: string
  /** The path of an existing, empty file for the results. */
  resultsFile: string
  histories: { workflowId: string; runId: string; type: string; file: string; at: number }[]
}
/** The result of one replay. `error` is set if the replay failed. */
export interface ReplayResult {
  run: string
  error?: string
}

const { workflowsPath, resultsFile, histories } = JSON.parse(await text(process.stdin)) as ReplayRequest
Runtime.install({ logger: new DefaultLogger('WARN') })

async function* decodeHistories(): ReplayHistoriesIterable {
  for (const { workflowId, file, at } of histories)
    yield { workflowId, history: proto.temporal.api.history.v1.History.decode(await readHistory(file, at)) }
}

async function readHistory(file: string, index: number): Promise<Buffer> {
  let at = 0
  for await (const bytes of readBundle(file)) if (at++ === index) return bytes
  throw new Error(`${file} has no history ${index}`)
}

// Results arrive in the order of completion.
for await (const { runId, error } of Worker.runReplayHistories({ workflowsPath }, decodeHistories())) {
  const { type, workflowId } = histories.find((history) => history.runId === runId) ?? {
    type: 'unknown',
    workflowId: 'unknown',
  }
  const result: ReplayResult = { run: `${type} ${workflowId}/${runId}`, error: error?.message }
  await appendFile(resultsFile, `${JSON.stringify(result)}\n`)
}
