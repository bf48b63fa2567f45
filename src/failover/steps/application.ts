/**
 * The step that stops or starts an entry of `applications`: a Kubernetes workload, a systemd unit, or the user's
 * commands.
 */
import type { ApplicationState } from '../../contract/application-holds.ts'
import { openApplication } from '../../applications/application.ts'
import { getConfigEntry } from '../../config/lookup.ts'
import type { ApplicationConfig, ApplicationStepConfig } from '../../config/schema.ts'
import { requireProgram } from '../../util/process/command.ts'
import { formatCommand } from '../runbook/shell.ts'
import type { StepType, SwitchContext } from './step-type.ts'

type Step = ApplicationStepConfig

const getApplication = ({ application }: Step, { config }: SwitchContext) =>
  getConfigEntry('application', config.applications, application)

/** False for an application with commands but no `running` command. */
const hasKnownState = (config: ApplicationConfig): boolean => config.type !== 'command' || config.running !== undefined

export const applicationStep: StepType<Step, ApplicationState> = {
  describe: ({ action, application }) => `${action} ${application}`,

  async precheck(step, job) {
    const config = getApplication(step, job)
    for (const action of ['stop', 'start'] as const)
      for (const [program = ''] of listCommands(config, action, step.replicas)) requireProgram({ program })
    const { running } = await openApplication(config).inspect(job.signal)
    return hasKnownState(config)
      ? `${step.application} is ${running ? 'running' : 'stopped'}`
      : 'its programs are installed'
  },

  async inspect(step, job) {
    const config = getApplication(step, job)
    return hasKnownState(config) ? openApplication(config).inspect(job.signal) : { running: step.action === 'stop' }
  },

  async run(step, job) {
    const config = getApplication(step, job)
    const application = openApplication(config)
    const shouldRun = step.action === 'start'
    if (shouldRun) {
      const { replicas = 0 } = await application.inspect(job.signal)
      await application.start({ running: true, replicas: Math.max(replicas, step.replicas) }, job.signal)
    } else await application.stop(job.signal)
    if (!hasKnownState(config)) return { detail: `the ${step.action} command of ${step.application} succeeded` }
    return { detail: `${step.application} is ${shouldRun ? 'running' : 'stopped'}` }
  },

  async undo(step, job, state) {
    const application = openApplication(getApplication(step, job))
    await (state.running ? application.start(state, job.signal) : application.stop(job.signal))
  },

  runbook(step, context) {
    const format = (action: Step['action']) =>
      listCommands(getApplication(step, context), action, step.replicas).map(formatCommand)
    return { run: format(step.action), undo: format(step.action === 'stop' ? 'start' : 'stop') }
  },
}

function listCommands(config: ApplicationConfig, action: Step['action'], replicas: number): string[][] {
  if (config.type === 'command') return [config[action]]
  if (config.type === 'systemd') return [['systemctl', action, config.unit]]
  const { workload, namespace, context } = config
  const kubectl = ['kubectl', '--namespace', namespace, ...(context === undefined ? [] : ['--context', context])]
  return [
    [...kubectl, 'scale', workload, '--replicas', String(action === 'stop' ? 0 : replicas)],
    [...kubectl, 'rollout', 'status', workload],
  ]
}
