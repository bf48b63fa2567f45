/** Tests how the files driver and the directory swaps recognize Holdfast's own storage. */
import { mkdir, readdir, rm, writeFile } from 'node:fs/promises'
import { join } from 'node:path'
import { expect, it } from 'vitest'
import { filesSource } from '../../../src/drivers/files/config.ts'
import { driver } from '../../../src/drivers/files/driver.ts'
import {
  createOwnKeyTest,
  NO_OWN_STORAGE,
  type OwnStorage,
  requireNoOwnStorage,
} from '../../../src/driver-kit/own-storage.ts'
import { run } from '../../../src/util/process/run.ts'
import { openTestSource } from '../../conformance/driver.ts'
import { dir, put, restoreOver, root, take, text, useFolder } from '../../support/files/in-place.ts'

useFolder()

const open = (own: Partial<OwnStorage> = {}, config: object = {}) =>
  openTestSource(driver, filesSource.parse({ driver: 'files', repository: 'hot', root, ...config }), {
    ownStorage: { ...NO_OWN_STORAGE, stanzas: ['main'], ...own },
  })
async function putAll(...names: string[]): Promise<void> {
  for (const name of names) await put(name)
}

const UNCONFIGURED = {
  'a repository under another path': ['x/own/holdfast-repository.json', 'x/own/holdfast/v1/a'],
  'a state folder': ['x/own/up.lock', 'x/own/last-valid.yaml', 'x/own/temporal/temporal.db'],
  'a restored instance': ['x/own/.holdfast-scratch', 'x/own/data/a'],
  'the backups of a pgBackRest stanza': ['x/backup/main/backup.info', 'x/backup/main/20260101-000000F/a'],
}

it.each(Object.entries(UNCONFIGURED))('neither backs up nor restores over %s', async (_, files) => {
  const [marker = '', data = ''] = [files[0], files.at(-1)]
  await putAll('a', data)
  const earlier = await take(open())
  await putAll(...files)
  await put(data, 'newer')
  const later = await take(open())
  expect(later).toMatchObject({
    fileCount: 1,
    omissions: [{ reason: "Holdfast's own storage", names: [join(marker, '../')] }],
  })
  for (const manifest of [earlier, later]) {
    await put('a', 'changed')
    const { keptAs = '' } = await (await restoreOver(manifest, {}, open())).swap()
    // With this folder, the next restore would count as a retry of the same run.
    await rm(keptAs, { recursive: true })
    expect(await Promise.all(['a', marker, data].map(text))).toEqual(['a', marker, 'newer'])
  }
  await expect(requireNoOwnStorage({ ...NO_OWN_STORAGE, stanzas: ['main'] }, root)).rejects.toMatchObject({
    code: 'SOURCE_UNFIT',
  })
})

it.runIf(process.getuid?.() === 0).each(['holdfast', 'holdfast/v1/orders'])(
  'spares a bind mount of %s in a repository',
  async (part) => {
    const repository = join(dir, 'repository')
    for (const folder of [join(repository, part), join(root, 'm')]) await mkdir(folder, { recursive: true })
    await writeFile(join(repository, 'holdfast-repository.json'), '{}')
    await run({ program: 'mount', args: ['--bind', join(repository, part), join(root, 'm')] })
    try {
      await putAll('a', 'm/old')
      const manifest = await take(open())
      expect(manifest).toMatchObject({ fileCount: 1, omissions: [{ names: ['m/'] }] })
      await put('m/new')
      await (await restoreOver(manifest, {}, open())).swap()
      expect((await readdir(join(repository, part))).sort()).toEqual(['new', 'old'])
      await expect(take(open({}, { root: join(root, 'm') }))).rejects.toMatchObject({ code: 'SOURCE_UNFIT' })
    } finally {
      await run({ program: 'umount', args: [join(root, 'm')] })
    }
  },
)

it('backs up folders that only have similar names', async () => {
  await putAll('holdfast/v1/api.go', 'backup/main/notes.txt', 'backup/other/backup.info', 'state/up.lock')
  expect(await take(open())).toMatchObject({ fileCount: 4, omissions: [] })
  await requireNoOwnStorage({ ...NO_OWN_STORAGE, stanzas: ['main'], repositories: [`${root}-backups`] }, root)
})

it('leaves out only the entries of a repository or scratch directory that is the root itself', async () => {
  await putAll(
    'holdfast.yaml',
    'holdfast-repository.json',
    'holdfast/v1/a',
    '.uploads/a',
    '.holdfast-worker-0/name',
    'holdfast-sqlite-a-1/a',
  )
  for (const own of [{ repositories: [root] }, { scratchDirs: [root] }, {}])
    expect(await take(open(own))).toMatchObject({ fileCount: 1 })
})

it('refuses a root inside a repository', async () => {
  await put('holdfast/v1/a')
  await expect(take(open({ repositories: [root] }, { root: join(root, 'holdfast/v1') }))).rejects.toMatchObject({
    code: 'SOURCE_UNFIT',
  })
})

it("warns about the user's files in a scratch directory until they are excluded", async () => {
  await putAll('a', 'big/restore-1/a', 'big/photos/a')
  const own = { scratchDirs: [join(root, 'big')] }
  expect((await take(open(own))).omissions).toMatchObject([
    { cause: 'unavailable', names: ['big/photos'] },
    { names: ['big/'] },
  ])
  expect((await take(open(own, { exclude: ['big/photos'] }))).omissions).toMatchObject([{ cause: 'unsupported' }])
})

it('refuses to replace a folder that has a repository below it with a file', async () => {
  await put('x')
  const manifest = await take(open())
  await rm(join(root, 'x'))
  await putAll(...UNCONFIGURED['a repository under another path'])
  await expect(restoreOver(manifest, {}, open()).then(({ swap }) => swap())).rejects.toMatchObject({
    code: 'SOURCE_UNFIT',
  })
  expect(await readdir(join(root, 'x'))).toEqual(['own'])
})

it('does not commit a repository to git', async () => {
  await putAll('a', ...UNCONFIGURED['a repository under another path'])
  const git = async (...args: string[]) => (await run({ program: 'git', args, cwd: root })).stdout
  await git('init', '--quiet')
  await take(open({}, { git: { commit: true } }))
  expect(await git('ls-files')).toBe('a\n')
})

it('recognizes the keys of a repository without a prefix, and of pgBackRest, in a bucket', () => {
  const own = { ...NO_OWN_STORAGE, stanzas: ['main'], buckets: [{ bucket: 'shop', prefix: '' }] }
  const ownKeys = [
    'holdfast/wal/v1/a',
    'holdfast-repository.json',
    'pg/archive/main/15-1/a.zst',
    'backup/main/20260101-000000F_2I/a',
  ]
  const keys = [...ownKeys, 'holdfast.png', 'docs/holdfast/v1/a', 'backup/main/a', 'archive/other/archive.info']
  expect(keys.filter(createOwnKeyTest(own, 'shop'))).toEqual(ownKeys)
  expect(keys.filter(createOwnKeyTest(own, 'other'))).toEqual(ownKeys.slice(2))
})
