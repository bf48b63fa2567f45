import { cp, mkdir, readdir, readFile, rm, stat, writeFile } from 'node:fs/promises'
import { join } from 'node:path'
import { Blake3Hasher } from '@napi-rs/blake-hash'
import { afterAll, afterEach, beforeAll, beforeEach, describe, expect, it } from 'vitest'
import type { Manifest } from '../../src/core/records.ts'
import type { BackupRequest } from '../../src/drivers/driver.ts'
import { createArtifactSink } from '../../src/repository/stream/artifact-sink.ts'
import { createArtifactSource } from '../../src/repository/stream/artifact-source.ts'
import { createMemoryStore } from '../../src/repository/stores/memory.ts'
import { contextFor, failures, nextRequest, openRepository, type Repository } from '../conformance/driver.ts'
import { adoptFrom, findIn } from '../support/adopt.ts'
import { holdOpen, LDB, ldb, makeStore, startWriter, type Store } from '../support/rocksdb.ts'

let store: Store
beforeEach(async () => {
  store = await makeStore()
})
afterEach(() => store.remove())

const make = async (request: BackupRequest = nextRequest(), more: object = {}) => {
  const driver = store.driver(more)
  const { checkpoint, ...rest } = (await driver.snapshot?.(contextFor(), request)) ?? {}
  return { driver, request, folder: String(checkpoint), ...rest }
}
const remove = async ({ driver, request }: Awaited<ReturnType<typeof make>>) => driver.removeSnapshot?.(contextFor(), request.id)
const beside = async () => (await readdir(store.dir)).filter((name) => name !== 'store').sort()

/** A marked fake around the real one: for so many times the store flushes before its checkpoint has ended. */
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

describe('a checkpoint', () => {
  it('is taken while a program has the store open, with what that has not flushed, and shares its files', async () => {
    const close = await holdOpen(store.path)
    const made = await make()
    await close()
    expect(await store.contents(made.folder)).toBe(await store.contents())
    const [sst = ''] = (await readdir(made.folder)).filter((name) => name.endsWith('.sst'))
    expect((await stat(join(made.folder, sst))).ino).toBe((await stat(join(store.path, sst))).ino)
    await remove(made)
    expect(await beside()).toEqual([])
  })

  it('during which the store flushed is thrown away and taken again: it may lack what was only in the log', async () => {
    const count = join(store.dir, 'count')
    const made = await make(nextRequest(), { programs: { ldb: await flushingLdb(count, 2) } })
    expect(await readFile(count, 'utf8')).toBe('tried\ntried\ntried\n')
    expect(await ldb(made.folder, 'get', 'flush-2')).toContain('x')
    expect(await store.contents(made.folder)).toBe(await store.contents())
  })

  it('of a store that is never quiet is refused, and it is said what helps', async () => {
    const driver = store.driver({ programs: { ldb: await flushingLdb(join(store.dir, 'count'), 1e9) } }, 2_000)
    await expect(driver.snapshot?.(contextFor(), nextRequest())).rejects.toMatchObject({
      code: 'SOURCE_LOCKED',
      retryable: true,
      next: expect.stringContaining('checkpoint.command'),
    })
  })

  it('has no hole while a program writes and flushes', async () => {
    const path = join(store.dir, 'busy')
    const { child, stop } = await startWriter(path)
    try {
      for (let round = 0; round < 4; round += 1) {
        // On a busy machine every attempt may overlap a flush. Then the writer is paused until one attempt has succeeded.
        const pause = setTimeout(() => child.kill('SIGSTOP'), 3_000)
        const made = await make(nextRequest(), { path }).finally(() => clearTimeout(pause))
        child.kill('SIGCONT')
        const keys = (await ldb(made.folder, '--key_hex', 'scan', '--no_value')).trim().split('\n')
        // Keys are numbers of eight bytes, and then text.
        expect(Number.parseInt(keys.at(-1)?.slice(2, 18) ?? '', 16)).toBe(keys.length - 1)
        await remove(made)
      }
    } finally {
      await stop()
    }
  })

  it('that is there whole is found again by a second try; the half of a killed one is not taken for it', async () => {
    const request = nextRequest()
    const folder = join(`${store.path}.checkpoints`, `orders-${request.id}`)
    for (const half of ['making-1', 'making-1.tmp', 'making-1-secondary']) await mkdir(join(folder, half), { recursive: true })
    const first = await make({ ...request, attempt: 2 })
    await store.put('later', 'key')
    const second = await make({ ...request, attempt: 3 })
    expect(second.folder).toBe(first.folder)
    expect(await ldb(second.folder, 'scan')).not.toContain('later')
    await remove(second)
    await remove(second)
    expect(await beside()).toEqual([])
  })

  it('by the call of the store itself is given both folders; without a database there it is none', async () => {
    const call = ['sh', '-c', '"$0" --db="$1" checkpoint --checkpoint_dir="$2"', LDB, '{path}', '{checkpoint}']
    const made = await make(nextRequest(), { checkpoint: { command: call } })
    expect(await store.contents(made.folder)).toBe(await store.contents())
    await expect(make(nextRequest(), { checkpoint: { command: ['true'] } })).rejects.toMatchObject({
      message: expect.stringMatching(/^Backup directory not found: .*making-1$/),
    })
    await expect(make(nextRequest(), { checkpoint: { command: ['false'] } })).rejects.toMatchObject({ code: 'PROCESS_FAILED' })
  })

  it('goes where the configuration says, and that folder stays', async () => {
    const checkpointDir = join(store.dir, 'own')
    await mkdir(checkpointDir)
    const made = await make(nextRequest(), { checkpointDir })
    expect(made.folder.startsWith(checkpointDir)).toBe(true)
    await remove(made)
    expect(await readdir(checkpointDir)).toEqual([])
  })

  it('of a store that does not open any more is refused, but before a restore its files are kept as they are', async () => {
    const [manifest = ''] = (await readdir(store.path)).filter((name) => name.startsWith('MANIFEST'))
    await writeFile(join(store.path, manifest), 'nonsense')
    await expect(make()).rejects.toMatchObject({ code: 'SOURCE_UNFIT', object: store.path })
    const made = await make({ ...nextRequest(), kind: 'pre_restore' })
    expect(made).toMatchObject({ asItIs: true })
    expect(await readFile(join(made.folder, manifest), 'utf8')).toBe('nonsense')
    expect(await readdir(made.folder)).not.toContain('LOCK')
    await remove(made)
  })

  it('of a folder that holds no database says so at once', async () => {
    await rm(join(store.path, 'CURRENT'))
    await expect(make()).rejects.toMatchObject({ code: 'SOURCE_UNFIT', message: expect.stringContaining('not a RocksDB database') })
  })
})

