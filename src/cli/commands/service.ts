/** Implements `service install` and `service uninstall`, which manage Holdfast's systemd services. */
import { stat } from 'node:fs/promises'
import { resolve } from 'node:path'
import { fileURLToPath } from 'node:url'
import { Argument, type OptionValues } from 'commander'
import { errors } from '../../core/errors.ts'
import { run } from '../../util/process/run.ts'
import { resolveStateDir } from '../../util/process/state-lock.ts'
import { findPageUrl } from '../../web/sessions.ts'
import { installService, uninstallService } from '../systemd/install.ts'
import {
  ENVIRONMENT_FILE,
  findHardeningObstacle,
  type ServiceCommand,
  type ServiceDefinition,
  UNIT_NAMES,
} from '../systemd/unit-file.ts'
import { listRequiredQueues } from '../../temporal/task-queues.ts'
import { type CommandContext, loadCommandConfig } from '../context.ts'
import type { CliCommand } from '../global-options-and-errors.ts'
import { ADD_SERVER_OPTIONS, parseListenOptions } from './servers.ts'

const COMMANDS = Object.keys(UNIT_NAMES) as ServiceCommand[]
/**
 * Variables that the service takes from the installing shell, so that it finds the same programs and restored
 * instances.
 */
const INHERITED_VARIABLES = ['PATH', 'TMPDIR', 'HOLDFAST_CACHE', 'LANG']

/** Registers `service install` and `service uninstall`. */
export function addServiceCommands(program: CliCommand): void {
  const service = program.command('service').description('run Holdfast under systemd, also after a reboot')
  const argument = new Argument('[command]', 'command that the service runs').choices(COMMANDS).default('up')
  const install = ADD_SERVER_OPTIONS.worker(ADD_SERVER_OPTIONS.up(service.command('install')))
  install
    .description('run up (default), worker or serve as a service; uses sudo if you are not root')
    .addArgument(argument)
    .handle(async (context, values) => runInstall(context, await defineService(context, install, values)))
  service
    .command('uninstall')
    .description('stop and remove a service; keeps the configuration, the state and all backups')
    .addArgument(argument)
    .handle<{ command: ServiceCommand }>(async ({ output }, { command }) => {
      const unit = UNIT_NAMES[command]
      const removed = await uninstallService(command)
      const consequence = command === 'up' ? ', so scheduled backups no longer run' : ''
      output.result({ unit, removed }, [
        removed ? `Removed the service ${unit}${consequence}.` : `The service ${unit} is not installed.`,
        removed ? `Kept: the configuration, the state, all backups, and any secrets in ${ENVIRONMENT_FILE}` : undefined,
      ])
    })
}

async function defineService(
  { options }: CommandContext,
  cliCommand: CliCommand,
  values: OptionValues,
): Promise<ServiceDefinition> {
  const command: ServiceCommand = values['command']
  const allowed = ADD_SERVER_OPTIONS[command](cliCommand.createCommand()).options.map(({ long }) => long)
  const given = cliCommand.checkOptions(command, allowed)
  const configFile = resolve(options.config)
  const config = await loadCommandConfig({ options })
  if (command !== 'worker') parseListenOptions(values)
  const roles = command === 'up' ? listRequiredQueues(config).map((queue) => queue.roles) : [values['roles']]
  return {
    command,
    args: given.flatMap((option) => [option.long, ...(option.required ? [values[option.attributeName()]] : [])]),
    // The launcher, so that the service follows an upgrade to another version of Node.
    executable: fileURLToPath(new URL('../../../scripts/holdfast', import.meta.url)),
    configFile,
    config,
    stateDir: command === 'up' ? resolveStateDir(configFile, values['stateDir']) : undefined,
    user: await findServiceUser(configFile),
    hasHostRole: roles.join().includes('host:'),
    environment: Object.fromEntries(
      INHERITED_VARIABLES.flatMap((name) => (process.env[name] ? [[name, process.env[name]]] : [])),
    ),
  }
}

/**
 * Returns the owner of the configuration. Its commands run as the service's user, so a more privileged user would be an
 * escalation.
 */
async function findServiceUser(configFile: string): Promise<string> {
  const { uid } = await stat(configFile)
  const user = (await run({ program: 'id', args: ['--name', '--user', String(uid)] })).stdout.trim()
  if (process.getuid?.() === uid || process.getuid?.() === 0) return user
  throw errors.permissionDenied(`The service would run as ${user}, who owns ${configFile}`, {
    object: configFile,
    next: `run this command as ${user} or as root, or change the owner of the file`,
  })
}

async function runInstall({ output }: CommandContext, service: ServiceDefinition): Promise<void> {
  const { command, config, user } = service
  const unit = UNIT_NAMES[command]
  const unitFile = await installService(service, output.note)
  const pageUrl = command === 'worker' ? undefined : await findPageUrl(config)
  const obstacle = findHardeningObstacle(service)
  output.result({ unit, unitFile, user, pageUrl, isHardened: !obstacle }, [
    `The service ${unit} is ready. It runs as ${user}, and starts after every reboot.`,
    pageUrl && `Page:     ${pageUrl} (holdfast sign-in prints a link to sign in)`,
    `Log:      sudo journalctl --unit ${unit} --follow`,
    `Unit:     ${unitFile}${obstacle ? `, without systemd's hardening because ${obstacle}` : ''}`,
  ])
}
