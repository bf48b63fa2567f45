/** Recovers from a kit after the key of the store has changed. */
import { mkdir, readFile, rm, writeFile } from 'node:fs/promises'
import { join } from 'node:path'
import { afterAll, beforeAll, expect, test } from 'vitest'
import { parse } from 'yaml'
import { createAccessibleTempDir } from '../../scripts/toolbox/postgres.ts'
import { type S3Server, startS3 } from '../../scripts/toolbox/s3.ts'
import { answer, holdfast, OWN_PROCESS } from '../support/cli.ts'

const FORMER = { accessKeyId: 'former', secretAccessKey: 'former-secret' }
const CURRENT = { accessKeyId: 'current', secretAccessKey: 'current-secret' }
const UNCHECKED = /rights are unchecked.*holdfast doctor/

let dir: string
let s3: S3Server
let recoveries = 0
const at = (path: string) => join(dir, path)
const reference = (key: string) => `\${file:${at(`secrets/${key}`)}}`

async function writeSecrets(credentials: Record<string, string>): Promise<void> {
  await rm(at('secrets'), { recursive: true, force: true })
  await mkdir(at('secrets'))
  for (const [key, value] of Object.entries(credentials)) await writeFile(at(`secrets/${key}`), value)
}

/** Recovers into a new folder. Returns the output, and the recovered configuration. */
async function recover(env: Record<string, string> = {}, ...options: string[]) {
  const into = at(`new-${++recoveries}`)
  const args = ['recover', at('kit.age'), '--into', into, '--passphrase-file', at('passphrase'), ...options]
  const { stdout, stderr } = await holdfast(args, {
    ...OWN_PROCESS,
    AWS_ACCESS_KEY_ID: '',
    AWS_SECRET_ACCESS_KEY: '',
    ...env,
  })
  const { repositories, encryption } = parse(await readFile(join(into, 'holdfast.yaml'), 'utf8'))
  return { into, output: stdout + stderr, repository: Object.values(repositories)[0], encryption }
}

beforeAll(async () => {
  dir = await createAccessibleTempDir('hf-kit-')
  s3 = await startS3({ dir: at('s3'), tls: false, credentials: FORMER })
  await s3.createBucket('backups')
  await writeSecrets(FORMER)
  await writeFile(at('passphrase'), 'correct horse battery')
  const config = ['--config', at('old/holdfast.yaml')]
  const settings = [`endpoint=${s3.endpoint}`, ...Object.keys(FORMER).map((key) => `${key}='${reference(key)}'`)]
  await answer([
    ...config,
    'init',
    '--no-connection',
    '--repository',
    's3://backups/shop',
    ...settings.flatMap((setting) => ['--setting', setting]),
  ])
  await answer([...config, 'keys', 'export', at('kit.age'), '--passphrase-file', at('passphrase')])
})
afterAll(async () => {
  await s3?.stop()
  await rm(dir, { recursive: true, force: true })
})

test("keeps the kit's key while the store accepts it, whatever other key is present", async () => {
  const variables = { AWS_ACCESS_KEY_ID: FORMER.accessKeyId, AWS_SECRET_ACCESS_KEY: FORMER.secretAccessKey }
  for (const present of [FORMER, CURRENT]) {
    await writeSecrets(present)
    const { into, output, repository } = await recover(variables)
    expect(output).not.toMatch(/cannot read the repository|credentials/)
    expect(repository).toMatchObject({ accessKeyId: expect.stringContaining(into) })
  }
})

test('says that the rights of a key that the user names are unchecked', async () => {
  const { repositories } = parse(await readFile(at('old/holdfast.yaml'), 'utf8'))
  const { output } = await recover(
    {
      AWS_ACCESS_KEY_ID: FORMER.accessKeyId,
      AWS_SECRET_ACCESS_KEY: FORMER.secretAccessKey,
      AWS_ENDPOINT_URL: s3.endpoint,
    },
    ...['--repository', `${Object.keys(repositories)[0]}=s3://backups/shop`],
  )
  expect(output).not.toContain('cannot read the repository')
  expect(output).toMatch(UNCHECKED)
})

test("uses the present key after a rotation, and keeps the kit's key for decryption", async () => {
  await s3.stop()
  s3 = await startS3({ dir: at('s3'), tls: false, port: s3.port, credentials: CURRENT })
  const { into, output, repository, encryption } = await recover()
  expect(output).not.toContain('cannot read the repository')
  expect(repository).toMatchObject({ secretAccessKey: reference('secretAccessKey') })
  expect(output).toMatch(UNCHECKED)
  expect(encryption.identityFile).toContain(into)
})

test("uses the provider's variables if the files are missing", async () => {
  await writeSecrets({})
  const { output, repository } = await recover({
    AWS_ACCESS_KEY_ID: CURRENT.accessKeyId,
    AWS_SECRET_ACCESS_KEY: CURRENT.secretAccessKey,
  })
  expect(output).not.toContain('cannot read the repository')
  expect(repository).toMatchObject({ accessKeyId: expect.stringContaining('env:AWS_ACCESS_KEY_ID') })
})

test('says where a refused key came from', async () => {
  const { into, output } = await recover()
  expect(output).toContain(`The credentials came from \${file:${into}/`)
  expect(output).toContain('write the valid ones there')
})
