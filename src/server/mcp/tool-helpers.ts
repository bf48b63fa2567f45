/** Helpers that the MCP tools share: structured results, actionable errors, and runs that outlast a request. */
import type { CallToolResult } from '@modelcontextprotocol/server'
import type { WorkflowHandle, Client } from '@temporalio/client'
import type { Config } from '../../config/schema.ts'
import type { WorkflowInput, WorkflowType } from '../../contract/inputs.ts'
import type { WorkflowResult } from '../../contract/results.ts'
import { errors, HoldfastError } from '../../core/errors.ts'
import { type Failure, failureOf } from '../../temporal/runs/failure.ts'
import { startRun } from '../../temporal/runs/control.ts'
import type { Principal } from '../auth/tokens.ts'
import type { CollectorOptions } from '../../status/collect.ts'
import type { Overview } from '../../status/health.ts'

export interface McpContext {
  config: Config
  services: CollectorOptions['services']
  client(): Promise<Client>
  overview(): Promise<Overview>
  /** The user on whose behalf the agent acts. */
  person: Principal
  /** The base URL of the web UI, if known. Used for confirmation links. */
  pageUrl?: string | undefined
}

type ToolResult<T> = { structuredContent: T } | (CallToolResult & { isError: true })

/** Runs a tool handler. Converts an exception to an error result with a code and a hint for the agent. */
export async function toToolResult<T extends object>(handler: () => Promise<T>): Promise<ToolResult<T>> {
  try {
    return { structuredContent: await handler() }
  } catch (error) {
    const { code, message, next } = failureOf(error)
    return { isError: true, content: [{ type: 'text', text: `${code}: ${message}\nNext: ${next}` }] }
  }
}

/**
 * Returns the name of the given source, or of the only configured source if none is given.
 *
 * @throws NOT_FOUND if the source is unknown or ambiguous.
 */
export function resolveSourceName({ sources }: Config, source: string | undefined): string {
  const names = Object.keys(sources)
  const found = source ?? (names.length === 1 ? names[0] : undefined)
  if (found !== undefined && Object.hasOwn(sources, found)) return found
  const problem = found === undefined ? 'Name the source: there are several' : `There is no source ${found}`
  throw errors.notFound(problem, { next: `give "source": one of ${names.join(', ') || 'none, because none is configured'}` })
}

/** MCP clients time out after one minute, so tools respond earlier. */
const MAX_WAIT_MS = 45_000

export interface ToolRun<T> {
  run: string
  /** Absent if the run failed or is still in progress. The `recovery.status` tool reports later outcomes. */
  result?: T
  failure?: Failure
}

/** Starts a workflow and waits up to `MAX_WAIT_MS` for its result. */
export async function startAndWait<T extends WorkflowType>(
  { client }: McpContext,
  type: T,
  input: WorkflowInput<T>,
): Promise<ToolRun<WorkflowResult<T>>> {
  const handle: WorkflowHandle = await startRun(await client(), type, input)
  const run = handle.workflowId
  const stop = new AbortController()
  const timer = setTimeout(() => stop.abort(), MAX_WAIT_MS)
  try {
    const result = await handle.client.connection.withAbortSignal(stop.signal, () => handle.result())
    return { run, result: result as WorkflowResult<T> }
  } catch (error) {
    return stop.signal.aborted ? { run } : { run, failure: failureOf(error) }
  } finally {
    clearTimeout(timer)
  }
}

/** Returns the result of a run, or undefined if it is still in progress. Throws if the run failed. */
export function unwrapRunResult<T>({ result, failure }: ToolRun<T>): T | undefined {
  if (!failure) return result
  throw new HoldfastError(failure.code as 'UNEXPECTED', failure.message, { next: failure.next })
}
