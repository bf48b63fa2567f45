/** Tests backups of writes that exist only in the WAL, with the system's ldb and with the ldb of RocksDB 9. */
import { spawn } from 'node:child_process'
import { once } from 'node:events'
import { cp, mkdir, mkdtemp, readdir, readFile, rename, rm, writeFile } from 'node:fs/promises'
import { tmpdir } from 'node:os'
import { join } from 'node:path'
import { afterAll, afterEach, beforeAll, beforeEach, describe, expect, it, onTestFinished } from 'vitest'
import { findProgram, lookUpProgram } from '../../../scripts/toolbox/find.ts'
import { rocksdbSource } from '../../../src/drivers/rocksdb/config.ts'
import { driver as rocksdbDriver } from '../../../src/drivers/rocksdb/driver.ts'
import { refuseManualWalFlush } from '../../../src/drivers/rocksdb/unlogged-writes.ts'
import { createArtifactSource } from '../../../src/repository/stream/artifact-source.ts'
import { run } from '../../../src/util/process/run.ts'
import { until } from '../../../src/util/concurrency/wait.ts'
import { bindInPlace } from '../../support/bound-in-place.ts'
import {
  contextFor,
  failures,
  nextRequest,
  openRepository,
  openTestSource,
  type Repository,
  takePoint,
} from '../../conformance/driver.ts'

