import { setTimeout as delay } from 'node:timers/promises'
import type { ProjectionConfig } from '../config/schema/applications.ts'
import { seconds } from '../core/duration.ts'
import { HoldfastError, messageOf } from '../core/errors.ts'

export interface Rebuilding {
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

const LOOK_MS = 1_000
/** Timeout of one HTTP request. */
const ANSWER_MS = 60_000

/**
 * Rebuilds a projection through its application's admin API and, if `config.status` is set, polls until it has finished.
 *
 * @returns The last response body of the API.
 * @throws CHECK_FAILED if the API reports a failure or answers with an error status.
 * @throws SOURCE_UNREACHABLE if the API does not answer.
 * @throws PROCESS_TIMEOUT if the rebuild takes longer than `config.timeout`.
 */
export async function rebuildProjection(given: Rebuilding): Promise<Record<string, unknown>> {
  const { name, config, parameters, again } = given
  const before = again && config.status ? await look(given) : undefined
  const underWay = before !== undefined && config.status?.running.includes(before.state)
  const answer = underWay ? {} : await ask(given, config.rebuild, { ...config.body, ...parameters })
  if (!config.status) return answer
  const deadline = Date.now() + seconds(config.timeout) * 1000
  for (;;) {
    const { state, said, progress } = await look(given)
    if (config.status.done.includes(state)) return said
    if (config.status.failed.includes(state))
      throw new HoldfastError('CHECK_FAILED', `the rebuild of ${name} failed: ${JSON.stringify(said)}`, { object: name, retryable: false })
    if (Date.now() > deadline)
      throw new HoldfastError('PROCESS_TIMEOUT', `the rebuild of ${name} did not finish within ${config.timeout}: its state is ${state}`, {
        object: name,
      })
    given.onProgress({ phase: [state, progress].filter(Boolean).join(' ') })
    await delay(LOOK_MS, undefined, { signal: given.signal })
  }
}

async function look(given: Rebuilding): Promise<{ state: string; said: Record<string, unknown>; progress: string }> {
  const { status } = given.config
  const said = await ask(given, status?.url ?? '')
  const at = (path: string) => path.split('.').reduce<unknown>((here, key) => (here as Record<string, unknown> | undefined)?.[key], said)
  const state = at(status?.field ?? '')
  if (typeof state === 'string') return { state, said, progress: status?.progress ? String(at(status.progress) ?? '') : '' }
  throw new HoldfastError(
    'CHECK_FAILED',
    `Cannot read the state of the rebuild: the answer of ${status?.url} has no text in "${status?.field}": ${JSON.stringify(said).slice(0, 200)}`,
    {
      object: given.name,
      next: 'correct projections.*.status.field in holdfast.yaml',
      retryable: false,
    },
  )
}

/** Sends a POST request if there is a body, and a GET request otherwise. Errors never include the token. */
async function ask({ name, token, signal }: Rebuilding, url: string, body?: object): Promise<Record<string, unknown>> {
  const headers = {
    ...(token !== undefined && { authorization: `Bearer ${token}` }),
    ...(body && { 'content-type': 'application/json' }),
  }
  const within = AbortSignal.any([signal, AbortSignal.timeout(ANSWER_MS)])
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
  return parse(text)
}

const causeOf = (error: unknown) => messageOf(error instanceof Error && error.cause ? error.cause : error)

function parse(text: string): Record<string, unknown> {
  try {
    const said: unknown = JSON.parse(text)
    return typeof said === 'object' && said !== null ? (said as Record<string, unknown>) : { answer: said }
  } catch {
    return { answer: text.slice(0, 200) }
  }
}
