/**
 * Tests the two renames that commit a physical restore in place, and their rollback, with interference from another
 * attempt or a process supervisor. Uses plain directories and no server.
 */
import fs, { mkdir, readdir, readFile, readlink, rm, stat, symlink, writeFile } from 'node:fs/promises'
import { syncBuiltinESMExports } from 'node:module'
import { basename, dirname, join } from 'node:path'
import { afterEach, beforeEach, describe, expect, it } from 'vitest'
import { createAccessibleTempDir } from '../../../scripts/toolbox/postgres.ts'
import { HoldfastError } from '../../../src/core/errors.ts'
import {
  openSwapJournal,
  rollBackSwap,
  type StagedDirectory,
  swapDirectory,
} from '../../../src/driver-kit/directory-swap.ts'
import {
  type LiveCluster,
  readClusterFingerprint,
  toSwapTarget,
} from '../../../src/drivers/postgres-physical/live-cluster.ts'
import { MOUNT_DATA_PATTERN, MOUNT_WORK_DIR, stageLinks } from '../../../src/drivers/postgres-physical/site-layout.ts'
import { createMarkedDir } from '../../../src/driver-kit/scratch-dir.ts'
import { startDaemon } from '../../../src/util/process/run.ts'
import { processesIn } from '../../../src/util/process/find-processes.ts'
import { until } from '../../../src/util/concurrency/wait.ts'
import { quiet } from '../../support/physical.ts'

let root: string
let dataDir: string
let kept: string
let copy: string
let staged: StagedDirectory
let place: LiveCluster

/** Creates a stand-in for a data directory, with an empty control file and a `name` file that identifies it. */
async function cluster(dir: string, name: string, files: string[] = []): Promise<void> {
  await mkdir(join(dir, 'global'), { recursive: true })
  for (const file of ['global/pg_control', ...files]) await writeFile(join(dir, file), '')
  await writeFile(join(dir, 'name'), name)
}
const nameIn = (dir: string) => readFile(join(dir, 'name'), 'utf8')
/** Returns a service whose stop and start commands run a shell snippet and record that they ran. */
const service = (stop: string, start = 'true') => ({
  stop: ['sh', '-ec', `${stop}; echo stop >> ${root}/called`],
  start: ['sh', '-ec', `${start}; echo start >> ${root}/called`],
})
const called = async () => (await readFile(join(root, 'called'), 'utf8').catch(() => '')).split('\n').slice(0, -1)
const swap = (live: LiveCluster, requireCurrent?: () => Promise<void>) =>
  swapDirectory(toSwapTarget(live, 'p'), staged, { ...quiet(), requireConfirmed: async () => {}, requireCurrent })
const underWay = async () => (await readdir(root)).some((name) => name.endsWith('restore-under-way'))

beforeEach(async () => {
  root = await createAccessibleTempDir('holdfast-swap-')
  dataDir = join(root, 'data')
  kept = `${dataDir}.before-p`
  copy = join(root, 'data.p-1234', 'data')
  await createMarkedDir(dirname(copy))
  await cluster(copy, 'new', ['recovery.signal'])
  staged = { path: copy, inode: String((await stat(copy)).ino) }
  await writeFile(join(root, 'pg_controldata'), '#!/bin/sh\necho "Database system identifier: 7"\n', { mode: 0o755 })
  place = { host: 'db1', dataDir, service: undefined, binDir: root, connection: `host=${root}` }
})
afterEach(() => rm(root, { recursive: true, force: true }))

describe('between the two renames', () => {
  beforeEach(async () => {
    await cluster(kept, 'old')
    await openSwapJournal(dataDir).write({ staged, kept })
  })

  it('the fingerprint is read from the renamed old cluster, so the same command can resume', async () => {
    expect(await readClusterFingerprint(place)).toBe(`db1:${dataDir}:7`)
  })

  it('the commit fails and moves the old cluster back if a process was started on it', async () => {
    const server = await startDaemon({ program: 'sleep', args: ['600'], cwd: kept }, { logFile: join(root, 'log') })
    try {
      const works = async () => (await processesIn(kept)).some(({ name }) => name === 'sleep')
      await until(works, { timeoutMs: 60_000, label: 'the process to work there' })
      await expect(swap(place)).rejects.toMatchObject({
        code: 'SOURCE_LOCKED',
        retryable: false,
        message: expect.stringContaining(
          `${dataDir}: sleep (pid ${server.pid}) opened it after the server was stopped`,
        ),
        next: expect.stringContaining('Restart='),
      })
      expect(await nameIn(dataDir)).toBe('old')
      expect(await nameIn(copy)).toBe('new')
    } finally {
      process.kill(server.pid)
      await server.exited
    }
  })
})

