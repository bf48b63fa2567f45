import { cp, mkdir, readdir, readFile, rm, stat, writeFile } from 'node:fs/promises'
import { join } from 'node:path'
import { Blake3Hasher } from '@napi-rs/blake-hash'
import { afterAll, afterEach, beforeAll, beforeEach, describe, expect, it } from 'vitest'
import type { Manifest } from '../../../src/core/records/schemas.ts'
import type { BackupRequest } from '../../../src/driver-kit/job.ts'
import { createArtifactSink } from '../../../src/repository/stream/artifact-sink.ts'
import { createArtifactSource } from '../../../src/repository/stream/artifact-source.ts'
import { createMemoryStore } from '../../support/memory-store.ts'
import { contextFor, failures, nextRequest, openRepository, type Repository } from '../../conformance/driver.ts'
import { importWithDriver, findIn } from '../../support/import.ts'
import { holdOpen, LDB, ldb, makeStore, startWriter, type Store } from '../../support/rocksdb.ts'
import { warningsOf } from '../../support/warnings.ts'

let store: Store
beforeEach(async () => {
  store = await makeStore()
})
afterEach(() => store.remove())

const make = async (request: BackupRequest = nextRequest(), more: object = {}) => {
  const driver = store.driver(more)
  const { checkpoint, ...rest } = (await driver.snapshots?.create(contextFor(), request)) ?? {}
  return { driver, request, folder: String(checkpoint), ...rest }
}
const remove = async ({ driver, request }: Awaited<ReturnType<typeof make>>) =>
  driver.snapshots?.remove(contextFor(), request.id)
const listSiblings = async () => (await readdir(store.dir)).filter((name) => name !== 'store').sort()

/**
 * Creates a stand-in for ldb that wraps the real one. During the first `times` checkpoints, it makes the store flush.
 */
async function flushingLdb(count: string, times: number): Promise<string> {
  const program = join(store.dir, 'ldb')
  const script = `#!/bin/sh
"${LDB}" "$@" || exit 1
case "$*" in *checkpoint_dir*) ;; *) exit 0 ;; esac
echo tried >> "${count}"
n=$(wc -l < "${count}")
[ "$n" -gt ${times} ] || "${LDB}" --db="${store.path}" put "flush-$n" x > /dev/null
`
  await writeFile(program, script, { mode: 0o755 })
  return program
}

