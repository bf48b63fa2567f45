/** Writes the files of a new installation: the configuration, the encryption identity and the signing key. */
import { mkdir, rm, stat, writeFile } from 'node:fs/promises'
import { basename, dirname, join, resolve } from 'node:path'
import { generateSigningKey } from '../../catalog/signing.ts'
import { DEFAULT_FILE } from '../../config/load.ts'
import { HoldfastError } from '../../core/errors.ts'
import { shellWord } from '../../core/shell.ts'
import { tryKeys } from '../../pipeline/try-keys.ts'
import { run } from '../../process/run.ts'
import type { FoundServer } from './look-at-server.ts'
import { EXAMPLE_SOURCE, nameSources, quotedPassword, sourcesYaml } from './sources.ts'
import { configTemplate } from './template.ts'
import { repositorySchema } from '../../config/schema/repositories.ts'
import { initRepository } from '../../storage/init-repository.ts'

export interface Initialised {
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

export interface Wanted {
  config: string
  /** The directory for the keys. Defaults to `keys` next to the configuration file. */
  keys?: string | undefined
}

interface Files {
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
export async function planFiles(wanted: Wanted): Promise<Files> {
  const config = resolve(wanted.config)
  const keys = resolve(wanted.keys ?? join(dirname(config), 'keys'))
  const [identityFile, signingKeyFile, passwordFile] = ['identity.txt', 'signing.pem', 'postgres-password'].map((name) => join(keys, name))
  const files = { config, keys, identityFile, signingKeyFile, passwordFile } as Files
  for (const file of [config, files.identityFile, files.signingKeyFile, files.passwordFile]) await requireAbsent(file)
  return files
}

/** Creates the keys, a folder repository and the configuration. If `server` is given, adds a source for each of its selected databases. */
export async function initialise(files: Files, server?: FoundServer): Promise<Initialised> {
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
  await writeNew(identityFile, identity, 0o600)
  await tryKeys([recipient], identityFile).catch(async (error: unknown) => {
    await rm(identityFile)
    throw error
  })
  await writeNew(signingKeyFile, privateKeyPem, 0o600)
  const password = server?.words['password']
  if (password !== undefined) await writeNew(passwordFile, quotedPassword(password), 0o600)
  const repositoryId = await initRepository(repositorySchema.parse({ type: 'folder', path: repository }))
  const template = configTemplate({
    ...{ folder: dirname(config), file: basename(config), recipient, identityFile, signingKeyFile, publicKey, keyId },
    repositoryId,
    sources: server ? sourcesYaml(server, databases, passwordFile) : EXAMPLE_SOURCE,
  })
  await writeNew(config, template, 0o644)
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
  const given = resolve(DEFAULT_FILE) === config ? '' : ` --config ${shellWord(config)}`
  // If Holdfast runs from a clone, `holdfast` may not be on PATH.
  const holdfast = process.env['HOLDFAST_COMMAND'] ?? 'holdfast'
  if (source === undefined) return [`Next: fill in ${config}, then run ${holdfast} doctor${given}`]
  return [
    'Next:',
    `  ${holdfast} dev${given}   # leave it running, and open a second terminal`,
    `  ${holdfast} backup ${source} --verify full${given}`,
  ]
}

async function requireAbsent(file: string): Promise<void> {
  const there = await stat(file).then(
    () => true,
    () => false,
  )
  if (there) throw existing(file)
}

/**
 * Writes a file that must not exist yet.
 *
 * @throws INPUT_INVALID if the file exists or cannot be written.
 */
export async function writeNew(file: string, text: string, mode: number): Promise<void> {
  await writeFile(file, text, { mode, flag: 'wx' }).catch((error: NodeJS.ErrnoException) => {
    if (error.code === 'EEXIST') throw existing(file)
    throw new HoldfastError('INPUT_INVALID', `Cannot write ${file}: ${error.message}`, { object: file, cause: error })
  })
}

function existing(file: string): HoldfastError {
  return new HoldfastError('INPUT_INVALID', `Cannot write ${file}: it already exists`, {
    object: file,
    next: 'choose other names: holdfast init --config <file> --keys <folder>',
  })
}