describe('a stale attempt that resumes', () => {
  beforeEach(() => cluster(dataDir, 'old'))

  it('does not stop the server or rename anything if it was abandoned', async () => {
    const requireCurrent = () => Promise.reject(new HoldfastError('CANCELLED', 'try 1 of commitRestore was given up'))
    const attempt = swap({ ...place, service: service('true') }, requireCurrent)
    await expect(attempt).rejects.toMatchObject({ code: 'CANCELLED' })
    expect(await called()).toEqual([])
    expect(await nameIn(dataDir)).toBe('old')
  })

  it('succeeds if another attempt has committed meanwhile', async () => {
    const requireCurrent = async () => void (await swap(place))
    expect(await swap(place, requireCurrent)).toBe(kept)
    expect(await nameIn(dataDir)).toBe('new')
    expect(await nameIn(kept)).toBe('old')
  })

  it('does not move the old cluster if another attempt has rolled back meanwhile', async () => {
    await swap(place)
    await rollBackSwap(
      toSwapTarget(
        { ...place, service: service(`mv ${dataDir} ${copy}; mv ${kept} ${dataDir}; rm -r ${root}/data.p-*`) },
        'p',
      ),
    )
    expect(await nameIn(dataDir)).toBe('old')
    expect(await called()).toEqual(['stop'])
  })
})

describe('rollback', () => {
  beforeEach(async () => {
    await cluster(dataDir, 'old')
    await swap(place)
  })

  it('moves the old cluster back if the new cluster is still in recovery', async () => {
    await rollBackSwap(toSwapTarget({ ...place, service: service('true') }, 'p'))
    expect(await nameIn(dataDir)).toBe('old')
    expect(await called()).toEqual(['stop', 'start'])
    expect(await underWay()).toBe(false)
  })

  it('keeps the new cluster if it has finished recovery, because it may have accepted writes', async () => {
    await rm(join(dataDir, 'recovery.signal'))
    await rollBackSwap(toSwapTarget({ ...place, service: service('true') }, 'p'))
    expect(await nameIn(dataDir)).toBe('new')
    expect(await nameIn(kept)).toBe('old')
    expect(await called()).toEqual([])
    expect(await underWay()).toBe(false)
  })

  it('keeps and restarts the new cluster if it finished recovery while being stopped', async () => {
    await rollBackSwap(toSwapTarget({ ...place, service: service(`rm ${dataDir}/recovery.signal`) }, 'p'))
    expect(await nameIn(dataDir)).toBe('new')
    expect(await called()).toEqual(['stop', 'start'])
    expect((await readdir(root)).filter((name) => name.startsWith('data')).sort()).toEqual(['data', basename(kept)])
  })
})

/**
 * Makes the rename with the given number throw after it took effect, as a kill would. Returns false if `step` has
 * fewer renames. With `meanwhile`, the rename waits for that function instead, as in a suspended attempt.
 */
async function interrupt(
  number: number,
  step: () => Promise<unknown>,
  meanwhile = (): Promise<unknown> => Promise.reject(new Error('interrupted')),
): Promise<boolean> {
  const { rename } = fs
  let count = 0
  fs.rename = async (from, to) => {
    await rename(from, to)
    if (++count === number) await meanwhile()
  }
  syncBuiltinESMExports()
  try {
    await step()
  } catch (error) {
    if (count !== number) throw error
  } finally {
    fs.rename = rename
    syncBuiltinESMExports()
  }
  return count >= number
}

describe('a linked pg_wal', () => {
  const SEGMENTS = ['000000010000000000000001', '000000010000000000000002']
  const wal = () => join(root, 'wal')
  const readWal = async (dir: string) => {
    const names = (await readdir(join(dir, 'pg_wal'))).sort()
    return Promise.all(names.map((name) => readFile(join(dir, 'pg_wal', name), 'utf8')))
  }

  async function prepare(): Promise<void> {
    for (const name of await readdir(root))
      if (name !== 'pg_controldata') await rm(join(root, name), { recursive: true })
    await createMarkedDir(dirname(copy))
    await Promise.all([cluster(dataDir, 'old'), cluster(copy, 'new', ['recovery.signal']), mkdir(wal())])
    await mkdir(join(copy, 'pg_wal'))
    await symlink('wal', join(root, 'disk'))
    await symlink('../disk', join(dataDir, 'pg_wal'))
    for (const name of SEGMENTS)
      await Promise.all([writeFile(join(wal(), name), 'old'), writeFile(join(copy, 'pg_wal', name), 'new')])
    await writeFile(join(wal(), 'README'), 'site')
    const { links } = await stageLinks(dataDir, copy, quiet().signal)
    staged = { path: copy, inode: String((await stat(copy)).ino), links }
  }

  it('has the restored WAL after a retry, wherever the swap was interrupted, and the old cluster keeps its own', async () => {
    for (let number = 1, wasInterrupted = true; wasInterrupted; number++) {
      await prepare()
      wasInterrupted = await interrupt(number, () => swap(place))
      await swap(place)
      expect([await readWal(dataDir), await readWal(kept)], `rename ${number}`).toEqual([
        ['new', 'new', 'site'],
        ['old', 'old'],
      ])
      expect(await readlink(join(dataDir, 'pg_wal'))).toBe('../disk')
    }
  })

  it('has the old WAL after a rollback, wherever the swap and the rollback were interrupted', async () => {
    const rollBack = () => rollBackSwap(toSwapTarget(place, 'p'))
    for (let number = 1, wasInterrupted = true; wasInterrupted; number++) {
      await prepare()
      wasInterrupted = await interrupt(number, () => swap(place))
      while (await interrupt(1, rollBack));
      expect([await nameIn(dataDir), ...(await readWal(dataDir))], `rename ${number}`).toEqual([
        'old',
        'old',
        'old',
        'site',
      ])
      expect(await readlink(join(dataDir, 'pg_wal'))).toBe('../disk')
      expect((await readdir(root)).sort()).toEqual(['data', 'disk', 'pg_controldata', 'wal'])
    }
  })
})