describe('before a backup it is said', () => {
  const preflight = async (more: object = {}) => store.driver(more).preflight(contextFor())
  const findings = async (more: object) => (await preflight(more)).findings.filter(({ ok }) => !ok)

  it('that the store is not there', async () => {
    await expect(preflight({ path: join(store.dir, 'nope') })).rejects.toMatchObject({ code: 'SOURCE_UNREACHABLE' })
  })

  it('which column family is lacking, and which there are', async () => {
    const [found] = await findings({ columnFamilies: ['users', 'orders'] })
    expect(found).toMatchObject({ name: 'column families', required: true, detail: 'there is no orders; there is default, users' })
  })

  it('that checkpoints would be copies on another file system, or have no folder', async () => {
    const here = (await stat(store.path)).dev
    const elsewhere = async (folder: string) => ((await stat(folder).catch(() => undefined))?.dev ?? here) !== here
    const other = (await elsewhere('/dev/shm')) ? '/dev/shm' : '/var/tmp'
    if (await elsewhere(other)) expect(await findings({ checkpointDir: other })).toMatchObject([{ name: 'hard links', required: false }])
    expect(await findings({ checkpointDir: join(store.dir, 'nope') })).toMatchObject([{ name: 'checkpoint folder', required: true }])
  })

  it('that ldb cannot read it, which refuses nothing: its own call may', async () => {
    await cp(store.path, join(store.dir, 'broken'), { recursive: true })
    await writeFile(join(store.dir, 'broken', 'CURRENT'), 'MANIFEST-999999\n')
    expect(await findings({ path: join(store.dir, 'broken') })).toMatchObject([{ name: 'column families', required: false }])
  })
})

