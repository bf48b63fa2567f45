import {
  chmod,
  chown,
  mkdir,
  readdir,
  readFile,
  readlink,
  rename,
  rm,
  stat,
  symlink,
  writeFile,
} from 'node:fs/promises'
import { basename, join } from 'node:path'
import { afterAll, afterEach, beforeAll, beforeEach, describe, expect, it } from 'vitest'
import type { Manifest } from '../../../src/core/records/schemas.ts'
import { type BoundInPlace, bindInPlace } from '../../support/bound-in-place.ts'
import type { StagedDirectory } from '../../../src/driver-kit/directory-swap.ts'
import { createArtifactSource } from '../../../src/repository/stream/artifact-source.ts'
import { run } from '../../../src/util/process/run.ts'
import {
  contextFor,
  failures,
  nextRequest,
  openRepository,
  type Repository,
  takePoint,
} from '../../conformance/driver.ts'
import { holdOpen, ldb, makeStore, type Store } from '../../support/rocksdb.ts'
import { warningsOf } from '../../support/warnings.ts'

let repository: Repository
let store: Store
let manifest: Manifest
let live: BoundInPlace<StagedDirectory>
let before: string
const source = () => createArtifactSource({ store: repository.store, identityFile: repository.identity.file })
const liveOf = async (more: object = {}) =>
  bindInPlace<StagedDirectory>(store.driver(more), source(), join(repository.dir, 'in-place'))
const listSiblings = async () => (await readdir(store.dir)).filter((name) => name !== 'store').sort()

beforeAll(async () => {
  repository = await openRepository()
  // Every store starts with the same files, so all tests share one recovery point.
  const original = await makeStore()
  before = await original.contents()
  manifest = await takePoint(original.driver(), repository, nextRequest())
  await original.remove()
})
afterAll(() => rm(repository.dir, { recursive: true, force: true }))
beforeEach(async () => {
  store = await makeStore()
  live = await liveOf()
  await store.put('k1', 'changed', 'new', 'key')
})
afterEach(() => store.remove())

