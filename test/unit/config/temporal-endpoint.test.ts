/** Tests how a command that only starts a run finds the Temporal server. */
import { mkdtemp, readdir, readFile, rm, writeFile } from 'node:fs/promises'
import { tmpdir } from 'node:os'
import { join } from 'node:path'
import { expect, it, onTestFinished } from 'vitest'
import { readConfigSummary } from '../../../src/config/temporal-endpoint.ts'

const readTemporalEndpoint = async (file: string, dir: string) => (await readConfigSummary(file, dir)).endpoint
import { SIGNING } from '../../support/catalog.ts'

it('reuses the result for an unchanged configuration, and validates it after a change or if the cache is damaged', async () => {
  const dir = await mkdtemp(join(tmpdir(), 'holdfast-endpoint-'))
  onTestFinished(() => rm(dir, { recursive: true }))
  const file = join(dir, 'holdfast.yaml')
  const signing = { keyId: SIGNING.keyId, publicKeys: { [SIGNING.keyId]: SIGNING.publicKey } }
  const config = {
    temporal: { address: 'first:1' },
    repositories: {},
    encryption: { recipients: ['age1unused'] },
    signing,
    sources: {},
  }
  await writeFile(file, JSON.stringify(config))
  expect(await readTemporalEndpoint(file, dir)).toEqual({ address: 'first:1', namespace: 'default' })

  const cacheFile = join(dir, (await readdir(dir)).find((name) => name.endsWith('.json')) ?? '')
  await writeFile(cacheFile, (await readFile(cacheFile, 'utf8')).replace('first', 'cached'))
  expect(await readTemporalEndpoint(file, dir)).toMatchObject({ address: 'cached:1' })
  await writeFile(cacheFile, '{"dig')
  expect(await readTemporalEndpoint(file, dir)).toMatchObject({ address: 'first:1' })

  await writeFile(file, JSON.stringify({ ...config, sourcse: {} }))
  await expect(readTemporalEndpoint(file, dir)).rejects.toMatchObject({ code: 'CONFIG_INVALID' })
})
