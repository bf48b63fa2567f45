/**
 * Shared helpers that register MCP tools, format their errors, and start workflows that may run longer than an MCP
 * request.
 */
import { setTimeout as sleep } from 'node:timers/promises'
import type { McpServer, ToolAnnotations } from '@modelcontextprotocol/server'
import type { WorkflowHandle } from '@temporalio/client'
import { z } from 'zod'
import type { Config } from '../../config/schema.ts'
import type { PendingDecision } from '../../contract/decisions.ts'
import type { WorkflowInput, WorkflowType } from '../../contract/inputs.ts'
import type { WorkflowResult } from '../../contract/results.ts'
import { viewQuery } from '../../contract/updates-and-signals.ts'
import { errors, HoldfastError } from '../../core/errors.ts'
import { type Failure, toFailure } from '../../temporal/runs/convert-failure.ts'
import { listRecoveryPoints } from '../../history/list-points.ts'
import { startRunAs } from '../start-run.ts'
import { requireRole, type Principal } from '../roles.ts'
import type { WebContext } from '../api.ts'
import type { Overview } from '../../monitoring/status/health.ts'
import { EFFECT_RULES, type RequestEffect } from '../effects.ts'

export interface McpContext extends Omit<WebContext, 'state'> {
  overview(): Promise<Overview>
  /** The user on whose behalf the agent acts. */
  person: Principal
  /** The base URL of the web UI, if known. Used for confirmation links. */
  pageUrl?: string
}

/** The MCP annotations of each effect that a tool can have. */
const ANNOTATIONS = {
  reads: { readOnlyHint: true },
  probes: { readOnlyHint: true },
  operates: undefined,
  'requests-loss': { destructiveHint: true },
} satisfies Partial<Record<RequestEffect, ToolAnnotations | undefined>>

interface Tool<Input extends z.ZodRawShape> {
  description: string
  input: Input
  /** The schema of the tool's result. By default, any object is accepted. */
  output?: z.ZodObject
  /** What the tool does, which determines the role that it requires and its annotations. */
  effect: keyof typeof ANNOTATIONS
  handle(input: z.output<z.ZodObject<Input>>): Promise<object>
}

/** Registers a tool with the MCP server under the given name. */
export type AddTool = <Input extends z.ZodRawShape>(name: string, tool: Tool<Input>) => void

/**
 * Returns a function that registers MCP tools. Each registered tool checks the caller's role, and turns an exception
 * into an error result with a hint for the agent.
 */
export function createToolRegistrar(server: McpServer, person: Principal): AddTool {
  return (name, { description, input, output = z.looseObject({}), effect, handle }) => {
    const annotations = ANNOTATIONS[effect]
    const inputSchema: z.ZodObject = z.object(input)
    server.registerTool(name, { description, inputSchema, outputSchema: output, annotations }, async (values) => {
      try {
        requireRole(person, EFFECT_RULES[effect].role, `call ${name}`)
        return { structuredContent: { ...(await handle(values as never)) } }
      } catch (error) {
        const { code, message, next } = toFailure(error)
        return { isError: true, content: [{ type: 'text', text: `${code}: ${message}\nNext: ${next}` }] }
      }
    })
  }
}

/** The schema of the optional `source` parameter of MCP tools. {@link resolveSourceName} supplies the default. */
export const sourceParameter = z.string().optional().describe('the source; required if there are several')

/**
 * Returns the name of the given source, or of the only configured source if none is given.
 *
 * @throws NOT_FOUND if the source is unknown or ambiguous.
 */
export function resolveSourceName({ sources }: Config, source: string | undefined): string {
  const names = Object.keys(sources)
  const found = source ?? (names.length === 1 ? names[0] : undefined)
  if (found !== undefined && Object.hasOwn(sources, found)) return found
  const problem =
    found === undefined ? 'Specify a source, because several are configured' : `There is no source ${found}`
  throw errors.notFound(problem, {
    next: `set "source" to one of ${names.join(', ') || 'none, because none is configured'}`,
  })
}

/**
 * The schema of the `source` parameter of MCP tools that take the ID of a backup. {@link resolveBackupSource} supplies
 * the default.
 */
export const backupSourceParameter = z
  .string()
  .optional()
  .describe('the source; required only if several sources have a backup with this ID')

/**
 * Returns the name of the given source, or of the only source that has recovery points with all these IDs.
 *
 * @throws NOT_FOUND if the source is unknown, or no source has the recovery points.
 * @throws INPUT_INVALID if several sources have them. An ID is a time, so backups that start in the same second share
 *   it.
 */
export async function resolveBackupSource(
  { config, services }: McpContext,
  source: string | undefined,
  ...ids: string[]
): Promise<string> {
  const names = Object.keys(config.sources)
  if (source !== undefined || names.length <= 1) return resolveSourceName(config, source)
  const { points } = await listRecoveryPoints(services, config)
  const [owner, ...others] = names.filter((name) =>
    ids.every((id) => points.some((point) => point.source === name && point.id === id)),
  )
  const backups = `the backup ${ids.join(' and ')}`
  if (owner === undefined)
    throw errors.notFound(`No source has ${backups}`, { next: 'backup.list shows the IDs and their sources' })
  if (others.length === 0) return owner
  throw errors.inputInvalid(`Several sources have ${backups}`, {
    next: `set "source" to one of ${[owner, ...others].join(', ')}`,
  })
}

/**
 * The longest time that a tool waits for a run. MCP clients time out after one minute, so tools must respond earlier.
 */
export const MAX_WAIT_MS = 45_000

export interface ToolRun<T> {
  run: string
  /**
   * The result of the run. Absent if the run failed or is still in progress; the `recovery.status` tool reports a later
   * outcome.
   */
  result?: T
  failure?: Failure
  /** The request, if the run waits for a person. */
  decision?: PendingDecision
}

/**
 * Starts a workflow and waits until it has a result or waits for a person. If the `timeout` signal fires first, returns
 * only the run ID, and the run continues.
 */
export async function startAndWait<T extends WorkflowType>(
  context: McpContext,
  type: T,
  input: WorkflowInput<T>,
  timeout = AbortSignal.timeout(MAX_WAIT_MS),
): Promise<ToolRun<WorkflowResult<T>>> {
  const handle = await startRunAs(context, { ...context.person, agent: true }, type, input)
  const run = handle.workflowId
  const answered = new AbortController()
  const signal = AbortSignal.any([timeout, answered.signal])
  try {
    const awaitResult = async () => ({ run, result: await handle.result() })
    const awaitRequest = async () => ({ run, decision: await waitForDecision(handle, signal) })
    return await handle.client.connection.withAbortSignal(signal, () => Promise.race([awaitResult(), awaitRequest()]))
  } catch (error) {
    return timeout.aborted ? { run } : { run, failure: toFailure(error) }
  } finally {
    answered.abort()
  }
}

const DECISION_POLL_MS = 1_000

/** Polls a run until it waits for a person. Throws only if `signal` is aborted. */
async function waitForDecision(handle: WorkflowHandle, signal: AbortSignal): Promise<PendingDecision> {
  while (true) {
    await sleep(DECISION_POLL_MS, undefined, { signal })
    const view = await handle.query(viewQuery).catch(() => undefined)
    if (view?.decision) return view.decision
  }
}

/** Returns the result of a run, or undefined if it is still in progress. Throws if the run failed. */
export function unwrapRunResult<T>({ result, failure }: ToolRun<T>): T | undefined {
  if (!failure) return result
  throw new HoldfastError(failure.code as 'UNEXPECTED', failure.message, { next: failure.next })
}