describe('a RocksDB checkpoint', () => {
  it('of an open store includes unflushed writes and hard-links the SST files', async () => {
    const close = await holdOpen(store.path)
    const made = await make()
    await close()
    expect(await store.contents(made.folder)).toBe(await store.contents())
    const [sst = ''] = (await readdir(made.folder)).filter((name) => name.endsWith('.sst'))
    expect((await stat(join(made.folder, sst))).ino).toBe((await stat(join(store.path, sst))).ino)
    await remove(made)
    expect(await listSiblings()).toEqual([])
  })

  it('is discarded and retried if the store flushed meanwhile, because it may lack WAL-only writes', async () => {
    const count = join(store.dir, 'count')
    const made = await make(nextRequest(), { programs: { ldb: await flushingLdb(count, 2) } })
    expect(await readFile(count, 'utf8')).toBe('tried\ntried\ntried\n')
    expect(await ldb(made.folder, 'get', 'flush-2')).toContain('x')
    expect(await store.contents(made.folder)).toBe(await store.contents())
  })

  it('fails with SOURCE_LOCKED and suggests checkpoint.command if the store flushes during every attempt', async () => {
    const driver = store.driver({ programs: { ldb: await flushingLdb(join(store.dir, 'count'), 1e9) } }, 2_000)
    await expect(driver.snapshots?.create(contextFor(), nextRequest())).rejects.toMatchObject({
      code: 'SOURCE_LOCKED',
      retryable: true,
      next: expect.stringContaining('checkpoint.command'),
    })
  })

  it('has no missing keys while another process writes and flushes', async () => {
    const path = join(store.dir, 'busy')
    const { child, stop } = await startWriter(path)
    try {
      for (let round = 0; round < 4; round += 1) {
        // On a busy machine every attempt may overlap a flush. Then the writer is paused until one attempt has
        // succeeded.
        const pause = setTimeout(() => child.kill('SIGSTOP'), 3_000)
        const made = await make(nextRequest(), { path }).finally(() => clearTimeout(pause))
        child.kill('SIGCONT')
        const keys = (await ldb(made.folder, '--key_hex', 'scan', '--no_value')).trim().split('\n')
        // Each key is an 8-byte number followed by text.
        expect(Number.parseInt(keys.at(-1)?.slice(2, 18) ?? '', 16)).toBe(keys.length - 1)
        await remove(made)
      }
    } finally {
      await stop()
    }
  })

  it('is reused by a retry if it is complete, and a partial one from a killed attempt is ignored', async () => {
    const request = nextRequest()
    const folder = join(`${store.path}.checkpoints`, `orders-${request.id}`)
    for (const half of ['making-1', 'making-1.tmp', 'making-1-secondary'])
      await mkdir(join(folder, half), { recursive: true })
    const first = await make({ ...request, attempt: 2 })
    await store.put('later', 'key')
    const second = await make({ ...request, attempt: 3 })
    expect(second.folder).toBe(first.folder)
    expect(await ldb(second.folder, 'scan')).not.toContain('later')
    await remove(second)
    await remove(second)
    expect(await listSiblings()).toEqual([])
  })

  it('can be made by checkpoint.command, and fails if that command fails or creates no database', async () => {
    const call = ['sh', '-c', '"$0" --db="$1" checkpoint --checkpoint_dir="$2"', LDB, '{path}', '{checkpoint}']
    const made = await make(nextRequest(), { checkpoint: { command: call } })
    expect(await store.contents(made.folder)).toBe(await store.contents())
    await expect(make(nextRequest(), { checkpoint: { command: ['true'] } })).rejects.toMatchObject({
      message: expect.stringMatching(/^Backup directory not found: .*making-1$/),
    })
    await expect(make(nextRequest(), { checkpoint: { command: ['false'] } })).rejects.toMatchObject({
      code: 'PROCESS_FAILED',
    })
  })

  it('is created in checkpointDir, which is kept after the checkpoint is removed', async () => {
    const checkpointDir = join(store.dir, 'own')
    await mkdir(checkpointDir)
    const made = await make(nextRequest(), { checkpointDir })
    expect(made.folder.startsWith(checkpointDir)).toBe(true)
    await remove(made)
    expect(await readdir(checkpointDir)).toEqual([])
  })

  it('of a corrupt store fails, except for a pre-restore backup, which copies the files unchanged', async () => {
    const [manifest = ''] = (await readdir(store.path)).filter((name) => name.startsWith('MANIFEST'))
    await writeFile(join(store.path, manifest), 'nonsense')
    await expect(make()).rejects.toMatchObject({ code: 'SOURCE_UNFIT', object: store.path })
    const made = await make({ ...nextRequest(), kind: 'pre_restore' })
    expect(made).toMatchObject({ isRawCopy: true })
    expect(await make({ ...made.request, attempt: 2 }), 'a retry').toMatchObject({ isRawCopy: true })
    expect(await readFile(join(made.folder, manifest), 'utf8')).toBe('nonsense')
    expect(await readdir(made.folder)).not.toContain('LOCK')
    await remove(made)
  })

  it('fails with SOURCE_UNFIT if the directory is not a RocksDB database', async () => {
    await rm(join(store.path, 'CURRENT'))
    await expect(make()).rejects.toMatchObject({
      code: 'SOURCE_UNFIT',
      message: expect.stringContaining('not a RocksDB database'),
    })
  })
})

describe('RocksDB preflight', () => {
  const preflight = async (more: object = {}) => store.driver(more).preflight(contextFor())
  const checks = async (more: object) => (await preflight(more)).checks.filter(({ ok }) => !ok)

  it('fails if the store does not exist', async () => {
    await expect(preflight({ path: join(store.dir, 'nope') })).rejects.toMatchObject({ code: 'SOURCE_UNREACHABLE' })
  })

  it('names a missing column family and lists the existing ones', async () => {
    const [found] = await checks({ columnFamilies: ['users', 'orders'] })
    expect(found).toMatchObject({
      name: 'column families',
      required: true,
      detail: 'missing: orders; found: default, users',
    })
  })

  it('reports a checkpointDir that is on another file system or does not exist', async () => {
    const here = (await stat(store.path)).dev
    const elsewhere = async (folder: string) => ((await stat(folder).catch(() => undefined))?.dev ?? here) !== here
    const other = (await elsewhere('/dev/shm')) ? '/dev/shm' : '/var/tmp'
    if (await elsewhere(other))
      expect(await checks({ checkpointDir: other })).toMatchObject([{ name: 'hard links', required: false }])
    expect(await checks({ checkpointDir: join(store.dir, 'nope') })).toMatchObject([
      { name: 'checkpoint folder', required: true },
    ])
  })

  it('only warns if ldb cannot read the store', async () => {
    await cp(store.path, join(store.dir, 'broken'), { recursive: true })
    await writeFile(join(store.dir, 'broken', 'CURRENT'), 'MANIFEST-999999\n')
    expect(await checks({ path: join(store.dir, 'broken') })).toMatchObject([
      { name: 'column families', required: false },
    ])
  })
})

