/** Writes the files of a new installation: the configuration, the encryption identity and the signing key. */
import { mkdir, rm, stat, writeFile } from 'node:fs/promises'
import { basename, dirname, join, resolve } from 'node:path'
import { generateSigningKey } from '../../catalog/signing.ts'
import { DEFAULT_CONFIG_FILE } from '../../config/load.ts'
import { HoldfastError } from '../../core/errors.ts'
import { quoteShellArg } from '../../core/shell.ts'
import { checkAgeKeys } from '../../pipeline/try-keys.ts'
import { run } from '../../process/run.ts'
import type { DiscoveredServer } from './look-at-server.ts'
import { EXAMPLE_SOURCE, nameSources, escapePassword, renderSourcesYaml } from './sources.ts'
import { renderConfigTemplate } from './template.ts'
import { repositorySchema } from '../../config/schema/repositories.ts'
import { initRepository } from '../../storage/init-repository.ts'

export interface InitResult {
  config: string
  /** The folder of the repository. If it already had an ID, that ID is kept. */
  repository: string
  repositoryId: string
  identityFile: string
  signingKeyFile: string
  /** Set if the connection has a password. */
  passwordFile?: string
  recipient: string
  publicKey: string
  /** The databases that are backed up, with the names of their sources. */
  sources: { source: string; database: string }[]
  keepSafe: string[]
  next: string[]
}

export interface InitPathOptions {
  config: string
  /** The directory for the keys. Defaults to `keys` next to the configuration file. */
  keys?: string | undefined
}

interface InitPaths {
  config: string
  keys: string
  identityFile: string
  signingKeyFile: string
  passwordFile: string
}

/**
 * Resolves the paths of the files that `init` writes.
 *
 * @throws INPUT_INVALID if any of the files exists.
 */
export async function planInitPaths(options: InitPathOptions): Promise<InitPaths> {
  const config = resolve(options.config)
  const keys = resolve(options.keys ?? join(dirname(config), 'keys'))
  const [identityFile, signingKeyFile, passwordFile] = ['identity.txt', 'signing.pem', 'postgres-password'].map((name) => join(keys, name))
  const files = { config, keys, identityFile, signingKeyFile, passwordFile } as InitPaths
  for (const file of [config, files.identityFile, files.signingKeyFile, files.passwordFile]) await requireAbsent(file)
  return files
}

/** Creates the keys, a folder repository and the configuration. If `server` is given, adds a source for each of its selected databases. */
export async function createInstallation(files: InitPaths, server?: DiscoveredServer): Promise<InitResult> {
  const { config, keys, identityFile, signingKeyFile, passwordFile } = files
  const identity = (await run({ program: 'age-keygen', args: [] })).stdout
  const recipient = /public key: (age1\w+)/.exec(identity)?.[1]
  if (!recipient) throw new HoldfastError('PROCESS_FAILED', 'age-keygen printed no public key', { object: 'age-keygen' })
  const { privateKeyPem, publicKey } = generateSigningKey()
  const databases = nameSources(server?.databases ?? [])
  const keyId = `key-${new Date().getUTCFullYear()}`

  await mkdir(dirname(config), { recursive: true })
  const repository = join(dirname(config), 'repository')
  await mkdir(repository, { recursive: true, mode: 0o700 })
  await mkdir(keys, { recursive: true, mode: 0o700 })
  await writeNewFile(identityFile, identity, 0o600)
  await checkAgeKeys([recipient], identityFile).catch(async (error: unknown) => {
    await rm(identityFile)
    throw error
  })
  await writeNewFile(signingKeyFile, privateKeyPem, 0o600)
  const password = server?.words['password']
  if (password !== undefined) await writeNewFile(passwordFile, escapePassword(password), 0o600)
  const repositoryId = await initRepository(repositorySchema.parse({ type: 'folder', path: repository }))
  const template = renderConfigTemplate({
    ...{ folder: dirname(config), file: basename(config), recipient, identityFile, signingKeyFile, publicKey, keyId },
    repositoryId,
    sources: server ? renderSourcesYaml(server, databases, passwordFile) : EXAMPLE_SOURCE,
  })
  await writeNewFile(config, template, 0o644)
  return {
    ...{ config, repository, repositoryId, identityFile, signingKeyFile, recipient, publicKey },
    ...(password !== undefined && { passwordFile }),
    sources: databases.map(({ source, name }) => ({ source, database: name })),
    keepSafe: [
      'Keep copies of these somewhere else, but not with the backups:',
      `  ${identityFile}: without it nobody can read the backups`,
      `  the public key ${keyId}=${publicKey}: it tells your backups from forged ones`,
      `Keep ${signingKeyFile} secret: with it, backups can be forged. If it is lost, make a new one`,
    ],
    next: nextSteps(config, databases[0]?.source),
  }
}

function nextSteps(config: string, source: string | undefined): string[] {
  const configFlag = resolve(DEFAULT_CONFIG_FILE) === config ? '' : ` --config ${quoteShellArg(config)}`
  // If Holdfast runs from a clone, `holdfast` may not be on PATH.
  const holdfast = process.env['HOLDFAST_COMMAND'] ?? 'holdfast'
  if (source === undefined) return [`Next: fill in ${config}, then run ${holdfast} doctor${configFlag}`]
  return [
    'Next:',
    `  ${holdfast} dev${configFlag}   # leave it running, and open a second terminal`,
    `  ${holdfast} backup ${source} --verify full${configFlag}`,
  ]
}

async function requireAbsent(file: string): Promise<void> {
  const exists = await stat(file).then(
    () => true,
    () => false,
  )
  if (exists) throw fileExistsError(file)
}

/**
 * Writes a file that must not exist yet.
 *
 * @throws INPUT_INVALID if the file exists or cannot be written.
 */
export async function writeNewFile(file: string, text: string, mode: number): Promise<void> {
  await writeFile(file, text, { mode, flag: 'wx' }).catch((error: NodeJS.ErrnoException) => {
    if (error.code === 'EEXIST') throw fileExistsError(file)
    throw new HoldfastError('INPUT_INVALID', `Cannot write ${file}: ${error.message}`, { object: file, cause: error })
  })
}

function fileExistsError(file: string): HoldfastError {
  return new HoldfastError('INPUT_INVALID', `Cannot write ${file}: it already exists`, {
    object: file,
    next: 'choose other names: holdfast init --config <file> --keys <folder>',
  })
}
