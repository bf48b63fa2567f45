/**
 * Installs and removes Holdfast's systemd services. Only the steps that need root use sudo, so the user's environment
 * stays available.
 */
import { readFile } from 'node:fs/promises'
import { errors, messageOf } from '../../core/errors.ts'
import { findLockHolder } from '../../util/process/state-lock.ts'
import { runAsRoot } from '../../util/process/systemd.ts'
import { until } from '../../util/concurrency/wait.ts'
import { ifMissing, pathExists } from '../../util/filesystem/missing-files.ts'
import {
  ENVIRONMENT_FILE,
  renderUnit,
  type ServiceCommand,
  type ServiceDefinition,
  UNIT_HEADER,
  UNIT_NAMES,
} from './unit-file.ts'

/** Matches variables that libraries and programs read without a reference in the configuration. */
const IMPLICIT_VARIABLE =
  /^((AWS|TEMPORAL|OTEL)_\w+|PG[A-Z]+|NODE_EXTRA_CA_CERTS|KUBECONFIG|(HTTPS?|NO)_PROXY|(https?|no)_proxy)$/

const unitPath = (command: ServiceCommand): string => `/etc/systemd/system/${UNIT_NAMES[command]}.service`

/**
 * Writes, enables and starts a service, and waits until it reports that it is ready. Stops a `holdfast up` that runs in
 * a terminal first. Idempotent: a second call replaces the unit and restarts the service.
 *
 * @param report - Receives a message for each step that the user should know about.
 * @returns The path of the unit file.
 * @throws BUSY if the unit exists for another configuration, or Holdfast did not write it.
 * @throws SECRET_MISSING if the configuration refers to an environment variable that is not set.
 * @throws NOT_READY if systemd does not run, or the service fails to start. The unit then stays installed.
 */
export async function installService(service: ServiceDefinition, report: (message: string) => void): Promise<string> {
  const { command, configFile, stateDir } = service
  const unit = UNIT_NAMES[command]
  const path = unitPath(command)
  const text = renderUnit(service)
  await requireSystemd()
  const installedFor = await readInstalledConfigPath(command)
  if (installedFor !== undefined && installedFor !== configFile)
    throw errors.busy(`The service ${unit} is already installed for ${installedFor}`, {
      object: path,
      next: `remove it first: holdfast service uninstall ${command}`,
    })
  await saveEnvironment(service, report)
  await runAsRoot(['sh', '-c', 'umask 022 && cat >"$0.new" && sync "$0.new" && mv "$0.new" "$0"', path], text)
  await runAsRoot(['systemctl', 'daemon-reload'])
  await runAsRoot(['systemctl', 'enable', unit])
  await runAsRoot(['systemctl', 'stop', unit])
  if (stateDir) await stopForegroundProcess(stateDir, report)
  await startUnit(unit)
  return path
}

/**
 * Stops a service and removes its unit. Keeps the configuration, the state, the environment file and all backups.
 *
 * @returns False if the service was not installed.
 * @throws BUSY if Holdfast did not write the unit.
 */
export async function uninstallService(command: ServiceCommand): Promise<boolean> {
  if ((await readInstalledConfigPath(command)) === undefined) return false
  await runAsRoot(['systemctl', 'disable', '--now', UNIT_NAMES[command]])
  await runAsRoot(['rm', unitPath(command)])
  await runAsRoot(['systemctl', 'daemon-reload'])
  return true
}

async function requireSystemd(): Promise<void> {
  // The same test as sd_booted(3).
  if (await pathExists('/run/systemd/system')) return
  throw errors.notReady('Cannot install a service: systemd does not run on this machine', {
    object: 'systemd',
    next: 'let your service manager or container runtime run holdfast up, and restart it if it exits',
  })
}

/** Returns the configuration file that an installed unit uses, or undefined if the unit does not exist. */
async function readInstalledConfigPath(command: ServiceCommand): Promise<string | undefined> {
  const path = unitPath(command)
  const header = (await readFile(path, 'utf8').catch(ifMissing(undefined)))?.split('\n')[0]
  if (header === undefined || header.startsWith(UNIT_HEADER)) return header?.slice(UNIT_HEADER.length)
  throw errors.busy(`Cannot change ${path}: Holdfast did not write it`, {
    object: path,
    next: `if it is obsolete: sudo systemctl disable --now ${UNIT_NAMES[command]} && sudo rm ${path}`,
  })
}

