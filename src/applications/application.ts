/**
 * Stops and restarts the applications that depend on a source during a restore in place. Afterwards, rebuilds their projections (data
 * derived from the source, such as a search index).
 */
import { setTimeout as delay } from 'node:timers/promises'
import type {
  ApplicationConfig,
  CommandApplicationConfig,
  KubernetesConfig,
  ProjectionConfig,
  SystemdConfig,
} from '../config/schema/applications.ts'
import { parseDurationSeconds } from '../core/format.ts'
import { errors } from '../core/errors.ts'
import { requestText } from '../process/http.ts'
import { run } from '../process/run.ts'
import { until } from '../process/wait.ts'

/** The state of an application before it was stopped. It must be JSON-serializable, because it is stored in the workflow history. */
export interface ApplicationState {
  running: boolean
  replicas?: number
}

/** Controls one dependent application. Every method is idempotent. */
export interface Application {
  inspect(signal: AbortSignal): Promise<ApplicationState>
  /** Resolves when the application has stopped completely. */
  stop(signal: AbortSignal): Promise<void>
  /** Returns the application to its state from before the stop. An application that was not running is not started. */
  start(state: ApplicationState, signal: AbortSignal): Promise<void>
}

/** Returns the controller for an entry of `applications` in holdfast.yaml. */
export function openApplication(config: ApplicationConfig): Application {
  switch (config.type) {
    case 'kubernetes':
      return kubernetesApplication(config)
    case 'systemd':
      return systemdApplication(config)
    case 'command':
      return commandApplication(config)
  }
}

const ALL_EXIT_CODES = Array.from({ length: 256 }, (_, code) => code)

/** Controls an application through user-defined commands. */
function commandApplication({ stop, start, running, timeout }: CommandApplicationConfig): Application {
  const timeoutMs = parseDurationSeconds(timeout) * 1000
  const runCommand = async ([program = '', ...args]: string[], signal: AbortSignal, accept = [0]) =>
    run({ program, args }, { signal, timeoutMs, accept })
  return {
    inspect: async (signal) => ({ running: running === undefined || (await runCommand(running, signal, ALL_EXIT_CODES)).exitCode === 0 }),
    async stop(signal) {
      await runCommand(stop, signal)
    },
    async start(state, signal) {
      if (state.running) await runCommand(start, signal)
    },
  }
}

/** Stops a Kubernetes workload by scaling it to zero, and starts it by restoring its replica count. */
function kubernetesApplication({ workload, namespace, context, timeout }: KubernetesConfig): Application {
  const timeoutMs = parseDurationSeconds(timeout) * 1000
  const kubectl = async (signal: AbortSignal, ...args: string[]): Promise<string> => {
    const scope = ['--namespace', namespace, ...(context === undefined ? [] : ['--context', context])]
    return (await run({ program: 'kubectl', args: [...args, ...scope] }, { signal, timeoutMs })).stdout
  }
  const getReplicas = async (signal: AbortSignal): Promise<{ desired: number; running: number }> => {
    const { spec, status } = JSON.parse(await kubectl(signal, 'get', workload, '--output', 'json')) as {
      spec?: { replicas?: number }
      status?: { replicas?: number }
    }
    // Kubernetes omits `status.replicas` if it is zero. `spec.replicas` defaults to 1.
    return { desired: spec?.replicas ?? 1, running: status?.replicas ?? 0 }
  }
  return {
    async inspect(signal) {
      const { desired } = await getReplicas(signal)
      return { running: desired > 0, replicas: desired }
    },
    async stop(signal) {
      await kubectl(signal, 'scale', workload, '--replicas', '0')
      const hasStopped = async () => (await getReplicas(signal)).running === 0
      await until(hasStopped, { timeoutMs, everyMs: 500, label: `the last replica of ${workload} to stop`, signal })
    },
    async start({ replicas = 0 }, signal) {
      if (replicas === 0) return
      await kubectl(signal, 'scale', workload, '--replicas', String(replicas))
      await kubectl(signal, 'rollout', 'status', workload, `--timeout=${Math.ceil(timeoutMs / 1000)}s`)
    },
  }
}

/** Exit code of `systemctl is-active` for a unit that is not running. */
const INACTIVE = 3

function systemdApplication({ unit, timeout }: SystemdConfig): Application {
  const timeoutMs = parseDurationSeconds(timeout) * 1000
  const systemctl = (signal: AbortSignal, args: string[], accept = [0]) =>
    run({ program: 'systemctl', args }, { signal, timeoutMs, accept })
  const state = async (signal: AbortSignal) => (await systemctl(signal, ['is-active', unit], [0, INACTIVE])).stdout.trim()
  return {
    inspect: async (signal) => ({ running: ['active', 'activating', 'reloading'].includes(await state(signal)) }),
    async stop(signal) {
      await systemctl(signal, ['stop', unit])
    },
    async start({ running }, signal) {
      if (!running) return
      await systemctl(signal, ['start', unit])
      const unitState = await state(signal)
      if (unitState === 'active') return
      throw errors.checkFailed(`${unit} was started, but its state is ${unitState}`, { object: unit, next: `systemctl status ${unit}` })
    },
  }
}

