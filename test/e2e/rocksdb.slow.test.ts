/** Tests the CLI commands for a RocksDB source, including migrations and the import of older backups. */
import { cp, mkdir, readdir, readFile, stat, writeFile } from 'node:fs/promises'
import { dirname, join } from 'node:path'
import { afterAll, beforeAll, describe, expect, it } from 'vitest'
import { startWorkerProcess } from '../../scripts/quickstart/stack.ts'
import { openRocksdb, storeContents } from '../../scripts/sources/rocksdb.ts'
import type { OpenSample } from '../../scripts/sources/sample.ts'
import { findProgram } from '../../scripts/toolbox/find.ts'
import type { ImportResult, BackupResult } from '../../src/contract/results.ts'
import type { Manifest } from '../../src/core/records/schemas.ts'
import { warningsOf } from '../support/warnings.ts'
import { run } from '../../src/util/process/run.ts'
import { answer, holdfast, refusal } from '../support/cli.ts'
import { openSourceStack, type SourceStack } from '../support/source-stack.ts'
import { awaitFailureDetails } from '../support/workflows/source.ts'

const LDB = findProgram('ldb')
let stack: SourceStack
let path: string
let legacyPath: string
const store = () => stack.samples['store'] ?? { leftovers: async () => ['no sample'] }
const put = async (...pair: string[]) => void (await run({ program: LDB, args: [`--db=${path}`, 'put', ...pair] }))
const get = async (key: string) => (await run({ program: LDB, args: [`--db=${path}`, 'get', key] })).stdout.trim()
const cli = <T>(...args: string[]) => answer<T>(['--config', stack.configFile, ...args])
const manifestOf = async (id: string) => (await cli<{ manifest: Manifest }>('point', 'show', 'store', id)).manifest

const withMigrations: OpenSample = async (dir) => {
  const sample = await openRocksdb(dir)
  path = String(sample.config['path'])
  const ldb = (...words: string[]) => [LDB, `--db=${path}`, ...words]
  const checks = ['sh', '-c', `test "$("$0" --db="$1" get schema)" = "$2"`, LDB, path, '{schemaVersion}']
  const migrations = {
    good: { run: ldb('put', 'schema', '{schemaVersion}'), check: checks },
    // This migration exits with 0, but leaves a store that cannot be opened.
    broken: { run: ['sh', '-c', 'rm "$0"/MANIFEST-*', path], check: checks },
  }
  // Kills the worker in the middle of the migration, like a power loss.
  const killing = { run: ['sh', '-c', '"$0" --db="$1" put half done; kill -9 $PPID; sleep 60', LDB, path] }
  return { ...sample, config: { ...sample.config, migrations: { ...migrations, killing } } }
}

const keepingOnePoint: OpenSample = async (dir) => {
  const sample = await openRocksdb(dir)
  legacyPath = String(sample.config['path'])
  return { ...sample, config: { ...sample.config, retention: { keepLast: 1 } } }
}

beforeAll(async () => {
  stack = await openSourceStack({ store: withMigrations, legacy: keepingOnePoint })
}, 300_000)
afterAll(() => stack?.close())