describe('RocksDB import', () => {
  let repository: Repository
  let backups: string
  beforeAll(async () => {
    repository = await openRepository()
  })
  afterAll(() => rm(repository.dir, { recursive: true, force: true }))
  beforeEach(() => {
    backups = join(store.dir, 'backups')
  })

  /**
   * Writes a backup in the layout of a third-party backup manager. The store is closed, so a file copy is equivalent to
   * a checkpoint.
   */
  async function writeLegacyBackup(id: string, metadata: object = {}): Promise<string> {
    const folder = join(backups, id)
    await mkdir(folder, { recursive: true })
    await cp(store.path, join(folder, 'data'), { recursive: true })
    const names = (await readdir(join(folder, 'data'))).sort()
    const hasher = new Blake3Hasher()
    let bytes = 0
    for (const name of names) {
      const content = await readFile(join(folder, 'data', name))
      hasher.update(content)
      bytes += content.length
    }
    const written = {
      id,
      backup_type: 'manual',
      created_at: '2025-10-18T21:45:30Z',
      size_bytes: bytes,
      file_count: names.length,
      checksum: hasher.digest('hex'),
      meridian_version: '0.1.0',
      description: 'Pre-deployment backup',
      schema_version: 2,
      verified: true,
      tags: ['deployment', 'production'],
      ...metadata,
    }
    await writeFile(join(folder, 'metadata.json'), JSON.stringify(written))
    return folder
  }

  async function treeOf(folder: string): Promise<string[]> {
    const names = (await readdir(folder, { recursive: true })).sort()
    return Promise.all(names.map(async (name) => `${name} ${(await stat(join(folder, name))).mtimeMs}`))
  }

  describe('a backup directory with metadata.json', () => {
    it('becomes a restorable recovery point with its metadata, and is not modified', async () => {
      const folder = await writeLegacyBackup('20251018_214530_manual')
      const before = await treeOf(backups)
      const contents = await store.contents()
      await store.put('later', 'than the backup')
      const [manifest] = (await importWithDriver(store.driver(), repository, [backups])) as [Manifest]
      expect(await treeOf(backups)).toEqual(before)
      expect(manifest).toMatchObject({
        kind: 'manual',
        createdAt: '2025-10-18T21:45:30.000Z',
        tags: ['imported', 'deployment', 'production'],
        imported: { from: folder },
        versions: { meridian: '0.1.0' },
        warnings: [],
      })
      const on = store.driver()
      const dir = join(store.dir, 'copy')
      const source = createArtifactSource({ store: repository.store, identityFile: repository.identity.file })
      const { target } = await on.restore(contextFor(), manifest, source, { dir })
      expect(failures(await on.verify(contextFor(), manifest, target, { depth: 'full', checks: [] }))).toEqual([])
      expect(await store.contents(target.connection)).toBe(contents)
      await on.destroy({ dir })
    })

    it('keeps its kind, description and schema version, and is listed in chronological order', async () => {
      await writeLegacyBackup('20251018_020000_scheduled', {
        backup_type: 'scheduled',
        created_at: '2025-10-18T04:00:00+02:00',
        description: null,
      })
      await writeLegacyBackup('20251017_020000_strange', {
        backup_type: 'hourly',
        created_at: '2025-10-17T02:00:00Z',
        schema_version: 'v1',
      })
      const { backups: found } = await findIn(store.driver(), [backups])
      expect(found).toMatchObject([
        {
          kind: 'imported',
          createdAt: '2025-10-17T02:00:00.000Z',
          schemaVersion: 'v1',
          description: expect.stringMatching(/^Pre-deployment backup; imported from /),
        },
        {
          kind: 'scheduled',
          createdAt: '2025-10-18T02:00:00.000Z',
          schemaVersion: 2,
          description: expect.stringMatching(/^imported from /),
        },
      ])
    })

    it('is read as the real system writes it: types in PascalCase, times in nanoseconds, and the field backup_id', async () => {
      for (const [day, backup_type] of ['Manual', 'Scheduled', 'PreMigration', 'Incremental', 'PreRestore'].entries()) {
        const created_at = `2025-10-1${day}T21:45:30.123456789Z`
        const renamed = day === 1 && { id: undefined, backup_id: backup_type }
        await writeLegacyBackup(backup_type, {
          backup_type,
          created_at,
          schema_version: null,
          verified_at: null,
          tags: [],
          ...renamed,
        })
      }
      const { backups: found } = await findIn(store.driver(), [backups])
      expect(found.map(({ kind }) => kind)).toEqual(['manual', 'scheduled', 'pre_migration', 'incremental', 'imported'])
    })

    it('of type pre_restore is imported with kind imported, so that it is not pruned as a safety backup', async () => {
      await writeLegacyBackup('20251018_214530_pre_restore', { backup_type: 'pre_restore' })
      const { backups: found } = await findIn(store.driver(), [backups])
      expect(found).toMatchObject([{ kind: 'imported' }])
    })

    it('counts as imported even after its metadata is rewritten, unlike identical data with another date', async () => {
      await writeLegacyBackup('a')
      const { backups: first } = await findIn(store.driver(), [backups])
      const known = new Set(first.map(({ origin }) => origin))
      await writeLegacyBackup('a', { verified_at: '2025-10-19T00:00:00Z' })
      await writeLegacyBackup('b', { created_at: '2025-10-19T21:45:30Z' })
      const again = await findIn(store.driver(), [backups], known)
      expect(again.alreadyImported).toBe(1)
      expect(again.backups.map(({ from }) => from)).toEqual([join(backups, 'b')])
    })

    it('gets a warning if its checksum is unverifiable or missing, or its file count is wrong', async () => {
      await writeLegacyBackup('other-way', { checksum: 'f'.repeat(64) })
      await writeLegacyBackup('none', { checksum: null })
      await writeLegacyBackup('less', { file_count: 3 })
      const { backups: found } = await findIn(store.driver(), [backups])
      const warnings = Object.fromEntries(
        found.map((backup) => [backup.from.slice(backups.length + 1), warningsOf(backup).join()]),
      )
      expect(warnings).toEqual({
        'other-way': expect.stringMatching(/could not be checked/),
        none: expect.stringMatching(/no checksum/),
        less: expect.stringMatching(/records 3 files/),
      })
    })

    it('fails with INTEGRITY if it changed between listing and import', async () => {
      const folder = await writeLegacyBackup('20251018_214530_manual')
      const on = store.driver()
      const [backup] = (await findIn(on, [folder])).backups
      if (!backup) throw new Error('nothing was found')
      await writeFile(join(folder, 'data', 'added'), 'by somebody')
      const sink = createArtifactSink({
        store: createMemoryStore(),
        prefix: 'holdfast/v1/orders/x/data/',
        attempt: 1,
        recipients: [],
      })
      await expect(on.importer?.import(contextFor(), backup, 'x', sink)).rejects.toMatchObject({ code: 'INTEGRITY' })
    })

    it('is reported as broken if it is invalid, while an unrelated directory is only listed as skipped', async () => {
      const holed = await writeLegacyBackup('holed')
      for (const name of await readdir(join(holed, 'data')))
        if (name.startsWith('MANIFEST')) await rm(join(holed, 'data', name))
      await rm(join(await writeLegacyBackup('without'), 'metadata.json'))
      await writeFile(join(await writeLegacyBackup('unreadable'), 'metadata.json'), '{ "id": 1')
      await writeLegacyBackup('tomorrow', { created_at: new Date(Date.now() + 86_400_000).toISOString() })
      await mkdir(join(backups, 'lost+found'))
      const { backups: found, skipped } = await findIn(store.driver(), [backups])
      expect(found).toEqual([])
      expect(
        Object.fromEntries(
          skipped.map(({ from, damaged, reason }) => [from.slice(backups.length + 1), [damaged, reason]]),
        ),
      ).toEqual({
        holed: [true, expect.stringMatching(/Failed to open backup database/)],
        without: [true, expect.stringMatching(/no metadata.json/)],
        unreadable: [true, expect.stringMatching(/does not describe a backup/)],
        tomorrow: [true, expect.stringMatching(/in the future/)],
        'lost+found': [false, expect.stringMatching(/no metadata.json/)],
      })
    })
  })
})
