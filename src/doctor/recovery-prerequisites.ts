/** Implements `doctor --bare`, which lists the keys, secrets, programs and services that a recovery from a total loss requires. */
import type { Config, RepositoryConfig } from '../config/schema.ts'
import { abbreviateRecipient } from '../core/format.ts'
import type { RequiredProgram } from '../driver-kit/driver.ts'
import { findBinDir } from '../postgres/programs.ts'
import { findProgram } from '../process/command.ts'
import { isAccessiblePath } from '../filesystem/missing-files.ts'
import { listRequiredQueues } from '../temporal/task-queues.ts'
import { iterateStrings } from './keys-and-secrets.ts'
import { listRequiredTools } from './tools.ts'

export interface RecoveryPrerequisite {
  kind: 'configuration' | 'key' | 'secret' | 'file' | 'repository' | 'program' | 'host' | 'service'
  name: string
  /** Why a recovery needs this item: the configuration key that refers to it, or a short description of its use. */
  usedBy: string
  /** True if the prerequisite is present on this machine. Undefined if its presence cannot be checked. */
  isPresent?: boolean
}

/** Matches configuration keys whose value is the path of a file that a worker reads. */
const FILE_KEYS = /(File|Config)$|^servers\.[^.]+\.sqlFiles\./
/**
 * Configuration keys to omit from the list of files needed for disaster recovery. The age identity file is reported in its own entry, and
 * the access tokens file can be recreated.
 */
const EXCLUDED_FILE_KEYS = ['encryption.identityFile', 'access.tokensFile']
const SECRET_REFERENCE = /\$\{(env|file):([^}]+)\}/g

/** Matches the paths of certificates and other files in a PostgreSQL connection string. */
export const CONNECTION_FILE = /(?<=\b(?:sslrootcert|sslcert|sslkey|sslcrl|passfile)='?)\/[^\s'&]+/g

/** Lists the environment variables and the files that a configuration refers to. `setting` is a dotted path. */
export function listSecretsAndFiles(config: Config): { kind: 'env' | 'secret' | 'file'; name: string; setting: string }[] {
  return [...iterateStrings(config)].flatMap(({ path: setting, value }) => [
    ...Array.from(value.matchAll(SECRET_REFERENCE), ([, scheme, name = '']) => ({
      kind: scheme === 'env' ? ('env' as const) : ('secret' as const),
      name,
      setting,
    })),
    ...(FILE_KEYS.test(setting) ? [value] : (value.match(CONNECTION_FILE) ?? [])).map((name) => ({ kind: 'file' as const, name, setting })),
  ])
}

/** Derives the prerequisites of a recovery from the configuration, and checks which of them exist on this machine. */
export async function listRecoveryPrerequisites(config: Config, configFile: string): Promise<RecoveryPrerequisite[]> {
  const prerequisites: RecoveryPrerequisite[] = []
  const add = (kind: RecoveryPrerequisite['kind'], name: string, usedBy: string, isPresent?: boolean) =>
    prerequisites.push({ kind, name, usedBy, isPresent })
  add('configuration', configFile, 'holdfast.yaml', true)

  const { identityFile, breakGlass, recipients } = config.encryption
  const keys = [...recipients.map(abbreviateRecipient), ...(breakGlass ? [`${abbreviateRecipient(breakGlass)} (break glass)`] : [])]
  const hasIdentity = identityFile === undefined ? undefined : await isAccessiblePath(identityFile)
  add('key', `the age identity of one of ${keys.join(', ')}`, 'encryption', hasIdentity)
  for (const [name, repository] of Object.entries(config.repositories))
    add('repository', describeLocation(repository), `repositories.${name}`)

  for (const { kind, name, setting } of listSecretsAndFiles(config)) {
    if (kind === 'env') add('secret', `environment variable ${name}`, setting, process.env[name] !== undefined)
    else if (!EXCLUDED_FILE_KEYS.includes(setting)) add(kind, name, setting, await isAccessiblePath(name))
  }

  const postgres = await findBinDir({ server: true }).catch(() => '')
  const programs = [...findUserPrograms(config, []), ...(await listRequiredTools(config, postgres))]
  for (const [program, purpose] of new Map(programs.map(({ program, purpose }) => [program, purpose])))
    add('program', program, purpose, findProgram({ program }) !== undefined)

  for (const { roles } of listRequiredQueues(config))
    if (roles.startsWith('host:')) add('host', roles.slice('host:'.length), `holdfast worker --roles ${roles}`)
  add('service', `a Temporal server at ${config.temporal.address}, which may be new and empty`, 'temporal.address')
  for (const name of Object.keys(config.sources)) add('service', `an empty system for ${name}`, `sources.${name}`)
  return prerequisites
}

function describeLocation(repository: RepositoryConfig): string {
  if (repository.type === 's3') return `bucket ${repository.bucket}`
  if (repository.type === 'azure') return `container ${repository.container} of the Azure account ${repository.account}`
  return repository.type === 'ssh' ? `${repository.host}:${repository.path}` : repository.path
}

/** Formats one line per prerequisite, and marks the missing ones. */
export function formatRecoveryPrerequisites(found: readonly RecoveryPrerequisite[]): string[] {
  const width = Math.max(...found.map(({ kind }) => kind.length))
  const marker = (isPresent?: boolean) => (isPresent === false ? 'MISSING' : '').padEnd(8)
  return found.map(({ kind, name, usedBy, isPresent }) => `${marker(isPresent)}${kind.padEnd(width)}  ${name}  (${usedBy})`)
}

const COMMAND_KEYS = new Set([
  ...['start', 'stop', 'mask', 'unmask', 'isolate', 'release', 'running', 'run', 'check', 'command', 'provision', 'shell'],
  ...['backup', 'restore', 'verify', 'counts', 'fingerprint', 'cleanup', 'openCheck'],
])

/**
 * Returns the programs that the commands in a configuration value run, searching the value recursively. `path` is the value's key path.
 * Skips verification checks, and program names that contain a `{placeholder}`.
 */
function findUserPrograms(value: unknown, path: string[]): RequiredProgram[] {
  const [key = '', parentKey] = path.toReversed()
  const toPrograms = (program: string) => (program.includes('{') ? [] : [{ program, purpose: path.join('.') }])
  if (typeof value === 'string') return parentKey === 'programs' ? toPrograms(value) : []
  if (typeof value !== 'object' || value === null || key === 'checks') return []
  if (Array.isArray(value) && COMMAND_KEYS.has(key) && typeof value[0] === 'string') return toPrograms(value[0])
  return Object.entries(value).flatMap(([name, inner]) => findUserPrograms(inner, [...path, name]))
}