/** The parameters of one attempt to rebuild a projection (data that an application derives from the source, such as a search index). */
export interface ProjectionRebuild {
  name: string
  config: ProjectionConfig
  /** Fields that override the configured JSON body of the rebuild request. */
  parameters: Readonly<Record<string, unknown>>
  /**
   * True if this attempt is a retry. A retry first checks the status URL, if configured, and does not request a new rebuild while an
   * earlier rebuild is still running.
   */
  isRetry: boolean
  token?: string
  signal: AbortSignal
  onProgress(progress: { phase: string }): void
}

const POLL_INTERVAL_MS = 1_000
/** Timeout of one HTTP request. */
const REQUEST_TIMEOUT_MS = 60_000

/**
 * Rebuilds a projection through its application's admin API. If a status URL is configured, polls until the rebuild has finished.
 *
 * @returns The last response body of the API.
 * @throws CHECK_FAILED if the API reports a failure or answers with an error status.
 * @throws SOURCE_UNREACHABLE if the API does not answer.
 * @throws PROCESS_TIMEOUT if the rebuild takes longer than `config.timeout`.
 */
export async function rebuildProjection(rebuild: ProjectionRebuild): Promise<Record<string, unknown>> {
  const { name, config, parameters, isRetry } = rebuild
  const before = isRetry && config.status ? await fetchStatus(rebuild) : undefined
  const isRunning = before !== undefined && config.status?.running.includes(before.state)
  const result = isRunning ? {} : await callApi(rebuild, config.rebuild, { ...config.body, ...parameters })
  if (!config.status) return result
  const deadline = Date.now() + parseDurationSeconds(config.timeout) * 1000
  for (;;) {
    const { state, response, progress } = await fetchStatus(rebuild)
    if (config.status.done.includes(state)) return response
    if (config.status.failed.includes(state))
      throw errors.checkFailed(`the rebuild of ${name} failed: ${JSON.stringify(response)}`, { object: name, retryable: false })
    if (Date.now() > deadline)
      throw errors.processTimeout(`the rebuild of ${name} did not finish within ${config.timeout}: its state is ${state}`, { object: name })
    rebuild.onProgress({ phase: [state, progress].filter(Boolean).join(' ') })
    await delay(POLL_INTERVAL_MS, undefined, { signal: rebuild.signal })
  }
}

async function fetchStatus(rebuild: ProjectionRebuild): Promise<{ state: string; response: Record<string, unknown>; progress: string }> {
  const { status } = rebuild.config
  const response = await callApi(rebuild, status?.url ?? '')
  const readField = (path: string) =>
    path.split('.').reduce<unknown>((value, key) => (value as Record<string, unknown> | undefined)?.[key], response)
  const state = readField(status?.field ?? '')
  if (typeof state === 'string') return { state, response, progress: status?.progress ? String(readField(status.progress) ?? '') : '' }
  throw errors.checkFailed(
    `Cannot read the state of the rebuild: the response from ${status?.url} has no string field "${status?.field}": ${JSON.stringify(response).slice(0, 200)}`,
    { object: rebuild.name, next: 'correct projections.*.status.field in holdfast.yaml', retryable: false },
  )
}

/** Calls the application's admin API: with POST if `body` is given, and with GET otherwise. Errors never include the token. */
async function callApi({ name, token, signal }: ProjectionRebuild, url: string, body?: object): Promise<Record<string, unknown>> {
  const headers = token === undefined ? {} : { authorization: `Bearer ${token}` }
  const method = body ? 'POST' : 'GET'
  const request = {
    method,
    headers,
    json: body,
    signal,
    timeoutMs: REQUEST_TIMEOUT_MS,
    followRedirects: true,
    action: `rebuild of ${name}`,
  }
  const { ok, status, text } = await requestText(url, request)
  if (ok) return parseResponse(text)
  throw errors.checkFailed(`${url} returned HTTP ${status}: ${text.slice(0, 200)}`, { object: name, retryable: status >= 500 })
}

function parseResponse(text: string): Record<string, unknown> {
  try {
    const parsed: unknown = JSON.parse(text)
    return typeof parsed === 'object' && parsed !== null ? (parsed as Record<string, unknown>) : { answer: parsed }
  } catch {
    return { answer: text.slice(0, 200) }
  }
}
