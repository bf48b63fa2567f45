/** Checks that the frozen files are unchanged, and that this version can read all their records. */
import { hash } from 'node:crypto'
import { cp, mkdtemp, readFile, rm } from 'node:fs/promises'
import { tmpdir } from 'node:os'
import { join } from 'node:path'
import { describe, expect, it, onTestFinished } from 'vitest'
import { VERSION } from '../../src/core/version.ts'
import { DRIVERS } from '../../src/drivers/registry.ts'
import { run } from '../../src/util/process/run.ts'
import { createCatalog } from '../../src/repository/catalog/catalog.ts'
import { createVerifier } from '../../src/repository/catalog/signing.ts'
import { createFolderStore } from '../../src/repository/stores/folder/store.ts'
import { CHECKSUM_FILE, FROZEN_VERSIONS, getFrozenDir, isTagged, listChecksums, readFrozenContents } from './frozen.ts'
import { fetchWal } from '../../src/repository/wal/fetch.ts'
import { commandOf } from '../support/format.ts'
import type { FrozenPieces } from './write-pieces.ts'

/** No registry has the servers of these drivers. */
const DRIVERS_WITH_STAND_INS = ['qdrant', 'raft-cluster']

it('the first version has frozen files', () => {
  expect(FROZEN_VERSIONS).toContain('1.0.0')
})

describe.each(FROZEN_VERSIONS)('the frozen files of %s', (version) => {
  const dir = getFrozenDir(version)
  const openCatalog = async () =>
    createCatalog({
      store: await createFolderStore(join(dir, 'hot')),
      verifier: createVerifier({ test: readFrozenContents(version).publicKey }),
    })

  it('have not changed', async () => {
    expect(listChecksums(dir).split('\n')).toEqual((await readFile(join(dir, CHECKSUM_FILE), 'utf8')).split('\n'))
    if (await isTagged(version))
      expect((await run({ program: 'git', args: ['diff', '--name-only', `v${version}`, '.'], cwd: dir })).stdout).toBe('')
  })

  it('have a verified recovery point of every driver with a real server, chains of deltas, skipped pages and a key rotation', async () => {
    const catalog = await openCatalog()
    const { points, problems } = await catalog.scan()
    expect(problems).toEqual([])

    const drivers = new Set(points.flatMap(({ driver, verified }) => (verified ? driver : [])))
    if (version === VERSION) expect([...drivers, ...DRIVERS_WITH_STAND_INS].sort()).toEqual(Object.keys(DRIVERS).sort())
    const chains = points.filter(({ parents }) => parents.length > 1)
    expect(chains.map(({ source }) => source)).toEqual(['files', 'orders'])
    expect(chains[1]?.pages?.skippedPages).toBeGreaterThan(0)
    expect(await catalog.listKeyRotations('orders', chains[1]?.id ?? '')).toHaveLength(1)
    expect(points.filter(({ held }) => held)).toMatchObject([{ source: 'note' }])
    expect(await catalog.listSets()).toMatchObject([{ set: 'notes', complete: true }])
  })

  it("have pieces that Holdfast and stock tools join to the server's own segment", async () => {
    const copy = await mkdtemp(join(tmpdir(), 'holdfast-pieces-'))
    onTestFinished(() => rm(copy, { recursive: true }))
    const pieces = join(dir, 'pieces')
    const { segment, sha256, publicKeys }: FrozenPieces = JSON.parse(await readFile(join(pieces, 'contents.json'), 'utf8'))
    const identityFile = join(copy, 'identity.txt')
    await cp(join(pieces, 'identity.txt'), identityFile)
    await cp(join(pieces, 'holdfast/wal/v1/shop'), copy, { recursive: true })

    const archive = { archive: 'shop', store: await createFolderStore(pieces), verifier: createVerifier(publicKeys) }
    await fetchWal({ ...archive, identityFile }, segment, join(copy, 'fetched'))
    const [SYSTEM_ID = '', NAME = ''] = segment.split('/')
    const args = ['-euo', 'pipefail', '-c', await commandOf('wal-pieces')]
    await run({ program: 'bash', args, cwd: copy, env: { SYSTEM_ID, NAME, TO: 'joined' } })
    for (const name of ['fetched', 'joined']) expect(hash('sha256', await readFile(join(copy, name)))).toBe(sha256)
  })

  it('have an intact audit log', async () => {
    const catalog = await openCatalog()
    const keys = await catalog.listAuditKeys()
    expect(keys.length).toBeGreaterThan(20)
    for (const writer of new Set(keys.map((key) => key.writer))) expect((await catalog.verifyAuditLog(writer)).problems).toEqual([])
  })
})

it('npm run freeze refuses a version that has a tag', async () => {
  const cwd = await mkdtemp(join(tmpdir(), 'holdfast-tagged-'))
  onTestFinished(() => rm(cwd, { recursive: true }))
  const commit = 'git -c user.name=a -c user.email=a@example.com commit --allow-empty --message=a'
  await run({ program: 'sh', args: ['-c', `git init && ${commit} && git tag v${VERSION}`], cwd })

  const args = [join(import.meta.dirname, 'freeze.ts'), '--only', 'histories']
  expect((await run({ program: process.execPath, args, cwd }, { accept: [1] })).stderr).toContain('must never change')
})
