/** Backs up a folder to Azurite through a real worker, verifies the backup and restores it. */
import { randomBytes } from 'node:crypto'
import { mkdir, readFile, writeFile } from 'node:fs/promises'
import { dirname, join } from 'node:path'
import { afterAll, beforeAll, expect, it } from 'vitest'
import type { SampleSource } from '../../scripts/sources/sample.ts'
import { type AzuriteServer, startAzurite } from '../../scripts/toolbox/azurite.ts'
import { loadConfig } from '../../src/config/load.ts'
import { createSilentContext } from '../../src/core/progress.ts'
import { createServices } from '../../workers/services.ts'
import { answer, refusal } from '../support/cli.ts'
import { openSourceStack, type SourceStack } from '../support/source-stack.ts'

/** Larger than two upload parts. */
const CONTENT = randomBytes(20_000_000)

let azurite: AzuriteServer
let stack: SourceStack
let file: string

const on = (...args: string[]) => ['--config', stack.configFile, ...args]

beforeAll(async () => {
  azurite = await startAzurite({ tls: true })
  const site = async (dir: string) => {
    file = join(dir, 'root', 'video.bin')
    await mkdir(dirname(file))
    await writeFile(file, CONTENT)
    const config = { root: dirname(file), repository: 'cloud' }
    return { driver: 'files', config, env: {}, close: async () => {} } as unknown as SampleSource
  }
  stack = await openSourceStack(
    { site },
    { repositories: { cloud: { type: 'azure', ...azurite.settings, prefix: 'prod' } } },
  )
})
afterAll(async () => {
  await stack?.close()
  await azurite?.stop()
})

it('takes a backup, verifies it and restores it in place', async () => {
  const { id } = await stack.run('backup', { source: 'site' })
  expect(await azurite.container.getBlobClient(`prod/holdfast/v1/site/${id}/manifest.json`).exists()).toBe(true)
  expect(await answer(on('verify', 'site', id, '--depth', 'full'))).toMatchObject({ ok: true })
  await writeFile(file, 'damaged')
  const services = createServices(await loadConfig(stack.configFile), stack.client)
  const confirm = await (await services.driver('site')).inPlace
    ?.fingerprint(createSilentContext())
    .finally(() => services.close())
  await answer(on('restore', 'site', id, '--in-place', '--confirm', confirm ?? ''))
  expect((await readFile(file)).equals(CONTENT)).toBe(true)
})

it('refuses --as-of and undelete by name', async () => {
  const message = expect.stringMatching(/--as-of and undelete .*azure:\/\/holdfast\/backups/)
  for (const args of [
    on('point', 'list', 'site', '--as-of', '2026-01-01T00:00:00Z'),
    on('repository', 'undelete', 'cloud'),
  ])
    expect(await refusal(args)).toMatchObject({ code: 'STORE_UNSUPPORTED', message })
})