describe('adoption', () => {
  let repository: Repository
  let backups: string
  beforeAll(async () => {
    repository = await openRepository()
  })
  afterAll(() => rm(repository.dir, { recursive: true, force: true }))
  beforeEach(() => {
    backups = join(store.dir, 'backups')
  })

  /** As a manager of somebody's own keeps them: the store is closed, so a copy of its files is what a checkpoint would be. */
  async function keep(id: string, metadata: object = {}): Promise<string> {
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

  describe('a folder with metadata.json', () => {
    it('becomes a point with all that its metadata says, restores to the last key, and stays as it was', async () => {
      const folder = await keep('20251018_214530_manual')
      const before = await treeOf(backups)
      const contents = await store.contents()
      await store.put('later', 'than the backup')
      const [manifest] = (await adoptFrom(store.driver(), repository, [backups])) as [Manifest]
      expect(await treeOf(backups)).toEqual(before)
      expect(manifest).toMatchObject({
        kind: 'manual',
        createdAt: '2025-10-18T21:45:30.000Z',
        tags: ['adopted', 'deployment', 'production'],
        adopted: { from: folder },
        versions: { meridian: '0.1.0' },
        warnings: [],
      })
      const on = store.driver()
      const dir = join(store.dir, 'copy')
      const source = createArtifactSource({ store: repository.store, identityFile: repository.identity.file })
      const { target } = await on.restore(contextFor(), manifest, source, { dir })
      expect(failures(await on.verify(contextFor(), manifest, target, { depth: 'full', assertions: [] }))).toEqual([])
      expect(await store.contents(target.connection)).toBe(contents)
      await on.destroy({ dir })
    })

    it('keeps its own kind, words and schema version, and the order of time', async () => {
      await keep('20251018_020000_scheduled', { backup_type: 'scheduled', created_at: '2025-10-18T04:00:00+02:00', description: null })
      await keep('20251017_020000_strange', { backup_type: 'hourly', created_at: '2025-10-17T02:00:00Z', schema_version: 'v1' })
      const { backups: found } = await findIn(store.driver(), [backups])
      expect(found).toMatchObject([
        {
          kind: 'adopted',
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

    it('that its manager took before a restore is no safety backup of Holdfast, which would go with the next retention', async () => {
      await keep('20251018_214530_pre_restore', { backup_type: 'pre_restore' })
      const { backups: found } = await findIn(store.driver(), [backups])
      expect(found).toMatchObject([{ kind: 'adopted' }])
    })

    it('is found again as what was adopted, also where a verification has rewritten its metadata; its twin of another time is not it', async () => {
      await keep('a')
      const { backups: first } = await findIn(store.driver(), [backups])
      const known = new Set(first.map(({ origin }) => origin))
      await keep('a', { verified_at: '2025-10-19T00:00:00Z' })
      await keep('b', { created_at: '2025-10-19T21:45:30Z' })
      const again = await findIn(store.driver(), [backups], known)
      expect(again.already).toBe(1)
      expect(again.backups.map(({ from }) => from)).toEqual([join(backups, 'b')])
    })

    it('whose checksum fits is told of without a warning; one that fits no known way, or none, with one', async () => {
      await keep('other-way', { checksum: 'f'.repeat(64) })
      await keep('none', { checksum: null })
      await keep('less', { file_count: 3 })
      const { backups: found } = await findIn(store.driver(), [backups])
      const warnings = Object.fromEntries(found.map(({ from, warnings: said }) => [from.slice(backups.length + 1), said.join()]))
      expect(warnings).toEqual({
        'other-way': expect.stringMatching(/could not be checked/),
        none: expect.stringMatching(/no checksum/),
        less: expect.stringMatching(/says 3 files/),
      })
    })

    it('that was changed since it was looked at is not stored as what it was', async () => {
      const folder = await keep('20251018_214530_manual')
      const on = store.driver()
      const [backup] = (await findIn(on, [folder])).backups
      if (!backup) throw new Error('nothing was found')
      await writeFile(join(folder, 'data', 'added'), 'by somebody')
      const sink = createArtifactSink({ store: createMemoryStore(), prefix: 'holdfast/v1/orders/x/data/', attempt: 1, recipients: [] })
      await expect(on.adoption?.take(contextFor(), backup, 'x', sink)).rejects.toMatchObject({ code: 'INTEGRITY' })
    })

    it('that cannot be a backup any more is called broken, and what never was one is only named', async () => {
      const holed = await keep('holed')
      for (const name of await readdir(join(holed, 'data'))) if (name.startsWith('MANIFEST')) await rm(join(holed, 'data', name))
      await rm(join(await keep('without'), 'metadata.json'))
      await writeFile(join(await keep('unreadable'), 'metadata.json'), '{ "id": 1')
      await keep('tomorrow', { created_at: new Date(Date.now() + 86_400_000).toISOString() })
      await mkdir(join(backups, 'lost+found'))
      const { backups: found, left } = await findIn(store.driver(), [backups])
      expect(found).toEqual([])
      expect(Object.fromEntries(left.map(({ from, broken, why }) => [from.slice(backups.length + 1), [broken, why]]))).toEqual({
        holed: [true, expect.stringMatching(/Failed to open backup database/)],
        without: [true, expect.stringMatching(/no metadata.json/)],
        unreadable: [true, expect.stringMatching(/does not describe a backup/)],
        tomorrow: [true, expect.stringMatching(/in the future/)],
        'lost+found': [false, expect.stringMatching(/no metadata.json/)],
      })
    })
  })
})