describe('holdfast point import', { timeout: 300_000 }, () => {
  const backups = () => join(dirname(legacyPath), 'backups')
  beforeAll(async () => {
    for (const day of ['17', '18']) {
      const id = `202510${day}_020000_nightly`
      await mkdir(join(backups(), id), { recursive: true })
      await cp(legacyPath, join(backups(), id, 'data'), { recursive: true })
      const metadata = {
        id,
        backup_type: 'nightly',
        created_at: `2025-10-${day}T02:00:00Z`,
        schema_version: 2,
        tags: ['production'],
      }
      await writeFile(join(backups(), id, 'metadata.json'), JSON.stringify(metadata))
    }
    await mkdir(join(backups(), 'half'))
  })

  it('creates recovery points whose IDs and timestamps reflect the original backup time', async () => {
    const done = await cli<ImportResult>('point', 'import', 'legacy', backups())
    expect(done.imported.map(({ id }) => id)).toEqual(['20251017_020000_imported', '20251018_020000_imported'])
    expect(done).toMatchObject({
      alreadyImported: 0,
      skippedCount: 1,
      skipped: [{ from: join(backups(), 'half'), damaged: false }],
    })
    const { manifest } = await cli<{ manifest: Manifest }>('point', 'show', 'legacy', '20251018_020000_imported')
    expect(manifest).toMatchObject({
      createdAt: '2025-10-18T02:00:00.000Z',
      completedAt: '2025-10-18T02:00:00.000Z',
      tags: ['imported', 'production'],
      schemaVersion: 2,
      imported: { from: join(backups(), '20251018_020000_nightly') },
    })
    expect(warningsOf(manifest).join()).toMatch(/no checksum/)
  })

  it('imports nothing when it is repeated', async () => {
    expect(await cli('point', 'import', 'legacy', backups())).toMatchObject({ imported: [], alreadyImported: 2 })
    const { points } = await cli<{ points: unknown[] }>('point', 'list', 'legacy', '--tag', 'imported')
    expect(points).toHaveLength(2)
  })

  it('creates recovery points that can be verified, and that are pruned after a newer backup', async () => {
    expect(await cli('verify', 'legacy', '20251018_020000_imported')).toMatchObject({ ok: true, depth: 'full' })
    await cli('backup', 'legacy', '--kind', 'manual')
    const { points } = await cli<{ points: { id: string }[] }>('point', 'list', 'legacy')
    // With keepLast: 1, the backup of today does not displace the newest one of the earlier days.
    expect(points.map(({ id }) => id).sort()).toEqual(['20251018_020000_imported', expect.stringMatching(/_manual$/)])
  })

  it('with --dry-run, prints the backups that it would import and skip', async () => {
    const { stdout } = await holdfast([
      '--config',
      stack.configFile,
      'point',
      'import',
      'legacy',
      backups(),
      '--dry-run',
    ])
    expect(stdout).toMatch(
      /^legacy: 1 would be imported, 1 imported before, 1 skipped\n {2}imported of 2025-10-17T02:00:00.000Z/,
    )
    expect(stdout).toMatch(/skipped \S+half {2}it has no metadata.json/)
  })
})

