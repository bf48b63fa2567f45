/** Reads a pgBackRest configuration file, and generates one from a manifest for a restore on another host. */
import { readFile, writeFile } from 'node:fs/promises'
import { errors } from '../../../core/errors.ts'
import type { EngineBackupReference } from '../../../core/records.ts'
import { changeOwner, makePostgresFolder, resolvePostgresUser } from '../../../postgres/instance.ts'
import type { EngineRepository } from '../engine.ts'

export type IniSections = Record<string, Record<string, string>>

/**
 * Parses the file into sections and keys.
 * @throws CONFIG_INVALID if the file cannot be read. The message contains no configuration values.
 */
export async function readPgbackrestConfig(file: string): Promise<IniSections> {
  const text = await readFile(file, 'utf8').catch((cause: unknown) => {
    throw errors.configInvalid(`Cannot read the pgBackRest configuration ${file}`, {
      object: file,
      cause,
      next: 'correct pgbackrestConfig of the source, or let the worker read the file',
    })
  })
  return parseIni(text)
}

export function parseIni(text: string): IniSections {
  const ini: IniSections = {}
  let section: Record<string, string> = {}
  for (const line of text.split('\n').map((each) => each.trim())) {
    const heading = /^\[(.+)\]$/.exec(line)
    const pair = /^([^#=]+?)\s*=\s*(.*)$/.exec(line)
    if (heading) section = ini[heading[1] as string] ??= {}
    else if (pair) section[pair[1] as string] = pair[2] as string
  }
  return ini
}

/** Returns the settings of a stanza. Its own section overrides the global section. */
export function getStanzaSettings(ini: IniSections, stanza: string): Record<string, string> {
  return { ...ini.global, ...ini[stanza] }
}

/** The `repo1-*` options that may be stored in a manifest. Other options may be secret or specific to the host. */
const PUBLIC_REPO_OPTIONS = [
  'type',
  'path',
  'cipher-type',
  's3-bucket',
  's3-endpoint',
  's3-region',
  's3-uri-style',
  's3-key-type',
  's3-role',
  'storage-host',
  'storage-port',
  'storage-verify-tls',
  'storage-ca-file',
  'azure-account',
  'azure-container',
  'azure-endpoint',
  'gcs-bucket',
  'gcs-endpoint',
  'host',
  'host-type',
  'host-port',
  'host-user',
]

/** Returns the non-secret options of the first repository, by their pgBackRest names. */
export function getPublicRepoOptions(settings: Record<string, string>): EngineRepository {
  const found = PUBLIC_REPO_OPTIONS.flatMap((name) => {
    const value = settings[`repo1-${name}`]
    return value === undefined ? [] : [[`repo1-${name}`, value]]
  })
  return { 'repo1-type': 'posix', 'repo1-path': '/var/lib/pgbackrest', ...Object.fromEntries(found) }
}

export interface RestoreConfigOptions {
  reference: EngineBackupReference
  /** Content of the artifact `passphrase`, if the recovery point has it. */
  passphrase?: string
  /** Options that override the manifest, such as credentials (`repo1-s3-key`), the path or the CA file. */
  settings?: Record<string, string>
  /** Directory for the configuration file, locks and logs. */
  dir: string
  osUser?: string | undefined
}

/**
 * Writes a pgBackRest configuration that can restore the recovery point on any host. The file has mode 0600 and belongs to the PostgreSQL
 * user.
 *
 * @returns The path of the file.
 * @throws KEY_MISSING if the repository is encrypted and no passphrase is given.
 */
export async function writeRestoreConfig({ reference, passphrase, settings, dir, osUser }: RestoreConfigOptions): Promise<string> {
  const repository = reference.repository as EngineRepository | undefined
  const cipher = repository?.['repo1-cipher-type'] ?? 'none'
  if (cipher !== 'none' && passphrase === undefined) {
    throw errors.keyMissing(`Cannot read ${reference.label}: its pgBackRest repository is encrypted, and there is no passphrase`, {
      object: reference.label,
      next: 'give the age identity that decrypts the artifact "passphrase" of the recovery point',
    })
  }
  const global = {
    'repo1-path': reference.repoPath,
    ...repository,
    ...(cipher === 'none' ? {} : { 'repo1-cipher-pass': passphrase as string }),
    ...settings,
    'lock-path': `${dir}/lock`,
    'log-path': `${dir}/log`,
    'log-level-file': 'off',
    'expire-auto': 'n',
  }
  const file = `${dir}/pgbackrest.conf`
  await makePostgresFolder(dir, osUser)
  const lines = Object.entries(global)
    .map(([key, value]) => `${key}=${value}\n`)
    .join('')
  await writeFile(file, `[global]\n${lines}\n[${reference.stanza}]\npg1-path=${dir}/none\n`, { mode: 0o600 })
  const user = resolvePostgresUser(osUser)
  if (user) await changeOwner(user, file)
  return file
}