/**
 * Appends the variables that the service needs from this process's environment to the environment file. Keeps existing
 * entries.
 */
async function saveEnvironment(
  { command, config }: ServiceDefinition,
  report: (message: string) => void,
): Promise<void> {
  const referenced = [...JSON.stringify(config).matchAll(/\$\{env:(\w+)\}/g)].map(([, name = '']) => name)
  const wanted = [
    ...new Set([...referenced, ...Object.keys(process.env).filter((name) => IMPLICIT_VARIABLE.test(name))]),
  ]
  if (wanted.length === 0) return
  const saved = await runAsRoot(['sh', '-c', '[ ! -e "$0" ] || cat "$0"', ENVIRONMENT_FILE])
  const isSaved = (name: string) => new RegExp(`^\\s*${name}\\s*=`, 'm').test(saved)
  const {
    kept = [],
    added = [],
    missing = [],
  } = Object.groupBy(wanted, (name) => (isSaved(name) ? 'kept' : process.env[name] ? 'added' : 'missing'))
  const unset = missing.filter((name) => referenced.includes(name)).join(', ')
  // A worker or a web server may need only some of the secrets.
  if (unset && command === 'up')
    throw errors.secretMissing(`The configuration refers to environment variables that are not set: ${unset}`, {
      object: unset,
      next: `export them and run holdfast service install without sudo, or add them to ${ENVIRONMENT_FILE} as NAME=value`,
    })
  if (unset) report(`Not set: ${unset}. If this service needs them, add them to ${ENVIRONMENT_FILE} and restart it`)
  if (kept.length > 0) report(`Kept ${kept.join(', ')} as set in ${ENVIRONMENT_FILE}`)
  if (added.length === 0) return
  // This quoting means the same to systemd and to a shell.
  const lines = added.map((name) => `${name}="${process.env[name]?.replace(/["\\$`]/g, '\\$&')}"\n`)
  const script = 'umask 022 && mkdir -p "$(dirname "$0")" && umask 077 && cat >>"$0"'
  await runAsRoot(['sh', '-c', script, ENVIRONMENT_FILE], `${/[^\n]$/.test(saved) ? '\n' : ''}${lines.join('')}`)
  report(`Saved ${added.join(', ')} in ${ENVIRONMENT_FILE}`)
}

async function stopForegroundProcess(stateDir: string, report: (message: string) => void): Promise<void> {
  const { pid } = (await findLockHolder(stateDir)) ?? {}
  if (pid === undefined) return
  // The process ID may come from a container, and belong to an unrelated process here.
  const args = (await readFile(`/proc/${pid}/cmdline`, 'utf8').catch(ifMissing(''))).split('\0')
  if (args.includes('up')) process.kill(pid, 'SIGTERM')
  const label = `holdfast up (process ${pid}) to stop`
  await until(async () => !(await findLockHolder(stateDir)), { timeoutMs: 120_000, everyMs: 250, label })
  report(`Stopped the holdfast up that ran as process ${pid}. The service continues its runs`)
}

/** The unit has `Type=notify`, so `systemctl start` succeeds only after the service has reported that it is ready. */
async function startUnit(unit: string): Promise<void> {
  const since = `@${Math.floor(Date.now() / 1000)}`
  try {
    await runAsRoot(['systemctl', 'start', unit])
  } catch (cause) {
    const script = 'journalctl --sync; journalctl --unit "$0" --since "$1" --lines 15 --output cat'
    const log = await runAsRoot(['sh', '-c', script, unit, since]).catch(messageOf)
    throw errors.notReady(
      `The service ${unit} is installed, but failed to start. Its log:\n${log.trim().replace(/^/gm, '  ')}`,
      {
        object: unit,
        next: 'correct the cause, and repeat this command. Until then, or until holdfast service uninstall, systemd retries every 5 seconds',
        cause,
      },
    )
  }
}
