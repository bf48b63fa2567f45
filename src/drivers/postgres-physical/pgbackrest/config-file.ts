/** Reads a pgBackRest configuration file, and generates one from a manifest for a restore on another host. */
import { readFile, writeFile } from 'node:fs/promises'
import { text } from 'node:stream/consumers'
import { errors } from '../../../core/errors.ts'
import type { EngineBackupReference, Manifest } from '../../../core/records/schemas.ts'
import { giveToPostgres, makePostgresFolder } from '../../../postgres/instance/isolated-instance.ts'
import type { ArtifactSource } from '../../../repository/stream/artifact-source.ts'

type Settings = Record<string, string>

/**
 * Reads the settings of a stanza from a pgBackRest configuration file. The stanza's section overrides the global
 * section.
 * @throws CONFIG_INVALID if the file cannot be read. The message contains no configuration values.
 */
export async function readStanzaSettings(file: string, stanza: string): Promise<Settings> {
  const ini = await readFile(file, 'utf8').catch((cause: unknown) => {
    throw errors.configInvalid(`Cannot read the pgBackRest configuration ${file}`, {
      object: file,
      cause,
      next: 'correct pgbackrestConfig of the source, or let the worker read the file',
    })
  })
  const sections: Record<string, Settings> = {}
  let section: Settings = {}
  for (const line of ini.split('\n').map((each) => each.trim())) {
    const heading = /^\[(.+)\]$/.exec(line)
    const pair = /^([^#=]+?)\s*=\s*(.*)$/.exec(line)
    if (heading) section = sections[heading[1] as string] ??= {}
    else if (pair) section[pair[1] as string] = pair[2] as string
  }
  return { ...sections.global, ...sections[stanza] }
}

/**
 * The `repo1-*` options that may be stored in a manifest, by kind of storage. Other options may be secret or specific
 * to the host.
 */
const PUBLIC_REPO_OPTIONS = Object.values({
  general: ['type', 'path', 'cipher-type'],
  s3: ['s3-bucket', 's3-endpoint', 's3-region', 's3-uri-style', 's3-key-type', 's3-role'],
  objectStores: ['storage-host', 'storage-port', 'storage-verify-tls', 'storage-ca-file'],
  azure: ['azure-account', 'azure-container', 'azure-endpoint'],
  gcs: ['gcs-bucket', 'gcs-endpoint'],
  repositoryHost: ['host', 'host-type', 'host-port', 'host-user'],
}).flatMap((names) => names.map((name) => `repo1-${name}`))

/**
 * Returns the non-secret options of the first pgBackRest repository. With these options and the credentials, another
 * host can read the repository.
 */
export function getPublicRepoOptions(settings: Settings): Settings {
  const options = Object.entries(settings).filter(([name]) => PUBLIC_REPO_OPTIONS.includes(name))
  return { 'repo1-type': 'posix', 'repo1-path': '/var/lib/pgbackrest', ...Object.fromEntries(options) }
}

/**
 * Returns the manifest's reference to a backup in the pgBackRest repository.
 * @throws INTEGRITY if the manifest has none.
 */
export function getBackupReference({ id, reference }: Manifest): EngineBackupReference {
  if (reference) return reference
  throw errors.integrity(`the manifest of ${id} references no pgBackRest backup`, { object: id })
}

/**
 * Writes a pgBackRest configuration that can restore the recovery point on any host. The file has mode 0600 and belongs
 * to the PostgreSQL user. It is the only file that the passphrase is written to.
 *
 * @param dir - The directory for the configuration file, locks and logs.
 * @param overrides - Options that the manifest lacks or that override it, such as credentials (`repo1-s3-key`) or the
 *   CA file.
 * @returns The path of the file.
 * @throws KEY_MISSING if the repository is encrypted and the recovery point has no passphrase.
 */
export async function writeRestoreConfig(
  manifest: Manifest,
  artifacts: ArtifactSource,
  dir: string,
  overrides: Settings,
): Promise<string> {
  const { label, stanza, repoPath, repository } = getBackupReference(manifest)
  const settings: Settings = { 'repo1-path': repoPath, ...(repository as Settings | undefined) }
  if ((settings['repo1-cipher-type'] ?? 'none') !== 'none') {
    const passphrase = manifest.artifacts.find(({ role }) => role === 'passphrase')
    if (!passphrase)
      throw errors.keyMissing(
        `Cannot read ${label}: its pgBackRest repository is encrypted, and there is no passphrase`,
        {
          object: label,
          next: 'give the age identity that decrypts the artifact "passphrase" of the recovery point',
        },
      )
    settings['repo1-cipher-pass'] = await text(await artifacts.read(passphrase))
  }
  const isolation = {
    'lock-path': `${dir}/lock`,
    'log-path': `${dir}/log`,
    'log-level-file': 'off',
    'expire-auto': 'n',
  }
  const lines = Object.entries({ ...settings, ...overrides, ...isolation }).map(([key, value]) => `${key}=${value}\n`)
  const file = `${dir}/pgbackrest.conf`
  await makePostgresFolder(dir)
  await writeFile(file, `[global]\n${lines.join('')}\n[${stanza}]\npg1-path=${dir}/none\n`, { mode: 0o600 })
  await giveToPostgres(file)
  return file
}