describe('a data directory that is a mount point', () => {
  const ENTRIES = ['base', 'global', 'pg_wal', 'pg_xact']
  const readVersions = (dir: string) =>
    Promise.all(ENTRIES.map((name) => nameIn(join(dir, name)).catch(() => 'missing')))
  const all = (version: string) => ENTRIES.map(() => version)

  async function prepare(): Promise<void> {
    for (const name of await readdir(root))
      if (name !== 'pg_controldata') await rm(join(root, name), { recursive: true })
    const workDir = join(dataDir, MOUNT_WORK_DIR)
    place.mountPoint = { workDir, dataPattern: MOUNT_DATA_PATTERN, keyEntry: 'global' }
    copy = join(workDir, 'data.p-1234', 'data')
    await createMarkedDir(dirname(copy))
    await Promise.all([cluster(dataDir, 'old'), cluster(copy, 'new', ['recovery.signal'])])
    for (const path of [join(root, 'disk'), join(dataDir, 'lost+found')]) await mkdir(path)
    await symlink('../disk', join(dataDir, 'pg_xact'))
    for (const name of ENTRIES)
      await Promise.all([cluster(join(dataDir, name), 'old'), cluster(join(copy, name), 'new')])
    const { links } = await stageLinks(dataDir, copy, quiet().signal)
    staged = { path: copy, inode: String((await stat(join(copy, 'global'))).ino), links }
  }

  /** A server needs `global` to start, so that entry may be present only together with the rest of its cluster. */
  async function expectNoMixedCluster(): Promise<void> {
    const version = await nameIn(join(dataDir, 'global')).catch(() => undefined)
    if (version) expect(await readVersions(dataDir)).toEqual(all(version))
    expect(await readClusterFingerprint(place)).toBe(`db1:${dataDir}:7`)
  }

  it('resumes after an interruption at any rename, and keeps the old cluster', async () => {
    for (let number = 1, wasInterrupted = true; wasInterrupted; number++) {
      await prepare()
      wasInterrupted = await interrupt(number, () => swap(place))
      await expectNoMixedCluster()
      const old = (await swap(place)) ?? ''
      expect([await readVersions(dataDir), await readVersions(old)], `rename ${number}`).toEqual([
        all('new'),
        all('old'),
      ])
      expect(await readdir(dataDir)).toContain('lost+found')
    }
  })

  it.each(['new', 'old'])(
    'keeps the %s cluster of a later attempt if a stale one resumes after any rename',
    async (version) => {
      for (let number = 2, wasSuspended = true; wasSuspended; number++) {
        await prepare()
        const servers: { pid: number; name: string }[] = []
        const target = { ...toSwapTarget(place, 'p'), findUsers: async () => servers }
        const stale = () =>
          swapDirectory(target, staged, { ...quiet(), requireConfirmed: async () => {} }).catch(() => {})
        wasSuspended = await interrupt(number, stale, async () => {
          await (version === 'new' ? swap(place) : rollBackSwap(toSwapTarget(place, 'p')))
          servers.push({ pid: 1, name: 'postgres' })
        })
        if (wasSuspended) expect(await readVersions(dataDir), `rename ${number}`).toEqual(all(version))
      }
    },
  )

  it('rolls back, wherever the swap and the rollback were interrupted', async () => {
    for (let number = 1, wasInterrupted = true; wasInterrupted; number++) {
      await prepare()
      wasInterrupted = await interrupt(number, () => swap(place))
      while (await interrupt(1, () => rollBackSwap(toSwapTarget(place, 'p')))) await expectNoMixedCluster()
      expect(await readVersions(dataDir), `rename ${number}`).toEqual(all('old'))
      expect((await readdir(dataDir)).sort()).toEqual([...ENTRIES, 'lost+found', 'name'].sort())
    }
  })
})

it('does not replace the directory of a server that it cannot see, unless the machine has restarted since', async () => {
  await cluster(dataDir, 'old')
  const writePidFile = (startedAt: number) =>
    writeFile(join(dataDir, 'postmaster.pid'), `${process.pid}\n/elsewhere\n${startedAt}\n`)
  await writePidFile(Math.ceil(Date.now() / 1000))
  await expect(swap(place)).rejects.toMatchObject({
    code: 'SOURCE_LOCKED',
    message: expect.stringContaining('cannot see'),
  })
  expect(await nameIn(dataDir)).toBe('old')
  await writePidFile(1)
  expect(await swap(place)).toBe(kept)
})
