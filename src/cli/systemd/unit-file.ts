/** Renders the systemd unit that runs a Holdfast command as a service. */
import { dirname } from 'node:path'
import type { Config } from '../../config/schema.ts'
import { errors } from '../../core/errors.ts'
import { getLocalPath } from '../../repository/stores/registry.ts'

/** The systemd unit of each command that can run as a service. */
export const UNIT_NAMES = { up: 'holdfast', worker: 'holdfast-worker', serve: 'holdfast-serve' } as const
export type ServiceCommand = keyof typeof UNIT_NAMES

/**
 * The file with the environment variables of all services. Unit files are readable by every user, so they contain no
 * secrets.
 */
export const ENVIRONMENT_FILE = '/etc/holdfast/environment'

/** The beginning of every unit file that Holdfast writes. */
export const UNIT_HEADER = '# Written by holdfast service install for '

export interface ServiceDefinition {
  command: ServiceCommand
  /** The options of the command, with absolute paths. */
  args: string[]
  /** The absolute path of the `holdfast` command. */
  executable: string
  /** The absolute path of the configuration file. */
  configFile: string
  config: Config
  /** The state directory, if the command is `up`. */
  stateDir?: string
  user: string
  /** True if the service runs the steps of a host, such as stopping its database. */
  hasHostRole: boolean
  /** Variables that are not secret, such as PATH. */
  environment: Record<string, string>
}

/**
 * The hardening restricts the service's access to the system, but not to data: a reload can add a repository or a
 * source anywhere, and a restore must not be the first to find a path read-only. These common settings are left out on
 * purpose:
 *
 * - `PrivateTmp` would hide the sockets of restored instances from the user.
 * - `ProtectProc` would hide the servers that a restore in place must check for.
 * - `RestrictSUIDSGID` would fail the restore of files with those bits.
 * - `MemoryDenyWriteExecute` breaks the JIT compilers of Node and PostgreSQL.
 */
const HARDENING = [
  'NoNewPrivileges=yes',
  'ProtectSystem=full',
  'PrivateDevices=yes',
  'ProtectClock=yes',
  'ProtectControlGroups=yes',
  'ProtectHostname=yes',
  'ProtectKernelLogs=yes',
  'ProtectKernelModules=yes',
  'ProtectKernelTunables=yes',
  'LockPersonality=yes',
  'RestrictRealtime=yes',
  'RestrictAddressFamilies=AF_UNIX AF_INET AF_INET6 AF_NETLINK',
  'SystemCallArchitectures=native',
  'SystemCallFilter=@system-service',
  'SystemCallErrorNumber=EPERM',
]

/**
 * Workers need these namespaces and system calls for bubblewrap. Without capabilities, they can mount only inside their
 * own sandboxes.
 */
const SANDBOX_RIGHTS = ['RestrictNamespaces=user mnt pid net ipc', 'SystemCallFilter=@mount']

/** The directories that `ProtectSystem=full` makes read-only. */
const PROTECTED_DIRS = ['/etc', '/usr', '/boot']

/** Returns why the service cannot be hardened, or undefined if it can. */
export function findHardeningObstacle({ command, config, user, hasHostRole }: ServiceDefinition): string | undefined {
  if (command === 'serve') return undefined
  if (user === 'root') return hasHostRole ? 'it manages the servers of this host as root' : undefined
  return /[" /]sudo[" ]/.test(JSON.stringify(config)) ? 'the configuration has commands that use sudo' : undefined
}

/**
 * Returns the text of the unit file.
 *
 * @throws INPUT_INVALID if a path contains a line break.
 */
export function renderUnit(service: ServiceDefinition): string {
  const { command, args, executable, configFile, stateDir, user, environment } = service
  const commandLine = [executable, '--config', configFile, command, ...args].map((word) =>
    quote(word).replaceAll('$', () => '$$'),
  )
  const hardening = [
    ...HARDENING,
    ...(command === 'serve' ? ['RestrictNamespaces=yes'] : SANDBOX_RIGHTS),
    ...(user === 'root' ? [] : ['CapabilityBoundingSet=']),
    ...listWritableSystemDirs(service).map((dir) => `ReadWritePaths=${quote(`-${dir}`)}`),
  ]
  const lines = [
    `${UNIT_HEADER}${configFile}`,
    `# The next installation replaces this file. To change a setting: systemctl edit ${UNIT_NAMES[command]}`,
    '[Unit]',
    `Description=Holdfast ${command}`,
    'Wants=network-online.target',
    '# Backups that were missed while the machine was off start immediately.',
    'After=network-online.target remote-fs.target postgresql.service',
    'StartLimitIntervalSec=0',
    ...(stateDir ? [`RequiresMountsFor=${quote(stateDir)}`] : []),
    '',
    '[Service]',
    'Type=notify',
    'NotifyAccess=all',
    `User=${user}`,
    `WorkingDirectory=${dirname(configFile).replaceAll('%', '%%')}`,
    `ExecStart=${commandLine.join(' ')}`,
    ...Object.entries(environment).map(([name, value]) => `Environment=${quote(`${name}=${value}`)}`),
    `EnvironmentFile=-${ENVIRONMENT_FILE}`,
    `SyslogIdentifier=${UNIT_NAMES[command]}`,
    'Restart=always',
    'RestartSec=5',
    'TimeoutStartSec=300',
    'TimeoutStopSec=120',
    '# Restored instances and promoted databases must outlive a restart. Other child processes exit with the main process.',
    'KillMode=process',
    'OOMPolicy=continue',
    ...(findHardeningObstacle(service) ? [] : hardening),
    '',
    '[Install]',
    'WantedBy=multi-user.target',
  ]
  if (lines.some((line) => /[\r\n]/.test(line)))
    throw errors.inputInvalid('Cannot write a systemd unit: a path contains a line break', {
      next: 'rename that file or folder',
    })
  return `${lines.join('\n')}\n`
}

/** Quotes a word for a unit file, whose escapes include JSON's escapes. `%` would start a specifier. */
const quote = (word: string): string => (/^[\w/.,:=-]+$/.test(word) ? word : JSON.stringify(word).replaceAll('%', '%%'))

/** Returns the protected directories that contain the service's own files, a repository or the data of a source. */
function listWritableSystemDirs({ configFile, config, stateDir }: ServiceDefinition): string[] {
  const dirs = [
    dirname(configFile),
    dirname(config.access.tokensFile),
    dirname(config.access.sessionsDir),
    stateDir && dirname(stateDir),
  ]
  dirs.push(...config.access.restoreDirs)
  dirs.push(...Object.values(config.repositories).map(getLocalPath))
  for (const source of Object.values(config.sources)) {
    const { scratchDir, root, path, dataDir } = source as Partial<
      Record<'scratchDir' | 'root' | 'path' | 'dataDir', string>
    >
    // A restore in place stages the data next to the live data, so it needs the parent directory.
    dirs.push(scratchDir, ...[root, path, dataDir].flatMap((data) => (data ? [data, dirname(data)] : [])))
    if (root === '/') dirs.push(...PROTECTED_DIRS)
  }
  const isBelow = (dir: string, parent: string) => dir.startsWith(`${parent}/`)
  const needed = [...new Set(dirs)].flatMap((dir) =>
    dir && PROTECTED_DIRS.some((parent) => isBelow(`${dir}/`, parent)) ? dir : [],
  )
  // Each entry becomes a mount point, which a restore could not rename. Keep only the outermost directories.
  return needed.filter((dir) => !needed.some((parent) => isBelow(dir, parent)))
}
