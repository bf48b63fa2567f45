/** Implements `doctor --bare`, which lists the keys, secrets, programs and services that a recovery from a total loss requires. */
import { isAccessiblePath } from '../../config/load.ts'
import type { Config } from '../../config/schema.ts'
import { isVerbatimKey } from '../../config/secrets.ts'
import { abbreviateRecipient } from '../../core/age-recipients.ts'
import { findBinDir } from '../../postgres/programs.ts'
import { findProgram } from '../../process/command.ts'
import { listRequiredQueues } from '../../status/task-queues.ts'
import { listRequiredTools } from './tools.ts'

export interface RecoveryPrerequisite {
  what: 'configuration' | 'key' | 'secret' | 'file' | 'repository' | 'program' | 'host' | 'service'
  name: string
  /** The configuration key or the purpose that requires it. */
  where: string
  /** Whether it is present on this machine. Undefined if that cannot be checked. */
  here?: boolean
}

/** Matches configuration keys whose value is the path of a file that a worker reads. */
const FILE_KEYS = /(File|Config)$/
/** The identity is listed separately with its recipients, and tokens can be recreated. */
const EXCLUDED_FILE_KEYS = ['encryption.identityFile', 'access.tokensFile']
const SECRET_REFERENCE = /\$\{(env|file):([^}]+)\}/g

/** Derives the prerequisites of a recovery from the configuration, and checks which of them exist on this machine. */
export async function listRecoveryPrerequisites(config: Config, configFile: string): Promise<RecoveryPrerequisite[]> {
  const prerequisites: RecoveryPrerequisite[] = [{ what: 'configuration', name: configFile, where: 'holdfast.yaml', here: true }]
  const { identityFile, breakGlass, recipients } = config.encryption
  prerequisites.push({
    what: 'key',
    name: `the age identity of one of ${[...recipients.map(abbreviateRecipient), ...(breakGlass ? [`${abbreviateRecipient(breakGlass)} (break glass)`] : [])].join(', ')}`,
    where: 'encryption',
    ...(identityFile !== undefined && { here: await isAccessiblePath(identityFile) }),
  })
  for (const [name, repository] of Object.entries(config.repositories)) {
    const place =
      repository.type === 's3'
        ? `bucket ${repository.bucket}`
        : `${repository.type === 'ssh' ? `${repository.host}:` : ''}${repository.path}`
    prerequisites.push({ what: 'repository', name: place, where: `repositories.${name}` })
  }
  await visitConfigStrings(config, '', async (path, value) => {
    for (const [, kind, name = ''] of value.matchAll(SECRET_REFERENCE)) {
      const here = kind === 'env' ? process.env[name] !== undefined : await isAccessiblePath(name)
      prerequisites.push({ what: 'secret', name: kind === 'env' ? `environment variable ${name}` : name, where: path, here })
    }
    if (FILE_KEYS.test(path) && !EXCLUDED_FILE_KEYS.includes(path))
      prerequisites.push({ what: 'file', name: value, where: path, here: await isAccessiblePath(value) })
  })
  const postgres = await findBinDir({ server: true }).catch(() => '')
  for (const [name, where] of listRequiredPrograms(config, postgres))
    prerequisites.push({ what: 'program', name, where, here: findProgram({ program: name }) !== undefined })
  for (const { roles } of listRequiredQueues(config)) {
    const host = /^host:(.*)$/.exec(roles)?.[1]
    if (host !== undefined) prerequisites.push({ what: 'host', name: host, where: `holdfast worker --roles ${roles}` })
  }
  prerequisites.push({
    what: 'service',
    name: `a Temporal server at ${config.temporal.address}, which may be new and empty`,
    where: 'temporal.address',
  })
  for (const name of Object.keys(config.sources))
    prerequisites.push({ what: 'service', name: `an empty system for ${name}`, where: `sources.${name}` })
  return prerequisites
}

/** Maps each required program to its purpose. */
function listRequiredPrograms(config: Config, postgres: string): Map<string, string> {
  const own = listUserPrograms(config).map(({ program, where }) => [program, where] as const)
  return new Map([...own, ...listRequiredTools(config, postgres).map(({ program, why }) => [program, why] as const)])
}

async function visitConfigStrings(value: unknown, path: string, visit: (path: string, value: string) => Promise<void>): Promise<void> {
  if (typeof value === 'string') return visit(path, value)
  if (typeof value !== 'object' || value === null) return
  for (const [key, inner] of Object.entries(value))
    if (!isVerbatimKey(key)) await visitConfigStrings(inner, path ? `${path}.${key}` : key, visit)
}

/** Formats one line per prerequisite, and marks the missing ones. */
export function formatRecoveryPrerequisites(found: readonly RecoveryPrerequisite[]): string[] {
  const width = Math.max(...found.map(({ what }) => what.length))
  return found.map(({ what, name, where, here }) => `${here === false ? 'MISSING ' : '        '}${what.padEnd(width)}  ${name}  (${where})`)
}

interface UserProgram {
  program: string
  /** The configuration key that names the program. */
  where: string
}

const COMMAND_KEYS = new Set([
  ...['start', 'stop', 'mask', 'unmask', 'isolate', 'readBack', 'release', 'running', 'run', 'check', 'command', 'provision', 'shell'],
  ...['capture', 'restore', 'verify', 'counts', 'fingerprint', 'destroy', 'openCheck'],
])

/**
 * Returns the program of each user-defined command in the configuration. Skips programs that contain a placeholder, and entries under
 * `checks`.
 */
function listUserPrograms(config: Config): UserProgram[] {
  return findUserPrograms(config, []).filter(({ program }) => !program.includes('{'))
}

function findUserPrograms(value: unknown, at: string[]): UserProgram[] {
  const where = at.join('.')
  const [key = '', parentKey] = at.toReversed()
  if (typeof value === 'string') return parentKey === 'programs' ? [{ program: value, where }] : []
  if (typeof value !== 'object' || value === null || key === 'checks') return []
  const [program]: unknown[] = Array.isArray(value) && COMMAND_KEYS.has(key) ? value : []
  if (typeof program === 'string') return [{ program, where }]
  return Object.entries(value).flatMap(([inner, of]) => findUserPrograms(of, [...at, inner]))
}
