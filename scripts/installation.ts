/** Builds the keys and the configuration file of an installation, for scripts and tests. */
import { writeFile } from 'node:fs/promises'
import { join } from 'node:path'
import { stringify } from 'yaml'
import { createSigner, generateSigningKey } from '../src/repository/catalog/signing.ts'
import { run } from '../src/util/process/run.ts'
import { findProgram } from './toolbox/find.ts'
import { initRepositories } from './toolbox/repositories.ts'

/** The sections of holdfast.yaml that name the keys. */
export type KeySections = Awaited<ReturnType<typeof createKeys>>['keys']

/** Writes `identity.txt` to `dir`. */
export async function createAgeIdentity(dir: string): Promise<{ identityFile: string; recipient: string }> {
  const [program, identityFile] = [findProgram('age-keygen'), join(dir, 'identity.txt')]
  await run({ program, args: ['-o', identityFile] })
  return { identityFile, recipient: (await run({ program, args: ['-y', identityFile] })).stdout.trim() }
}

/** Writes an identity and a signing key with the ID `test` to `dir`. `signer` writes records without a worker. */
export async function createKeys(dir: string) {
  const { identityFile, recipient } = await createAgeIdentity(dir)
  const signing = { keyId: 'test', ...generateSigningKey() }
  const privateKeyFile = join(dir, 'signing.pem')
  await writeFile(privateKeyFile, signing.privateKeyPem, { mode: 0o600 })
  const keys = {
    encryption: { recipients: [recipient], identityFile },
    signing: { keyId: signing.keyId, privateKeyFile, publicKeys: { test: signing.publicKey } },
  }
  return { keys, signer: createSigner(signing) }
}

/**
 * Writes `holdfast.yaml` to `dir`, initializes its repositories, and returns its path.
 *
 * @param sections - The top-level sections. The default repository is `hot`, a folder in `dir`.
 * @param keys - By default, new keys in `dir`.
 */
export async function writeInstallation(dir: string, sections: object, keys?: KeySections): Promise<string> {
  const file = join(dir, 'holdfast.yaml')
  const repositories = { hot: { type: 'folder', path: join(dir, 'hot') } }
  const config = { repositories, ...(keys ?? (await createKeys(dir)).keys), ...sections }
  await writeFile(file, stringify(config, { aliasDuplicateObjects: false }))
  return initRepositories(file)
}
