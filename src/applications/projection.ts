import { setTimeout as delay } from 'node:timers/promises'
import type { ProjectionConfig } from '../config/schema/applications.ts'
import { parseDurationSeconds } from '../core/duration.ts'
import { HoldfastError, messageOf } from '../core/errors.ts'

export interface ProjectionRebuild {
  name: string
  config: ProjectionConfig
  /** Values that override the configured request body. */
  parameters: Readonly<Record<string, unknown>>
  /** True on a retry. If an earlier attempt started a rebuild that is still running, it is awaited and no new one is requested. */
  again: boolean
  token?: string
  signal: AbortSignal
  onProgress(progress: { phase: string }): void
}

const POLL_INTERVAL_MS = 1_000
/** Timeout of one HTTP request. */
const REQUEST_TIMEOUT_MS = 60_000

/**
 * Rebuilds a projection through its application's admin API and, if `config.status` is set, polls until it has finished.
 *
 * @returns The last response body of the API.
 * @throws CHECK_FAILED if the API reports a failure or answers with an error status.
 * @throws SOURCE_UNREACHABLE if the API does not answer.
 * @throws PROCESS_TIMEOUT if the rebuild takes longer than `config.timeout`.
 */
export async function rebuildProjection(rebuild: ProjectionRebuild): Promise<Record<string, unknown>> {
  const { name, config, parameters, again } = rebuild
  const before = again && config.status ? await fetchStatus(rebuild) : undefined
  const isRunning = before !== undefined && config.status?.running.includes(before.state)
  const answer = isRunning ? {} : await callApi(rebuild, config.rebuild, { ...config.body, ...parameters })
  if (!config.status) return answer
  const deadline = Date.now() + parseDurationSeconds(config.timeout) * 1000
  for (;;) {
    const { state, said: response, progress } = await fetchStatus(rebuild)
    if (config.status.done.includes(state)) return response
    if (config.status.failed.includes(state))
      throw new HoldfastError('CHECK_FAILED', `the rebuild of ${name} failed: ${JSON.stringify(response)}`, {
        object: name,
        retryable: false,
      })
    if (Date.now() > deadline)
      throw new HoldfastError('PROCESS_TIMEOUT', `the rebuild of ${name} did not finish within ${config.timeout}: its state is ${state}`, {
        object: name,
      })
    rebuild.onProgress({ phase: [state, progress].filter(Boolean).join(' ') })
    await delay(POLL_INTERVAL_MS, undefined, { signal: rebuild.signal })
  }
}

async function fetchStatus(rebuild: ProjectionRebuild): Promise<{ state: string; said: Record<string, unknown>; progress: string }> {
  const { status } = rebuild.config
  const response = await callApi(rebuild, status?.url ?? '')
  const at = (path: string) =>
    path.split('.').reduce<unknown>((here, key) => (here as Record<string, unknown> | undefined)?.[key], response)
  const state = at(status?.field ?? '')
  if (typeof state === 'string') return { state, said: response, progress: status?.progress ? String(at(status.progress) ?? '') : '' }
  throw new HoldfastError(
    'CHECK_FAILED',
    `Cannot read the state of the rebuild: the answer of ${status?.url} has no text in "${status?.field}": ${JSON.stringify(response).slice(0, 200)}`,
    {
      object: rebuild.name,
      next: 'correct projections.*.status.field in holdfast.yaml',
      retryable: false,
    },
  )
}

/** Sends a POST request if there is a body, and a GET request otherwise. Errors never include the token. */
async function callApi({ name, token, signal }: ProjectionRebuild, url: string, body?: object): Promise<Record<string, unknown>> {
  const headers = {
    ...(token !== undefined && { authorization: `Bearer ${token}` }),
    ...(body && { 'content-type': 'application/json' }),
  }
  const within = AbortSignal.any([signal, AbortSignal.timeout(REQUEST_TIMEOUT_MS)])
  const request = { headers, signal: within, ...(body && { method: 'POST', body: JSON.stringify(body) }) }
  const reply = await fetch(url, request).catch((error: unknown) => {
    signal.throwIfAborted()
    throw new HoldfastError('SOURCE_UNREACHABLE', `${url} does not answer: ${causeOf(error)}`, { object: name, cause: error })
  })
  const text = await reply.text()
  if (!reply.ok)
    throw new HoldfastError('CHECK_FAILED', `${url} answered ${reply.status}: ${text.slice(0, 200)}`, {
      object: name,
      retryable: reply.status >= 500,
    })
  return parseResponse(text)
}

const causeOf = (error: unknown) => messageOf(error instanceof Error && error.cause ? error.cause : error)

function parseResponse(text: string): Record<string, unknown> {
  try {
    const parsed: unknown = JSON.parse(text)
    return typeof parsed === 'object' && parsed !== null ? (parsed as Record<string, unknown>) : { answer: parsed }
  } catch {
    return { answer: text.slice(0, 200) }
  }
}
