/**
 * Generates the secrets of the docker-compose.yml sample into a volume on first start, so that the project contains no secrets. Usage:
 * `node scripts/compose/keys.ts /keys`
 */
import { randomBytes } from 'node:crypto'
import { existsSync } from 'node:fs'
import { chmod, mkdir, rename, rm, writeFile } from 'node:fs/promises'
import { join } from 'node:path'
import { generateSigningKey } from '../../src/repository/catalog/signing.ts'
import { run } from '../../src/process/run.ts'
import { createCertificate } from '../toolbox/certificate.ts'
import { findProgram } from '../toolbox/find.ts'
import { sampleConfig } from './sample-config.ts'

/**
 * Generates the keys, passwords and holdfast.yaml of the Docker Compose sample in the directory `<folder>/made`, and returns its path. The
 * directory is created atomically. An existing directory is left unchanged.
 */
export async function generateSampleKeys(folder: string, names = ['DNS:s3', 'DNS:localhost', 'IP:127.0.0.1']): Promise<string> {
  const keysDir = join(folder, 'made')
  if (existsSync(keysDir)) return keysDir
  const staging = join(folder, 'making')
  await rm(staging, { recursive: true, force: true })
  await mkdir(join(staging, 'tls'), { recursive: true })
  const secret = (name: string, value: string) => writeFile(join(staging, name), value, { mode: 0o600 })

  await createCertificate(join(staging, 'tls'), names)
  const identity = join(staging, 'identity.txt')
  await run({ program: findProgram('age-keygen'), args: ['-o', identity] })
  const recipient = (await run({ program: findProgram('age-keygen'), args: ['-y', identity] })).stdout.trim()
  const signing = generateSigningKey()
  const password = randomBytes(24).toString('hex')
  await secret('signing.pem', signing.privateKeyPem)
  await secret('s3-access-key', `sample-${randomBytes(4).toString('hex')}`)
  await secret('s3-secret-key', randomBytes(24).toString('hex'))
  await secret('pg-password', password)
  await secret('pgbackrest-passphrase', randomBytes(24).toString('hex'))
  await secret('connection', `host=east port=5432 user=postgres dbname=shop password=${password}`)
  await writeFile(join(staging, 'holdfast.yaml'), sampleConfig({ keys: keysDir, recipient, publicKey: signing.publicKey }))
  // The PostgreSQL OS user may traverse the directories to read the CA certificate, but cannot read the secrets.
  for (const [path, mode] of [
    [staging, 0o711],
    [join(staging, 'tls'), 0o711],
    [join(staging, 'tls', 'ca.pem'), 0o644],
    [join(staging, 'tls', 'ca.key'), 0o600],
  ] as const)
    await chmod(path, mode)
  await rename(staging, keysDir)
  return keysDir
}

if (import.meta.main) {
  const [folder = '/keys'] = process.argv.slice(2)
  process.stdout.write(`keys and holdfast.yaml are in ${await generateSampleKeys(folder)}\n`)
}
