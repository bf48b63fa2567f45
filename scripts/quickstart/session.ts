/**
 * State and helpers that the quickstart steps share: the running servers, the simulated application (writer.ts) and the
 * report.
 */
import { join } from 'node:path'
import { fileURLToPath } from 'node:url'
import type { WorkflowHandle } from '@temporalio/client'
import type { WorkflowInput, WorkflowType } from '../../src/contract/inputs.ts'
import { type RunView, viewQuery } from '../../src/contract/updates-and-signals.ts'
import type { WorkflowResult } from '../../src/contract/results.ts'
import { type Daemon, startDaemon } from '../../src/util/process/run.ts'
import { until } from '../../src/util/concurrency/wait.ts'
import type { PairSite } from '../toolbox/pair.ts'
import type { QuickstartReport } from './report.ts'
import type { LogLine, Stack } from './stack.ts'
import { DATABASE, RECORD } from './names.ts'

export interface QuickstartSession {
  stack: Stack
  report: QuickstartReport
  say: LogLine
  signal: AbortSignal
  scale: number
  writerLog: string
  writer?: Daemon
  /** The address of the status page, if it runs. */
  pageUrl?: string
  /** The result of the rehearsal, once it has been started. */
  rehearsal?: Promise<WorkflowResult<'drill'>>
  /** The site that currently accepts writes. */
  primary: PairSite
  standby: PairSite
}

/**
 * Starts the simulated application (writer.ts). By default it inserts about 1,000 rows per second, with IDs starting at
 * `first`, and logs the outcome of each write.
 */
export async function startWriter(
  session: QuickstartSession,
  {
    first = 1,
    pauseMs = 3,
    pooler,
  }: { first?: number; pauseMs?: number; pooler?: { host: string; port: number } } = {},
): Promise<void> {
  const { stack } = session
  const options = {
    dns: stack.dns.server,
    name: RECORD,
    port: stack.pair.port,
    pooler,
    dbname: DATABASE,
    log: session.writerLog,
    clients: 4,
    pauseMs,
    first,
  }
  const writer = await startDaemon(
    {
      program: process.execPath,
      args: [fileURLToPath(new URL('./writer.ts', import.meta.url)), JSON.stringify(options)],
    },
    { logFile: join(stack.dir, 'writer.out') },
  )
  session.writer = writer
  stack.onStop(() => writer.stop())
}

/** Runs a workflow and returns its result. Throws if the workflow fails. */
export async function runWorkflow<T extends WorkflowType>(
  session: QuickstartSession,
  type: T,
  input: WorkflowInput<T>,
  id = `${type}-${crypto.randomUUID().slice(0, 8)}`,
): Promise<WorkflowResult<T>> {
  return (await session.stack.client.workflow.execute(type, {
    taskQueue: 'holdfast',
    workflowId: id,
    args: [input],
  })) as WorkflowResult<T>
}

/** Waits for the result of a workflow. Throws with the reason if the workflow pauses for an operator. */
export async function awaitUnattendedResult<T>(handle: WorkflowHandle): Promise<T> {
  const result = handle.result() as Promise<T>
  let ended = false
  const operatorWatch = until(
    async () => {
      const { awaiting } = (await handle.query(viewQuery)) as RunView
      if (awaiting) throw new Error(`the run waits for an operator: ${awaiting.subject}: ${awaiting.reason}`)
      return ended
    },
    { timeoutMs: 1_800_000, everyMs: 500, label: 'the run to end' },
  )
  try {
    return await Promise.race([result, operatorWatch.then(() => result)])
  } finally {
    ended = true
    result.catch(() => {})
    operatorWatch.catch(() => {})
  }
}

/**
 * Returns the IDs of all rows that the simulated application has inserted into the `writes` table, as seen on the given
 * site.
 */
export async function readWrittenIds(site: PairSite): Promise<Set<number>> {
  const rows = await site.query('select array_agg(id)::text as ids from writes')
  const text = String(rows[0]?.['ids'] ?? '{}')
  return new Set(text.slice(1, -1).split(',').filter(Boolean).map(Number))
}
