/** Collects the configuration and the keys, and writes them to a recovery kit. */
import { readFile, rm } from 'node:fs/promises'
import { basename, dirname, relative, resolve } from 'node:path'
import { isDeepStrictEqual } from 'node:util'
import { writeNewFile } from '../../util/filesystem/new-file.ts'
import { listRecipients, openSigner, readKeyFile } from '../../repository/key-files.ts'
import { readConfigFile } from '../../config/read-file.ts'
import { type Config, repositorySchema } from '../../config/schema.ts'
import { errors, hasErrorCode, messageOf } from '../../core/errors.ts'
import type { Warning } from '../../core/warnings.ts'
import { checkAgeKeys } from '../../repository/stream/artifact-sink.ts'
import { ensureBackupPrograms } from '../../util/programs/required-programs.ts'
import type { OpenedServices } from '../../history/opened-services.ts'
import { fingerprintInstallation } from '../../monitoring/status/recovery-kit.ts'
import { listSecretsAndFiles } from '../../monitoring/doctor/recovery-prerequisites.ts'
import { encryptKit, openKit, type RecoveryKit } from './kit-file.ts'
import { isInFolder } from './unpack.ts'
import { isCredential, listSettings } from '../../util/settings/setting-kinds.ts'
import { locateRepository } from '../../repository/stores/registry.ts'

/** Matches the settings without which the backups cannot be read or continued. */
const ESSENTIAL_SETTING = /^(encryption|signing|repositories)\./

/**
 * `askPassphrase` is called only after the keys have passed their checks. `file` defaults to a dated name in the
 * current folder.
 */
interface KitExport {
  configFile: string
  file?: string
  askPassphrase(): Promise<string>
}

/**
 * Writes a kit, opens it again, and records its fingerprint in each repository.
 *
 * @throws KEY_MISSING if the configured identity does not decrypt the backups.
 * @throws INPUT_INVALID if the file exists.
 */
export async function exportKit(services: OpenedServices, config: Config, options: KitExport) {
  await requireMatchingKeys(config)
  const { kit, warnings } = await collectKit(config, resolve(options.configFile))
  const file = resolve(options.file ?? `holdfast-kit-${kit.createdAt.slice(0, 19).replaceAll(/[-:]/g, '')}.age`)
  const passphrase = await options.askPassphrase()
  await writeNewFile(file, await encryptKit(kit, passphrase), 0o600, 'choose another name: holdfast keys export <file>')
  try {
    if (!isDeepStrictEqual(await openKit(file, passphrase), kit))
      throw errors.integrity(`${file} changed on disk`, { object: file })
  } catch (error) {
    await rm(file)
    throw error
  }
  const fingerprint = await fingerprintInstallation(config)
  // An incomplete kit does not end the reminder.
  for (const name of warnings.length > 0 ? [] : Object.keys(config.repositories)) {
    try {
      await (await services.catalog(name)).recordKit({ createdAt: kit.createdAt, ...fingerprint })
    } catch (error) {
      warnings.push({
        id: 'not-recorded',
        message: `the status may still ask for a kit, because ${name} did not record this one: ${messageOf(error)}`,
      })
    }
  }
  return { file, kit, warnings }
}

async function requireMatchingKeys({ encryption, signing }: Config): Promise<void> {
  const { identityFile } = encryption
  const next = 'set encryption.identityFile to the identity of a recipient, or export on a machine that has it'
  if (!identityFile) throw errors.keyMissing('Cannot export a kit: this configuration has no age identity', { next })
  await readKeyFile('identity', identityFile)
  await ensureBackupPrograms()
  await checkAgeKeys(listRecipients(encryption), identityFile).catch((cause: unknown) => {
    if (!hasErrorCode(cause, 'PROCESS_FAILED')) throw cause
    const message = `Cannot export a kit: ${identityFile} does not decrypt for encryption.recipients: ${cause.message}`
    throw errors.keyMissing(message, { object: identityFile, next, cause })
  })
  await openSigner(signing)
}

/**
 * Collects the keys, the repositories' secrets, and the files that the configuration names in its own folder or in the
 * identity's folder.
 */
async function collectKit(config: Config, configFile: string): Promise<{ kit: RecoveryKit; warnings: Warning[] }> {
  const folder = dirname(configFile)
  const ownFolders = [folder, dirname(config.encryption.identityFile ?? configFile)]
  const files: RecoveryKit['files'] = []
  const notHeld: string[] = []
  const warnings: Warning[] = []
  for (const [origin, uses] of Map.groupBy(listSecretsAndFiles(config), ({ kind, name }) =>
    kind === 'env' ? `env:${name}` : name,
  )) {
    const variable = /^env:(.*)/.exec(origin)?.[1]
    const isEssential = uses.some(({ setting }) => ESSENTIAL_SETTING.test(setting))
    const isOwn =
      ownFolders.some((own) => isInFolder(own, origin)) ||
      uses.some(({ settingKind }) => settingKind === 'programConfig')
    const content = variable ? isEssential && process.env[variable] : (isEssential || isOwn) && (await readText(origin))
    const description = `${variable ? `the environment variable ${variable}` : origin} (${uses[0]?.setting})`
    const name = isInFolder(folder, origin)
      ? relative(folder, origin)
      : `keys/${files.length}-${basename(variable ?? origin)}`
    if (content) files.push({ name, origin, content })
    else notHeld.push(description)
    if (!content && isEssential)
      warnings.push({ id: 'left-out', message: `cannot read ${description}. Make it available, and export again` })
  }
  for (const [name, repository] of Object.entries(config.repositories)) {
    const { localPath, sshHost } = locateRepository(repository)
    const hasLogin = localPath || listSettings(repositorySchema, repository).some(({ kind }) => isCredential(kind))
    if (!hasLogin) notHeld.push(`the login for the repository ${name}, which comes from this machine's environment`)
    if (sshHost && !('knownHostsFile' in repository && repository.knownHostsFile))
      notHeld.push(`the SSH host key of the repository ${name}`)
  }
  for (const [name, [program]] of Object.entries(config.secretCommands ?? {}))
    notHeld.push(`the program ${program} and its login (secretCommands.${name})`)
  const createdAt = new Date().toISOString()
  const text = await readConfigFile(configFile)
  return { kit: { format: 'holdfast/kit/v1', createdAt, configFile, config: text, files, notHeld }, warnings }
}

/** Returns undefined if the file is unreadable or not UTF-8. */
const readText = (file: string): Promise<string | undefined> =>
  readFile(file)
    .then((bytes) => new TextDecoder('utf-8', { fatal: true, ignoreBOM: true }).decode(bytes))
    .catch(() => undefined)
