/**
 * Implements `doctor --bare`, which lists the keys, secrets, programs and services that a recovery from a total loss
 * requires.
 */
import { type Config, configSchema } from '../../config/schema.ts'
import { listWrittenSources } from '../../config/discovery/server-sources.ts'
import { abbreviateRecipient } from '../../core/format.ts'
import type { RequiredProgram } from '../../driver-kit/driver.ts'
import { findBinDir } from '../../postgres/programs.ts'
import { findProgram } from '../../util/process/command.ts'
import { isAccessiblePath } from '../../util/filesystem/missing-files.ts'
import { listRequiredQueues } from '../../temporal/task-queues.ts'
import { listRequiredTools } from './tools.ts'
import { isFile, isVerbatim, listSettings, type SettingKind } from '../../util/settings/setting-kinds.ts'
import { formatRepositoryLocation } from '../../repository/stores/registry.ts'

export interface RecoveryPrerequisite {
  kind: 'configuration' | 'key' | 'secret' | 'file' | 'repository' | 'program' | 'host' | 'service'
  name: string
  /** Why a recovery needs this item: the configuration key that refers to it, or a short description of its use. */
  usedBy: string
  /** True if the prerequisite is present on this machine. Undefined if its presence cannot be checked. */
  isPresent?: boolean
}

const SECRET_REFERENCE = /\$\{(env|file):([^}]+)\}/g

/** Matches the paths of certificates and other files in a PostgreSQL connection string. */
export const CONNECTION_FILE = /(?<=\b(?:sslrootcert|sslcert|sslkey|sslcrl|passfile)='?)\/[^\s'&]+/g

/** An environment variable, a file with a secret, or another file that a setting refers to. */
interface ReferencedItem {
  kind: 'env' | 'secret' | 'file'
  name: string
  /** The dotted path of the setting. */
  setting: string
  settingKind?: SettingKind
}

/** Lists the environment variables and the files that a configuration refers to. */
export function listSecretsAndFiles(config: Config): ReferencedItem[] {
  return listSettings(configSchema, { ...config, sources: listWrittenSources(config) }).flatMap(
    ({ at, kind: settingKind, value }) => {
      if (isVerbatim(settingKind)) return []
      const toItem = (kind: ReferencedItem['kind'], name: string) => ({
        kind,
        name,
        setting: at.join('.'),
        settingKind,
      })
      const secrets = Array.from(value.matchAll(SECRET_REFERENCE), ([, scheme, name = '']) =>
        toItem(scheme === 'env' ? 'env' : 'secret', name),
      )
      const files = isFile(settingKind) ? [value] : (value.match(CONNECTION_FILE) ?? [])
      return [...secrets, ...files.map((name) => toItem('file', name))]
    },
  )
}

/** Derives the prerequisites of a recovery from the configuration, and checks which of them exist on this machine. */
export async function listRecoveryPrerequisites(config: Config, configFile: string): Promise<RecoveryPrerequisite[]> {
  const prerequisites: RecoveryPrerequisite[] = []
  const add = (kind: RecoveryPrerequisite['kind'], name: string, usedBy: string, isPresent?: boolean) =>
    prerequisites.push({ kind, name, usedBy, isPresent })
  add('configuration', configFile, 'holdfast.yaml', true)

  const { identityFile, breakGlass, recipients } = config.encryption
  const keys = [
    ...recipients.map(abbreviateRecipient),
    ...(breakGlass ? [`${abbreviateRecipient(breakGlass)} (break glass)`] : []),
  ]
  const hasIdentity = identityFile === undefined ? undefined : await isAccessiblePath(identityFile)
  add('key', `the age identity of one of ${keys.join(', ')}`, 'encryption', hasIdentity)
  for (const [name, repository] of Object.entries(config.repositories))
    add('repository', formatRepositoryLocation(repository), `repositories.${name}`)

  for (const { kind, name, setting } of listSecretsAndFiles(config)) {
    if (kind === 'env') add('secret', `environment variable ${name}`, setting, process.env[name] !== undefined)
    // The age identity has its own entry above.
    else if (setting !== 'encryption.identityFile') add(kind, name, setting, await isAccessiblePath(name))
  }

  const postgres = await findBinDir({ server: true }).catch(() => '')
  const programs = [...listUserPrograms(config), ...(await listRequiredTools(config, postgres))]
  for (const [program, purpose] of new Map(programs.map(({ program, purpose }) => [program, purpose])))
    add('program', program, purpose, findProgram({ program }) !== undefined)

  for (const { roles } of listRequiredQueues(config))
    if (roles.startsWith('host:')) add('host', roles.slice('host:'.length), `holdfast worker --roles ${roles}`)
  add('service', `a Temporal server at ${config.temporal.address}, which may be new and empty`, 'temporal.address')
  for (const name of Object.keys(listWrittenSources(config)))
    add('service', `an empty system for ${name}`, `sources.${name}`)
  return prerequisites
}

/** Formats one line per prerequisite, and marks the missing ones. */
export function formatRecoveryPrerequisites(found: readonly RecoveryPrerequisite[]): string[] {
  const width = Math.max(...found.map(({ kind }) => kind.length))
  const marker = (isPresent?: boolean) => (isPresent === false ? 'MISSING' : '').padEnd(8)
  return found.map(
    ({ kind, name, usedBy, isPresent }) => `${marker(isPresent)}${kind.padEnd(width)}  ${name}  (${usedBy})`,
  )
}

/**
 * Lists the programs that a configuration names. Skips verification checks, and program names that contain a
 * `{placeholder}`.
 */
function listUserPrograms(config: Config): RequiredProgram[] {
  return listSettings(configSchema, config).flatMap(({ at, kind, value: program }) => {
    if (program.includes('{')) return []
    if (kind === 'command' && at.at(-1) === 0) return [{ program, purpose: at.slice(0, -1).join('.') }]
    return kind === 'program' ? [{ program, purpose: at.join('.') }] : []
  })
}
