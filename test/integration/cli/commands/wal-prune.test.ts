/**
 * Tests `holdfast wal prune`, which prunes an archive that no source uses. The user gives the start of the oldest base
 * backup.
 */
import { mkdtemp, rm, writeFile } from 'node:fs/promises'
import { tmpdir } from 'node:os'
import { join } from 'node:path'
import { afterAll, beforeAll, expect, it } from 'vitest'
import { segmentName } from '../../../../src/core/wal/lsns.ts'
import type { RepositoryConfig } from '../../../../src/config/schema.ts'
import { openStore } from '../../../../src/repository/stores/open.ts'
import { listWalFiles } from '../../../../src/repository/wal/list.ts'
import { pushWal } from '../../../../src/repository/wal/push.ts'
import { type ArchiveUnderTest, createArchive } from '../../../support/archive.ts'
import { SIGNING } from '../../../support/catalog.ts'
import { holdfast } from '../../../support/cli-streams.ts'
import { initFolderRepository } from '../../../../scripts/toolbox/repositories.ts'

let under: ArchiveUnderTest
let dir: string
let near: RepositoryConfig
const at = (number: number) => segmentName({ timeline: 1, number })
const LABEL = `${at(3)}.00000028.backup`
beforeAll(async () => {
  under = await createArchive()
  dir = await mkdtemp(join(tmpdir(), 'holdfast-wal-prune-'))
  near = await initFolderRepository(join(dir, 'repository'))
  await configure()
  const store = await openStore('near', near)
  for (const name of [at(1), at(2), LABEL, at(3), at(4)])
    await pushWal(under.on(store, 'pages'), await under.file(name))
  store.close()
})
afterAll(async () => {
  await under?.destroy()
  if (dir) await rm(dir, { recursive: true, force: true })
})

const configure = (more: object = {}) =>
  writeFile(
    join(dir, 'holdfast.yaml'),
    JSON.stringify({
      repositories: { near },
      encryption: { recipients: [under.identity.recipient] },
      signing: { keyId: SIGNING.keyId, publicKeys: { [SIGNING.keyId]: SIGNING.publicKey } },
      sources: {},
      archives: { pages: { repository: 'near' } },
      ...more,
    }),
  )
const prune = (...more: string[]) => holdfast('--config', join(dir, 'holdfast.yaml'), 'wal', 'prune', 'pages', ...more)
const names = async () => {
  const store = await openStore('near', near)
  const { files: held } = await listWalFiles({ archive: 'pages', store })
  store.close()
  return held.map(({ name }) => name).sort()
}

it('deletes nothing if the oldest segment to keep is invalid or not in the archive', async () => {
  expect(await prune(at(40))).toMatchObject({ code: 6, stderr: expect.stringContaining('wal list pages') })
  expect(await prune('latest')).toMatchObject({ code: 2, stderr: expect.stringContaining('oldest segment to keep') })
  expect(await names()).toHaveLength(5)
})

it('refuses an archive that a source uses', async () => {
  const nodes = { one: { url: 'http://127.0.0.1:1', dataDir: '/pages' } }
  await configure({
    sources: { book: { driver: 'raft-cluster', repository: 'near', nodes, wal: { archive: 'pages' } } },
  })
  expect(await prune(at(3))).toMatchObject({ code: 4, stderr: expect.stringContaining('archives.pages.keepWithin') })
  await configure()
  expect(await names()).toHaveLength(5)
})

it('deletes the segments that a dry run lists, and keeps the first segment of the base backup', async () => {
  expect(await prune(LABEL, '--dry-run')).toMatchObject({
    code: 0,
    stdout: expect.stringContaining(`would be deleted: ${at(1)} to ${at(2)}`),
  })
  expect(await names()).toHaveLength(5)
  expect(await prune(LABEL)).toMatchObject({
    code: 0,
    stdout: expect.stringContaining(`removed: ${at(1)} to ${at(2)}`),
  })
  expect(await names()).toEqual([at(3), LABEL, at(4)])
  expect(await prune(at(3))).toMatchObject({ code: 0, stdout: expect.stringContaining('nothing is older') })
})