// Last, because one of its tests kills the worker.
describe('a RocksDB source', { timeout: 300_000 }, () => {
  let first: string
  let incremental: string

  it('is backed up manually with a description, tags and a schema version, and verified immediately', async () => {
    const words = ['-d', 'Pre-deployment backup', '-t', 'deployment', '-t', 'production', '--schema-version', '2']
    const done = await cli<BackupResult>('backup', 'store', ...words)
    expect(done).toMatchObject({ kind: 'manual', verification: { ok: true, depth: 'full' } })
    first = done.id
    const manifest = await manifestOf(first)
    expect(manifest).toMatchObject({
      description: 'Pre-deployment backup',
      tags: ['deployment', 'production'],
      schemaVersion: '2',
    })
    expect(manifest.inventory?.['folder']).toMatchObject({ files: manifest.fileCount, bytes: manifest.sizeBytes })
    expect(manifest.inventory?.['folder']?.['checksum']).toMatch(/^[0-9a-f]{64}$/)
    expect(await store().leftovers()).toEqual([])
  })

  it('is backed up with the kinds scheduled and pre_migration', async () => {
    expect(await cli<BackupResult>('backup', 'store', '--kind', 'scheduled')).toMatchObject({ kind: 'scheduled' })
    const before = ['--kind', 'pre_migration', '--schema-version', '2', '-d', 'Pre-migration to v3']
    const { id } = await cli<BackupResult>('backup', 'store', ...before)
    expect(await manifestOf(id)).toMatchObject({ kind: 'pre_migration', schemaVersion: '2' })
  })

  it('is backed up incrementally, which reuses stored files and protects the parent from deletion', async () => {
    await put('k2', 'v2')
    const { id, storedBytes } = await cli<BackupResult>('backup', 'store', '--kind', 'incremental')
    incremental = id
    const manifest = await manifestOf(id)
    expect(manifest.parents.length).toBeGreaterThan(0)
    const parent = manifest.parents[0] ?? ''
    expect(storedBytes).toBeLessThan((await manifestOf(parent)).storedBytes)
    const config = ['--config', stack.configFile]
    expect(await refusal([...config, 'point', 'delete', 'store', parent, '--confirm', parent])).toMatchObject({
      code: 'POINT_PROTECTED',
    })
  })

  it('is summarized by stats, and listed by kind and verification status', async () => {
    expect(await cli('point', 'list', '--stats', 'store')).toMatchObject({
      total_backups: 4,
      by_type: { manual: 1, scheduled: 1, pre_migration: 1, incremental: 1 },
      verified_count: 4,
      unverified_count: 0,
      alerts: [],
    })
    const listed = await cli<{ points: { id: string }[]; total: number }>(
      'point',
      'list',
      'store',
      '--kind',
      'manual',
      '--verified',
    )
    expect(listed).toMatchObject({ total: 1, points: [{ id: first, verified: true }] })
  })

  it('shows the changes between two recovery points with diff', async () => {
    const found = await cli<{ files: { added: unknown[]; same: number }; facts: { item: string }[] }>(
      'point',
      'diff',
      'store',
      first,
      incremental,
    )
    expect(found.files.added.length).toBeGreaterThan(0)
    expect(found.files.same).toBeGreaterThan(0)
    expect(found.facts.map(({ item }) => item)).toContain('folder')
    expect(
      (await holdfast(['--config', stack.configFile, 'point', 'diff', 'store', first, incremental])).stdout,
    ).toMatch(/^store from \S+ to \S+: \d+ files added/)
  })

  it('is restored with --into to a path that is kept when the instance is discarded', async () => {
    const into = join(dirname(path), 'restored')
    const { instance } = await cli<{ instance: string }>('restore', 'store', first, '--into', into)
    await cli('instance', 'discard', 'store', instance)
    expect(await readdir(into)).toContain('CURRENT')
    expect((await stat(into)).mode & 0o777).toBe(0o700)
    expect((await run({ program: LDB, args: [`--db=${into}`, 'get', 'k1'] })).stdout.trim()).toBe('v1')
    expect(await get('k2')).toBe('v2')
  })

  it('is migrated after a verified pre-migration backup', async () => {
    const done = await cli<{ recoveryPoint: string }>('migrate', 'store', '--to', '3', '--run', 'good', '--from', '2')
    expect(done).toMatchObject({ outcome: 'success', schemaVersion: '3', run: 'good', verification: { ok: true } })
    expect(await manifestOf(done.recoveryPoint)).toMatchObject({
      kind: 'pre_migration',
      schemaVersion: '2',
      description: 'Pre-migration to v3',
    })
    expect(await get('schema')).toBe('3')
  })

  it('is rolled back if a migration corrupts it, and the error says so', async () => {
    const before = await storeContents(path)
    const said = await refusal(['--config', stack.configFile, 'migrate', 'store', '--to', '4', '--run', 'broken'])
    expect(said).toMatchObject({ code: 'MIGRATION_FAILED', object: 'broken' })
    expect(said.message).toMatch(/store was restored from \d{8}_\d{6}_pre_migration/)
    expect(await storeContents(path)).toBe(before)
    expect((await readdir(dirname(path))).filter((entry) => entry.includes('_pre_restore_')).length).toBeGreaterThan(0)
  })

  it('is rolled back by the next worker if the worker dies during a migration', async () => {
    const before = await storeContents(path)
    const input = { source: 'store', schemaVersion: 4, run: 'killing' }
    const run = await stack.client.workflow.start('migrate', {
      taskQueue: 'holdfast',
      workflowId: 'migrate-killed',
      args: [input],
    })
    await stack.workerEnded
    expect(await storeContents(path)).not.toBe(before)
    const worker = await startWorkerProcess(dirname(stack.configFile), stack.configFile, {
      roles: 'control,data,host:here',
    })
    try {
      expect(await awaitFailureDetails(run.result())).toMatchObject({
        code: 'MIGRATION_FAILED',
        message: expect.stringMatching(/store was restored from \d{8}_\d{6}_pre_migration/),
      })
      expect(await storeContents(path)).toBe(before)
      expect((await readdir(dirname(path))).filter((entry) => !/^(store|restored)$|_pre_restore_/.test(entry))).toEqual(
        [],
      )
    } finally {
      await worker.stop()
    }
  })

  it('suggests a configured migration if migrate is called without --run', async () => {
    const said = await refusal(['--config', stack.configFile, 'migrate', 'store', '--to', '4'])
    expect(said).toMatchObject({ code: 'INPUT_INVALID', next: 'choose one: --run good' })
  })

  it('is restored offline from the repository alone', async () => {
    const into = join(dirname(path), 'offline')
    const key = /^ {4}test: (\S+)$/m.exec(await readFile(stack.configFile, 'utf8'))?.[1] ?? ''
    const keys = join(dirname(stack.configFile), 'keys')
    const [identity = ''] = (await readdir(keys)).filter((name) => !name.endsWith('.pem'))
    const repository = `folder:${join(dirname(stack.configFile), 'hot')}`
    const args = [
      '--repository',
      repository,
      '--identity',
      join(keys, identity),
      '--public-key',
      `test=${key}`,
      '--into',
      into,
    ]
    const { files } = await answer<{ files: string[] }>(['restore', '--offline', 'store', first, ...args])
    expect(files.length).toBeGreaterThan(3)
    expect((await run({ program: LDB, args: [`--db=${into}`, 'get', 'k1'] })).stdout.trim()).toBe('v1')
  })
})