describe.each((['ldb', 'ldb-9'] as const).filter(lookUpProgram))('a backup with %s', (name) => {
  const program = findProgram(name)
  let repository: Repository
  let dir: string
  let path: string
  const ldb = async (db: string, ...args: string[]) => (await run({ program, args: [`--db=${db}`, ...args] })).stdout
  const driver = (more: object = {}) => {
    const config = rocksdbSource.parse({
      driver: 'rocksdb',
      host: 'here',
      repository: 'hot',
      path,
      programs: { ldb: program },
      ...more,
    })
    return openTestSource(rocksdbDriver, config)
  }
  beforeAll(async () => {
    repository = await openRepository()
  })
  afterAll(() => rm(repository.dir, { recursive: true, force: true }))
  beforeEach(async () => {
    dir = await mkdtemp(join(tmpdir(), 'hfw-'))
    path = join(dir, 'store')
    await ldb(path, 'put', 'a', '1', '--create_if_missing')
    await ldb(path, 'compact')
  })
  afterEach(() => rm(dir, { recursive: true, force: true }))

  async function backUpAndRestore() {
    const manifest = await takePoint(driver(), repository, nextRequest())
    const source = createArtifactSource({ store: repository.store, identityFile: repository.identity.file })
    const { target } = await driver().restore(contextFor(), manifest, source, { dir: join(dir, 'scratch') })
    expect(failures(await driver().verify(contextFor(), manifest, target, { depth: 'full', checks: [] }))).toEqual([])
    return { manifest, copy: target.connection }
  }
  async function setOption(option: string, value: string): Promise<void> {
    for (const file of (await readdir(path)).filter((one) => one.startsWith('OPTIONS-'))) {
      const text = (await readFile(join(path, file), 'utf8')).replace(new RegExp(`^ *${option}=.*\\n`, 'm'), '')
      const section = option === 'rocksdb_version' ? '[Version]' : '[DBOptions]'
      await writeFile(join(path, file), text.replace(section, `${section}\n  ${option}=${value}`))
    }
  }

  it('has the unflushed writes of another column family, and the OPTIONS file', async () => {
    await ldb(path, 'create_column_family', 'users')
    await ldb(path, '--column_family=users', 'put', 'b', '2')
    const { manifest, copy } = await backUpAndRestore()
    expect(await ldb(copy, '--column_family=users', 'get', 'b')).toBe('2\n')
    expect(manifest.artifacts.map(({ role }) => role)).toContain('options')
    expect(manifest.warnings).toEqual([])
  })

  it('has the writes of a program that keeps the store open', async () => {
    const writer = spawn(program, [`--db=${path}`, 'query'], { stdio: ['pipe', 'ignore', 'ignore'] })
    const exited = once(writer, 'exit')
    onTestFinished(async () => void (writer.kill('SIGKILL') && (await exited)))
    writer.stdin.write('put b 2\ndelete a\n')
    const keys = async (db: string) => (await ldb(db, 'scan', '--no_value')).trim()
    await until(async () => (await keys(path).catch(() => '')) === 'b', {
      timeoutMs: 60_000,
      label: 'the writes to reach the WAL',
    })
    expect(await keys((await backUpAndRestore()).copy)).toBe('b')
  })

  it('includes a separate wal_dir, which neither a restored instance nor a restore in place modifies', async () => {
    const walDir = join(dir, 'wal')
    await mkdir(walDir)
    await setOption('wal_dir', walDir)
    await ldb(path, 'put', 'b', '2')
    const logs = await readdir(walDir)
    expect(logs).not.toEqual([])
    const { manifest, copy } = await backUpAndRestore()
    await ldb(copy, 'put', 'c', '3')
    expect(await ldb(copy, 'get', 'b')).toBe('2\n')
    expect(await readdir(walDir)).toEqual(logs)

    const refusal = { code: 'SOURCE_UNFIT', message: expect.stringContaining(walDir) }
    await expect(
      driver().inPlace?.check({ context: contextFor(), manifest, artifacts: createArtifactSource(repository) }, ''),
    ).rejects.toMatchObject(refusal)
    for (const file of await readdir(path)) if (file.endsWith('.log')) await rm(join(path, file))
    await rename(walDir, `${walDir}-unmounted`)
    await expect(takePoint(driver(), repository, nextRequest())).rejects.toMatchObject(refusal)
    await rm(path, { recursive: true })
    await expect(
      driver().inPlace?.check({ context: contextFor(), manifest, artifacts: createArtifactSource(repository) }, ''),
    ).rejects.toMatchObject(refusal)
  })

  it('says where the restored WAL files belong if the store has a wal_dir', async () => {
    const [walDir, into] = [join(dir, 'wal'), join(dir, 'restored')]
    await mkdir(walDir)
    await setOption('wal_dir', walDir)
    await ldb(path, 'put', 'b', '2')
    const manifest = await takePoint(driver(), repository, nextRequest())
    await ldb(path, 'delete', 'b')
    const source = createArtifactSource({ store: repository.store, identityFile: repository.identity.file })
    const { notes } = await driver().restore(contextFor(), manifest, source, {
      dir: join(dir, 'scratch'),
      options: { into },
    })
    expect(notes).toEqual([expect.stringMatching(`its WAL in ${walDir}.* move ${into}/\\*.log into it`)])

    await rename(walDir, `${walDir}-old`)
    await mkdir(walDir)
    for (const file of await readdir(into))
      if (file.endsWith('.log')) await rename(join(into, file), join(walDir, file))
    path = into
    await setOption('wal_dir', walDir)
    expect(await ldb(into, 'get', 'b')).toBe('2\n')
  })

  it('points out a wal_dir that was set after the backup, also if the store is lost', async () => {
    const manifest = await takePoint(driver(), repository, nextRequest())
    const walDir = join(dir, 'wal')
    await mkdir(walDir)
    await setOption('wal_dir', walDir)
    await ldb(path, 'delete', 'a')
    const source = createArtifactSource({ store: repository.store, identityFile: repository.identity.file })
    const restoreInto = async (into: string) =>
      (await driver().restore(contextFor(), manifest, source, { dir: `${into}-scratch`, options: { into } })).notes
    expect.soft(await restoreInto(join(dir, 'first'))).toEqual([expect.stringContaining(`its WAL in ${walDir}`)])

    await rm(path, { recursive: true })
    expect
      .soft(await restoreInto(join(dir, 'second')))
      .toEqual([expect.stringContaining('whether wal_dir was set after the backup')])
    const live = bindInPlace(driver(), source, join(dir, 'in-place'))
    const { notes, warnings } = await live.commit(
      manifest,
      await live.fingerprint(),
      (await live.stage(manifest)).staged,
    )
    expect(notes?.join()).not.toContain('you can now start')
    expect(warnings).toEqual([{ id: 'settings', message: expect.stringContaining(`move ${path}/*.log into it`) }])
  })

  /**
   * Keeps a new store open through RocksDB's C API. `writes` has `logged` or `unlogged` for each put; the latter go to
   * the family `cache`.
   */
  async function openWithWrites(writes: string[]): Promise<void> {
    const library =
      /librocksdb\S* => (\S+)/.exec((await run({ program: 'ldd', args: [findProgram('ldb')] })).stdout)?.[1] ?? ''
    const script = `import sys
from ctypes import *
library, path, *writes = sys.argv[1:]
def call(name, *args):
    function = getattr(CDLL(library), 'rocksdb_' + name)
    function.restype = c_void_p
    return c_void_p(function(*args))
error, options, one = byref(c_char_p()), call('options_create'), c_size_t(1)
call('options_set_create_if_missing', options, 1)
db = call('open', options, path.encode(), error)
cache = call('create_column_family', db, options, b'cache', error)
for write in writes:
    how = call('writeoptions_create')
    call('writeoptions_disable_WAL', how, int(write == 'unlogged'))
    if write == 'unlogged': call('put_cf', db, how, cache, b'k', one, b'v', one, error)
    else: call('put', db, how, b'k', one, b'v', one, error)
print(flush=True)
sys.stdin.read()`
    path = join(dir, 'open')
    const writer = spawn('python3', ['-c', script, library, path, ...writes], { stdio: ['pipe', 'pipe', 'inherit'] })
    const exited = once(writer, 'exit')
    onTestFinished(async () => void (writer.kill('SIGKILL') && (await exited)))
    await once(writer.stdout, 'data')
  }

  it.each([
    { sign: 'its WAL is empty', writes: ['unlogged'] },
    { sign: 'the WAL skips sequence numbers', writes: ['logged', 'unlogged', 'logged'] },
  ])('warns about writes that are only in memory: $sign', async ({ sign, writes }) => {
    await openWithWrites(writes)
    const { manifest } = await backUpAndRestore()
    expect(manifest.warnings).toEqual([{ id: 'left-out', message: expect.stringContaining(sign) }])
    expect(manifest.omissions).toMatchObject([{ names: expect.arrayContaining(['cache']) }])
  })

  it('is refused if manual_wal_flush keeps writes only in memory', async () => {
    path = join(dir, 'only-options')
    await mkdir(path)
    await writeFile(join(path, 'OPTIONS-000001'), '[DBOptions]\n  manual_wal_flush=true\n')
    await expect(refuseManualWalFlush(path)).rejects.toMatchObject({
      code: 'SOURCE_UNFIT',
      message: expect.stringContaining('only in memory'),
    })
  })

  it('names a column family whose writes are only in memory, even if the WAL shows no sign of them', async () => {
    await openWithWrites(['logged', 'logged', 'unlogged'])
    const { manifest } = await backUpAndRestore()
    expect(manifest).toMatchObject({ warnings: [], omissions: [{ cause: 'unsupported', names: ['cache'] }] })
  })

  it.each(['no WAL file', 'only outdated WAL files'])('is refused if the worker sees %s in wal_dir', async (found) => {
    const walDir = join(dir, 'wal')
    await mkdir(walDir)
    await setOption('wal_dir', walDir)
    await ldb(path, 'put', 'b', '2')
    const visible = join(dir, 'visible')
    await (found === 'no WAL file' ? mkdir(visible) : cp(walDir, visible, { recursive: true }))
    await ldb(path, 'put', 'c', '3')
    await rm(walDir, { recursive: true })
    await rename(visible, walDir)
    const refusal = { code: 'SOURCE_UNFIT', message: expect.stringContaining(`${found} in ${walDir}`) }
    await expect(takePoint(driver(), repository, nextRequest())).rejects.toMatchObject(refusal)
  })

  it('is refused without a WAL file only while the store is open', async () => {
    const removeWal = async () => {
      for (const file of await readdir(path)) if (file.endsWith('.log')) await rm(join(path, file))
    }
    await removeWal()
    await backUpAndRestore()
    const writer = spawn(program, [`--db=${path}`, 'query'], { stdio: ['pipe', 'ignore', 'ignore'] })
    const exited = once(writer, 'exit')
    onTestFinished(async () => void (writer.kill('SIGKILL') && (await exited)))
    writer.stdin.write('put b 2\n')
    await until(async () => (await ldb(path, 'get', 'b').catch(() => '')) === '2\n', {
      timeoutMs: 60_000,
      label: 'the write to reach the WAL',
    })
    await removeWal()
    await expect(takePoint(driver(), repository, nextRequest())).rejects.toThrow('no WAL file')
  })

  it('fails if the checkpoint from checkpoint.command lacks unflushed writes', async () => {
    await ldb(path, 'put', 'b', '2')
    const command = ['sh', '-c', 'cp -r "$0" "$1" && rm "$1"/*.log', '{path}', '{checkpoint}']
    await expect(takePoint(driver({ checkpoint: { command } }), repository, nextRequest())).rejects.toThrow(
      'column family default has 1 writes since its last flush, and the checkpoint has 0',
    )
  })

  it('reports an ldb that is older than the store', async () => {
    const check = async () => (await driver().preflight(contextFor())).checks.find((one) => one.name === 'ldb version')
    expect(await check()).toMatchObject({ ok: true })
    await setOption('rocksdb_version', '30.1.0')
    expect(await check()).toMatchObject({ ok: false, next: expect.stringContaining('RocksDB 30.1 or later') })
  })
})
