/** Backs up a folder to fake-gcs-server through a real worker, and restores it without a configuration. */
import { randomBytes } from 'node:crypto'
import { mkdir, readdir, readFile, writeFile } from 'node:fs/promises'
import { dirname, join } from 'node:path'
import { expect, it, onTestFinished } from 'vitest'
import type { SampleSource } from '../../scripts/sources/sample.ts'
import { startFakeGcs } from '../../scripts/toolbox/fake-gcs.ts'
import { lookUpProgram } from '../../scripts/toolbox/find.ts'
import { loadConfig } from '../../src/config/load.ts'
import { run } from '../../src/util/process/run.ts'
import { answer } from '../support/cli.ts'
import { openSourceStack } from '../support/source-stack.ts'

/** Larger than two upload parts. */
const CONTENT = randomBytes(20_000_000)

async function site(dir: string) {
  const root = join(dir, 'root')
  await mkdir(root)
  await writeFile(join(root, 'video.bin'), CONTENT)
  return {
    driver: 'files',
    config: { root, repository: 'cloud' },
    env: {},
    close: async () => {},
  } as unknown as SampleSource
}

it.skipIf(!lookUpProgram('fake-gcs-server'))('takes a backup, and restores it offline from a gs:// URL', async () => {
  const { settings, stop } = await startFakeGcs()
  onTestFinished(() => stop())
  const cloud = { type: 'gcs', ...settings, prefix: 'prod' }
  const stack = await openSourceStack({ site }, { repositories: { cloud } })
  onTestFinished(() => stack.close())
  await answer(['--config', stack.configFile, 'backup', 'site'])

  const { signing, encryption } = await loadConfig(stack.configFile)
  const keys = Object.entries(signing.publicKeys).flatMap(([id, key]) => ['--public-key', `${id}=${key}`])
  keys.push('--identity', encryption.identityFile ?? '')
  const into = join(dirname(stack.configFile), 'restored')
  await answer(['restore', 'site', '--offline', '--repository', 'gs://backups/prod', '--into', into, ...keys], 0, {
    GOOGLE_APPLICATION_CREDENTIALS: settings.keyFile,
    CLOUDSDK_API_ENDPOINT_OVERRIDES_STORAGE: `${settings.endpoint}/storage/v1/`,
  })
  const names = await readdir(into, { recursive: true })
  const archive = names.find((name) => name.endsWith('.tar'))
  expect(archive, names.join()).toBeDefined()
  await run({ program: 'tar', args: ['-xf', String(archive)], cwd: into })
  expect((await readFile(join(into, 'video.bin'))).equals(CONTENT)).toBe(true)
})
