/** Stops and restarts the applications that depend on a source, and checks that each command had its effect. */
import type { ApplicationConfig, CommandApplicationConfig, KubernetesConfig, SystemdConfig } from './config.ts'
import type { ApplicationState } from '../contract/application-holds.ts'
import { parseDurationMs } from '../core/format.ts'
import { errors } from '../core/errors.ts'
import { run } from '../util/process/run.ts'
import { until } from '../util/concurrency/wait.ts'

/** Controls one dependent application. Every method is idempotent. */
export interface Application {
  inspect(signal: AbortSignal): Promise<ApplicationState>
  /**
   * Resolves when the application has stopped completely. Throws CHECK_FAILED if it still runs after a successful
   * command.
   */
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

/**
 * The exit codes with which a command can answer a question. A shell exits with 126 or 127 if it cannot run the program
 * at all.
 */
export const ANSWER_EXIT_CODES = Array.from({ length: 256 }, (_, code) => code).filter(
  (code) => code !== 126 && code !== 127,
)

const noEffectError = (action: 'stop' | 'start', object: string, observed: string, next: string) =>
  errors.checkFailed(`The ${action} command succeeded, but ${observed}`, { object, next })

/** Controls an application through user-defined commands. */
function commandApplication({ stop, start, running, timeout }: CommandApplicationConfig): Application {
  const timeoutMs = parseDurationMs(timeout)
  const runCommand = async ([program = '', ...args]: string[], signal: AbortSignal, accept = [0]) =>
    run({ program, args }, { signal, timeoutMs, accept })
  const isRunning = async (command: string[], signal: AbortSignal) =>
    (await runCommand(command, signal, ANSWER_EXIT_CODES)).exitCode === 0
  const change = async (action: 'stop' | 'start', signal: AbortSignal) => {
    await runCommand({ stop, start }[action], signal)
    if (!running || (await isRunning(running, signal)) === (action === 'start')) return
    const observed = `the application is ${action === 'stop' ? 'running' : 'stopped'}, according to its "running" command`
    throw noEffectError(
      action,
      action,
      observed,
      `read the application's log, and make sure that the ${action} command waits for it`,
    )
  }
  return {
    inspect: async (signal) => ({ running: running === undefined || (await isRunning(running, signal)) }),
    stop: (signal) => change('stop', signal),
    async start(state, signal) {
      if (state.running) await change('start', signal)
    },
  }
}

/** Stops a Kubernetes workload by scaling it to zero, and starts it by restoring its replica count. */
function kubernetesApplication({ workload, namespace, context, timeout }: KubernetesConfig): Application {
  const timeoutMs = parseDurationMs(timeout)
  const kubectl = async (signal: AbortSignal, ...args: string[]): Promise<string> => {
    const scope = ['--namespace', namespace, ...(context === undefined ? [] : ['--context', context])]
    return (await run({ program: 'kubectl', args: [...args, ...scope] }, { signal, timeoutMs })).stdout
  }
  const getReplicas = async (signal: AbortSignal) => {
    const { spec, status } = JSON.parse(await kubectl(signal, 'get', workload, '--output', 'json')) as {
      spec?: { replicas?: number; selector?: { matchLabels?: Record<string, string> } }
      status?: { replicas?: number }
    }
    // Kubernetes omits `status.replicas` if it is zero. `spec.replicas` defaults to 1.
    return { desired: spec?.replicas ?? 1, running: status?.replicas ?? 0, labels: spec?.selector?.matchLabels ?? {} }
  }
  // A Deployment stops counting a pod as soon as its deletion begins, but the pod can still write during its grace
  // period.
  const hasTerminatingPods = async (labels: Record<string, string>, signal: AbortSignal) => {
    const selector = Object.entries(labels).map((label) => label.join('='))
    const output = 'jsonpath={.items[*].metadata.deletionTimestamp}'
    return (await kubectl(signal, 'get', 'pods', `--selector=${selector.join(',')}`, '--output', output)).trim() !== ''
  }
  return {
    async inspect(signal) {
      const { desired } = await getReplicas(signal)
      return { running: desired > 0, replicas: desired }
    },
    async stop(signal) {
      await kubectl(signal, 'scale', workload, '--replicas', '0')
      const hasStopped = async () => {
        const { running, labels } = await getReplicas(signal)
        return running === 0 && !(await hasTerminatingPods(labels, signal))
      }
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
const RUNNING_STATES = ['active', 'activating', 'reloading']

function systemdApplication({ unit, timeout }: SystemdConfig): Application {
  const timeoutMs = parseDurationMs(timeout)
  const systemctl = (signal: AbortSignal, args: string[], accept = [0]) =>
    run({ program: 'systemctl', args }, { signal, timeoutMs, accept })
  const state = async (signal: AbortSignal) =>
    (await systemctl(signal, ['is-active', unit], [0, INACTIVE])).stdout.trim()
  return {
    inspect: async (signal) => ({ running: RUNNING_STATES.includes(await state(signal)) }),
    async stop(signal) {
      await systemctl(signal, ['stop', unit])
      // A socket, timer or path unit can start the service again at once.
      const unitState = await state(signal)
      if (RUNNING_STATES.includes(unitState))
        throw noEffectError('stop', unit, `${unit} is ${unitState}`, `systemctl status ${unit}`)
    },
    async start({ running }, signal) {
      if (!running) return
      await systemctl(signal, ['start', unit])
      const unitState = await state(signal)
      if (unitState !== 'active')
        throw noEffectError('start', unit, `${unit} is ${unitState}`, `systemctl status ${unit}`)
    },
  }
}
