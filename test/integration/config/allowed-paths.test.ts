/** Tests that the paths of imports and restores stay in the configured folders. */
import { mkdir, mkdtemp, realpath, rm, stat, symlink } from 'node:fs/promises'
import { tmpdir } from 'node:os'
import { join } from 'node:path'
import { afterAll, beforeAll, expect, it } from 'vitest'
import { resolveImportPath, resolveRestorePath } from '../../../src/config/allowed-paths.ts'
import { loadConfigText } from '../../../src/config/load.ts'
import type { Config } from '../../../src/config/schema.ts'

const MINIMAL_CONFIG =
  'repositories: {}\nsources: {}\nencryption: { recipients: [age1x] }\nsigning: { keyId: a, publicKeys: { a: QQ== } }\n'
let dir: string
let config: Config
const load = (access = '') => loadConfigText(MINIMAL_CONFIG + access, join(dir, 'holdfast.yaml'))

beforeAll(async () => {
  dir = await realpath(await mkdtemp(join(tmpdir(), 'holdfast-paths-')))
  for (const folder of ['allowed/plain', 'allowed/linked/deep', 'allowed-too', 'other/deep'])
    await mkdir(join(dir, folder), { recursive: true })
  const links = {
    alias: 'allowed',
    'allowed/out': '../other/deep',
    'allowed/dangling': '../other/new',
    'allowed/plain/latest': '.',
    'allowed/linked/deep/data': '../../../other',
  }
  for (const [link, target] of Object.entries(links)) await symlink(target, join(dir, link))
  config = await load('access: { importDirs: [alias], restoreDirs: [alias] }')
})
afterAll(() => rm(dir, { recursive: true, force: true }))

it.each([
  'other',
  'allowed-too/new',
  'allowed/../other',
  'allowed/out/new',
  'allowed/out/../new',
  'allowed/dangling',
  'allowed/no/../out/new',
])('refuses %s, and names the setting', async (path) => {
  const refusal = (setting: string) => ({ code: 'PERMISSION_DENIED', next: expect.stringContaining(setting) })
  await expect(resolveImportPath(config, `${dir}/${path}`)).rejects.toMatchObject(refusal('access.importDirs'))
  await expect(resolveRestorePath(config, `${dir}/${path}`)).rejects.toMatchObject(refusal('access.restoreDirs'))
})

it('returns an allowed path without links', async () => {
  expect(await resolveImportPath(config, `${dir}/alias/plain/latest`)).toBe(`${dir}/allowed/plain`)
  expect(await resolveRestorePath(config, `${dir}/other/../alias/new`)).toBe(`${dir}/allowed/new`)
})

it('refuses to import a folder that contains a link to another place', async () => {
  await expect(resolveImportPath(config, `${dir}/allowed/linked`)).rejects.toMatchObject({
    object: `${dir}/allowed/linked/deep/data`,
  })
})

it('refuses a relative path, and the allowed folder itself as the destination', async () => {
  await expect(resolveRestorePath(config, 'allowed/new')).rejects.toMatchObject({ code: 'INPUT_INVALID' })
  await expect(resolveRestorePath(config, `${dir}/allowed/`)).rejects.toMatchObject({ code: 'PERMISSION_DENIED' })
})

it('by default, restores below a private folder next to the configuration', async () => {
  await resolveRestorePath(await load(), `${dir}/restored-data/new`)
  expect((await stat(`${dir}/restored-data`)).mode & 0o777).toBe(0o700)
})