describe('a RocksDB restore in place', () => {
  it('is refused if the store contains a repository', async () => {
    await mkdir(join(store.path, 'backups'))
    await writeFile(join(store.path, 'backups/holdfast-repository.json'), '{}')
    await expect(live.check(manifest, await live.fingerprint())).rejects.toMatchObject({
      message: expect.stringContaining('own storage'),
    })
  })

  it('is refused without the right fingerprint, and the error shows the correct command', async () => {
    const fingerprint = await live.fingerprint()
    const refused = {
      code: 'CONFIRM_MISMATCH',
      object: fingerprint,
      next: expect.stringContaining(`holdfast restore orders ${manifest.id} --in-place --confirm ${fingerprint}`),
    }
    await expect(live.check(manifest, '')).rejects.toMatchObject(refused)
    await expect(live.commit(manifest, `${store.path}:1`, { path: 'x', inode: '1' })).rejects.toMatchObject(refused)
    await live.check(manifest, fingerprint)
  })

  it('is refused if disk space is short or a target path is given', async () => {
    const fingerprint = await live.fingerprint()
    await expect(live.check({ ...manifest, sizeBytes: 1e17 }, fingerprint)).rejects.toMatchObject({
      code: 'SPACE_SHORT',
    })
    await expect(live.check(manifest, fingerprint, { into: '/elsewhere' })).rejects.toMatchObject({
      code: 'INPUT_INVALID',
      object: 'into',
    })
  })

  it('is refused while another process has the store open, and names that process', async () => {
    const close = await holdOpen(store.path)
    const fingerprint = await live.fingerprint()
    await expect(live.check(manifest, fingerprint)).rejects.toMatchObject({
      code: 'SOURCE_LOCKED',
      message: expect.stringMatching(/in use by ldb \(pid \d+\)$/),
    })
    const { staged } = await live.stage(manifest)
    const opened = await store.contents()
    await close()
    const again = await holdOpen(store.path)
    await expect(live.commit(manifest, fingerprint, staged)).rejects.toMatchObject({ code: 'SOURCE_LOCKED' })
    await again()
    expect(await store.contents()).toBe(opened)
  })

  it('passes the check for an open store if dependent applications are configured', async () => {
    const close = await holdOpen(store.path)
    const own = await liveOf({ applications: ['api'] })
    await own.check(manifest, await own.fingerprint())
    await close()
  })

  it('stages the restore, commits it idempotently with the mode of the old store, and keeps the old store', async () => {
    await chmod(store.path, 0o750)
    const confirm = await live.fingerprint()
    const changed = await store.contents()
    const { staged, bytes } = await live.stage(manifest)
    expect(bytes).toBe(manifest.sizeBytes)
    expect(await store.contents()).toBe(changed)
    const { keptAs = '', notes } = await live.commit(manifest, confirm, staged)
    expect(keptAs).toMatch(/store_pre_restore_\d{8}_\d{6}$/)
    expect(notes?.join()).toContain(`rm -r ${keptAs}`)
    expect(await store.contents()).toBe(before)
    expect(await store.contents(keptAs)).toBe(changed)
    expect((await stat(store.path)).mode & 0o777).toBe(0o750)
    await store.put('after', 'the restore')

    expect(await live.commit(manifest, confirm, staged)).toMatchObject({ keptAs })
    await live.rollback(manifest)
    expect(await ldb(store.path, 'get', 'after')).toContain('the restore')
    expect(await listSiblings()).toEqual([basename(keptAs)])
  })

  it("keeps the site's own files in the store's directory, and names them", async () => {
    const confirm = await live.fingerprint()
    const { staged } = await live.stage(manifest)
    await mkdir(join(store.path, 'tls'))
    await writeFile(join(store.path, 'tls/node.key'), 'key')
    const { notes } = await live.commit(manifest, confirm, staged)
    expect(await readFile(join(store.path, 'tls/node.key'), 'utf8')).toBe('key')
    expect(notes).toContainEqual(expect.stringMatching(/^the site's own files were kept: LOG, .*tls$/))
    expect(await store.contents()).toBe(before)
  })

  it('replaces the target if the path is a link, and keeps the link', async () => {
    const link = join(store.dir, 'link')
    await symlink('store', link)
    const linked = await liveOf({ path: link })
    const confirm = await linked.fingerprint()
    await linked.commit(manifest, confirm, (await linked.stage(manifest)).staged)
    expect(await readlink(link)).toBe('store')
    expect(await store.contents()).toBe(before)
  })

  it('is refused beforehand if the store is a mount point', async () => {
    const mounted = await liveOf({ path: '/proc' })
    await expect(mounted.check(manifest, await mounted.fingerprint())).rejects.toMatchObject({
      code: 'SOURCE_UNFIT',
      object: '/proc',
    })
  })

  it.runIf(process.getuid?.() === 0)('preserves the owner of the old store', async () => {
    for (const name of ['.', ...(await readdir(store.path))]) await chown(join(store.path, name), 65534, 65534)
    const confirm = await live.fingerprint()
    await mkdir(join(store.path, 'nested'))
    await writeFile(join(store.path, 'nested', 'file'), 'x')
    const nested = await takePoint(
      store.driver({ checkpoint: { command: ['cp', '-r', '{path}', '{checkpoint}'] } }),
      repository,
      nextRequest(),
    )
    const { staged } = await live.stage(nested)
    await live.commit(nested, confirm, staged)
    for (const name of ['.', 'CURRENT', 'nested', 'nested/file'])
      expect(await stat(join(store.path, name))).toMatchObject({ uid: 65534, gid: 65534 })
  })

  describe.runIf(process.getuid?.() === 0)('of a lost store', () => {
    const owner = { uid: 4321, gid: 4322 }
    let point: Manifest
    beforeEach(async () => {
      await chown(store.path, owner.uid, owner.gid)
      await chmod(store.path, 0o750)
      point = await takePoint(store.driver(), repository, nextRequest())
      await rm(store.path, { recursive: true })
    })
    const restore = async () => live.commit(point, await live.fingerprint(), (await live.stage(point)).staged)
    const expectOwnership = async (path: string, mode = 0o40750) => {
      expect(await stat(path)).toMatchObject({ ...owner, mode })
      expect(await stat(join(path, 'CURRENT'))).toMatchObject(owner)
    }

    it.each(['missing', 'empty'])('sets the recorded owner and mode if the folder is %s', async (state) => {
      if (state === 'empty') await mkdir(store.path)
      expect((await restore()).notes?.join()).not.toContain('chown')
      await expectOwnership(store.path)
    })

    it('sets the recorded owner with --into, and keeps the copy private', async () => {
      const into = join(store.dir, 'copy')
      const dir = join(store.dir, 'scratch')
      const { target } = await store.driver().restore(contextFor(), point, source(), { dir, options: { into } })
      expect(
        failures(await store.driver().verify(contextFor(), point, target, { depth: 'restore', checks: [] })),
      ).toEqual([])
      await expectOwnership(into, 0o40700)
    })

    it('advises chown if the owner was not recorded', async () => {
      point = { ...point, consistency: { time: point.consistency.time } }
      expect((await restore()).notes?.join()).toContain(`chown -R <user> ${store.path}`)
    })
  })

  it('recreates a deleted store', async () => {
    await rm(store.path, { recursive: true })
    const confirm = await live.fingerprint()
    expect(confirm).toBe(`${store.path}:absent`)
    await live.check(manifest, confirm)
    const { staged } = await live.stage(manifest)
    expect((await live.commit(manifest, confirm, staged)).keptAs).toBeUndefined()
    expect(await store.contents()).toBe(before)
    expect(await listSiblings()).toEqual([])
  })

  it('fails with a checksum mismatch and removes the staged files if they differ from the manifest', async () => {
    const altered = structuredClone(manifest)
    Object.assign(altered.inventory?.['folder'] ?? {}, { checksum: '0'.repeat(64) })
    await expect(live.stage(altered)).rejects.toMatchObject({
      code: 'VERIFY_FAILED',
      message: expect.stringMatching(
        new RegExp(`Checksum mismatch for backup ${manifest.id}: expected 0{64}, got [0-9a-f]{64}`),
      ),
    })
    expect(await listSiblings()).toEqual([])
  })

  it('leaves no staging directory if it is cancelled', async () => {
    const context = contextFor((_, count) => count === 3)
    await expect(live.stage(manifest, {}, { context })).rejects.toMatchObject({ code: 'CANCELLED' })
    expect(await listSiblings()).toEqual([])
  })

  it('does not commit the staging directory of a stale attempt', async () => {
    const confirm = await live.fingerprint()
    const first = await live.stage(manifest)
    const second = await live.stage(manifest)
    await expect(live.commit(manifest, confirm, first.staged)).rejects.toMatchObject({ code: 'NOT_FOUND' })
    await live.commit(manifest, confirm, second.staged)
    expect(await store.contents()).toBe(before)
  })
})

describe('a commit that was killed between its two renames', () => {
  let confirm: string
  let staged: StagedDirectory
  let kept: string
  beforeEach(async () => {
    confirm = await live.fingerprint()
    staged = (await live.stage(manifest)).staged
    kept = `${store.path}_pre_restore_20260101_000000`
    await writeFile(`${store.path}.restore-under-way`, JSON.stringify({ staged, kept }))
    await rename(store.path, kept)
  })

  it('is completed by the next attempt', async () => {
    expect(await live.commit(manifest, confirm, staged)).toMatchObject({ keptAs: kept })
    expect(await store.contents()).toBe(before)
    expect(await listSiblings()).toEqual([basename(kept)])
  })

  it('keeps the fingerprint of the old store, so that the same command can resume', async () => {
    expect(await live.fingerprint()).toBe(confirm)
  })

  it('does not block a new restore if the service cannot start on the old store', async () => {
    const failing = await liveOf({ service: { stop: ['true'], start: ['false'] } })
    await expect(failing.rollback(manifest)).rejects.toMatchObject({ code: 'PROCESS_FAILED' })
    await failing.commit(manifest, confirm, (await failing.stage(manifest)).staged)
    expect(await store.contents()).toBe(before)
  })

  it('can be rolled back to the old store', async () => {
    await live.rollback(manifest)
    expect(await live.fingerprint()).toBe(confirm)
    expect(await ldb(store.path, 'get', 'k1')).toContain('changed')
    expect(await listSiblings()).toEqual([])
  })

  it('is refused if a new store was created meanwhile, and keeps both stores', async () => {
    await mkdir(store.path)
    await writeFile(join(store.path, 'CURRENT'), 'new')
    await expect(live.commit(manifest, confirm, staged)).rejects.toMatchObject({
      code: 'STORE_CONFLICT',
      message: expect.stringContaining(kept),
    })
    expect(await readFile(join(store.path, 'CURRENT'), 'utf8')).toBe('new')
    expect((await stat(kept)).isDirectory()).toBe(true)
  })
})

describe('a RocksDB restore in place with service commands', () => {
  const log = () => join(store.dir, 'log')
  const said = async () => (await readFile(log(), 'utf8').catch(() => '')).trim()
  const says = (word: string, end = 0) => ['sh', '-c', `echo ${word} >> "$0"; exit ${end}`, log()]
  const restore = async (service: object) => {
    const own = await liveOf({ service })
    const confirm = await own.fingerprint()
    await own.check(manifest, confirm)
    const { staged } = await own.stage(manifest)
    return own.commit(manifest, confirm, staged)
  }

  it('stops the service, replaces the store and starts the service', async () => {
    const close = await holdOpen(store.path)
    const pid =
      /pid (\d+)/.exec(String(await live.check(manifest, await live.fingerprint()).catch((error) => error)))?.[1] ?? ''
    await restore({ stop: ['sh', '-c', `echo stop >> "$0"; kill -9 ${pid}`, log()], start: says('start') })
    await close()
    expect(await said()).toBe('stop\nstart')
    expect(await store.contents()).toBe(before)
  })

  it('restarts the service and leaves the store unchanged if the stop command fails', async () => {
    const changed = await store.contents()
    await expect(restore({ stop: says('stop', 1), start: says('start') })).rejects.toMatchObject({
      code: 'PROCESS_FAILED',
    })
    expect(await said()).toBe('stop\nstart')
    expect(await store.contents()).toBe(changed)
    const own = await liveOf({ service: { stop: says('stop'), start: says('start') } })
    await own.rollback(manifest)
    expect(await listSiblings()).toEqual(['log'])
    expect(await said()).toBe('stop\nstart')
  })

  it.each([
    ['the store is lost', () => rm(store.path, { recursive: true })],
    ['the store is empty', () => rm(store.path, { recursive: true }).then(() => mkdir(store.path))],
    ['the OPTIONS files are lost', () => run({ program: 'find', args: [store.path, '-name', 'OPTIONS-*', '-delete'] })],
  ])('does not start the service if %s, because it may have a wal_dir by now', async (_, lose) => {
    await lose()
    const { warnings } = await restore({ stop: says('stop'), start: says('start') })
    expect(await said()).toBe('stop')
    expect(warnings).toEqual([
      {
        id: 'settings',
        message: expect.stringMatching(/sets wal_dir.* The service was not started. Start it with: sh -c/),
      },
    ])
    expect(await store.contents()).toBe(before)
  })

  it('warns and does not roll back if the start command fails after the commit', async () => {
    const { warnings } = await restore({ stop: says('stop'), start: says('start', 1) })
    expect(warningsOf({ warnings }).join()).toContain('its application failed to start')
    expect(await store.contents()).toBe(before)
  })
})
