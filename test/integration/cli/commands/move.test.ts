/** Tests `repository move` between folders, the settings of a new location, and the edit of the configuration. */
import { mkdtemp, readdir, readFile, rm, stat, writeFile } from 'node:fs/promises'
import { tmpdir } from 'node:os'
import { join } from 'node:path'
import { afterEach, beforeEach, expect, it, vi } from 'vitest'
import { parseNewLocation, storeCredentials } from '../../../../src/repository/new-location.ts'
import { previewRepositoryChanges } from '../../../../src/config/edit-repository.ts'
import { loadConfig } from '../../../../src/config/load.ts'
import { resolveSecret } from '../../../../src/util/settings/secrets.ts'
import { holdfast } from '../../../support/cli-streams.ts'

let dir: string
let file: string
beforeEach(async () => {
  dir = await mkdtemp(join(tmpdir(), 'holdfast-move-'))
  file = join(dir, 'holdfast.yaml')
  for (const name of Object.keys(process.env)) if (name.startsWith('AWS_')) vi.stubEnv(name, undefined)
})
afterEach(async () => {
  vi.unstubAllEnvs()
  await rm(dir, { recursive: true, force: true })
})

const run = (...args: string[]) => holdfast(...args, '--config', file)
const move = (url: string, ...args: string[]) => run('repository', 'move', 'hot', url, '--no-wait', ...args)

it('changes only the location in the configuration, and can be repeated from the old or the new file', async () => {
  await run('init', '--no-connection', '--repository', `folder:${dir}/old`)
  const before = await readFile(file, 'utf8')
  const after = before.replace(`${dir}/old`, `${dir}/new`)
  for (const text of [before, before, after]) {
    await writeFile(file, text)
    expect(await move(`folder:${dir}/new`)).toMatchObject({ code: 0 })
    expect(await readFile(file, 'utf8')).toBe(after)
  }
  await writeFile(file, before)
  expect((await move(`folder:${dir}/third`)).stderr).toContain(`it has moved to ${dir}/new`)
  expect((await run('repository', 'attach', 'hot')).stderr).toContain('--force')
  expect(await run('repository', 'attach', 'hot', '--force')).toMatchObject({ code: 0 })
  expect((await move(`folder:${dir}/new`)).stderr).toContain('it already holds this repository')
  expect(await move(`folder:${dir}/third`)).toMatchObject({ code: 0 })
  const again = await holdfast(
    'init',
    '--no-connection',
    '--repository',
    `folder:${dir}/old`,
    '--config',
    join(dir, 'other/h.yaml'),
  )
  expect(again.stderr).toContain('it already holds one')
})

it('refuses bad input before it changes anything', async () => {
  await run('init', '--no-connection')
  const [text, files] = [await readFile(file, 'utf8'), await readdir(dir, { recursive: true })]
  for (const args of [
    ['bucket'],
    ['s3://'],
    ['s3://b', '--setting', 'colour=red'],
    ['s3://b', '--setting', 'storageClass=GLACIER'],
  ])
    expect(await move(...(args as [string])), args.join(' ')).toMatchObject({ code: 2 })
  expect([await readFile(file, 'utf8'), await readdir(dir, { recursive: true })]).toEqual([text, files])
  expect((await loadConfig(file)).repositories['hot']).toMatchObject({ type: 'folder', path: join(dir, 'repository') })
})

it("stores the shell's key in private files, nothing for a role, and refuses credentials that a service would lack", async () => {
  vi.stubEnv('AWS_DEFAULT_REGION', 'eu-west-1')
  const store = () => storeCredentials(parseNewLocation('s3://b/p', ['checksums=false']), dir, 'hot')
  expect(await store()).toEqual({ type: 's3', bucket: 'b', prefix: 'p', region: 'eu-west-1', checksums: false })
  vi.stubEnv('AWS_PROFILE', 'admin')
  expect(store).toThrow('AWS_PROFILE')
  expect(await readdir(dir)).toEqual([])
  vi.stubEnv('AWS_ACCESS_KEY_ID', 'the-key-id')
  vi.stubEnv('AWS_SECRET_ACCESS_KEY', 'the-secret-key')
  const { secretAccessKey } = await store()
  vi.stubEnv('AWS_SESSION_TOKEN', 'token')
  expect(store).toThrow('AWS_SESSION_TOKEN')
  vi.unstubAllEnvs()
  expect(await resolveSecret(String(secretAccessKey))).toBe('the-secret-key')
  expect(
    await Promise.all((await readdir(dir)).map(async (name) => (await stat(join(dir, name))).mode & 0o777)),
  ).toEqual([0o600, 0o600])
})

it.each([
  [
    'repositories:\n  hot: # a\n    type: s3 # b\n    bucket: x # c\n    transitions:\n      - { after: 30d }\n    # d\n    id: i\n',
    'repositories:\n  hot: # a\n    type: folder # b\n    # c\n    # d\n    path: "/p"\n    id: i\n',
  ],
  [
    'repositories: { hot: { type: s3, id: i, bucket: x } } # a',
    'repositories: { hot: { type: folder, path: "/p", id: i } } # a',
  ],
  [
    '{"repositories":{"hot":{"bucket":"x","type":"s3","id":"i"}}}',
    '{"repositories":{"hot":{"type": "folder","path": "/p", "id":"i"}}}',
  ],
])('keeps the comments and the style of %j', async (before, after) => {
  await writeFile(file, before)
  expect(
    await previewRepositoryChanges(file, 'hot', {
      type: 'folder',
      path: '/p',
      bucket: undefined,
      transitions: undefined,
    }),
  ).toBe(after)
})
