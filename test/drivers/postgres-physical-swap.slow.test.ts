/**
 * Tests the two renames that commit a physical restore in place, and their rollback, with interference from another attempt or a process
 * supervisor. Uses plain directories and no server.
 */
import { mkdir, readdir, readFile, rm, stat, writeFile } from 'node:fs/promises'
import { basename, join } from 'node:path'
import { afterEach, beforeEach, describe, expect, it } from 'vitest'
import { createAccessibleTempDir } from '../../scripts/toolbox/postgres.ts'
import { HoldfastError } from '../../src/core/errors.ts'
import type { Manifest } from '../../src/core/records.ts'
import { type LiveCluster, readClusterFingerprint, writeSwapJournal } from '../../src/drivers/postgres-physical/data-directory.ts'
import { swapDataDirectory, rollBackSwap } from '../../src/drivers/postgres-physical/directory-swap.ts'
import { startDaemon } from '../../src/process/run.ts'
import { processesIn } from '../../src/process/find-processes.ts'
import { until } from '../../src/process/wait.ts'
import { quiet } from '../support/physical.ts'

const manifest = { id: 'p', source: 'orders', consistency: {} } as Manifest
const yes = { confirmed: async () => {} }
let root: string
let dataDir: string
let kept: string
let copy: string
let made: string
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
const underWay = async () => (await readdir(root)).some((name) => name.endsWith('restore-under-way'))

beforeEach(async () => {
  root = await createAccessibleTempDir('holdfast-swap-')
  dataDir = join(root, 'data')
  kept = `${dataDir}.before-p`
  copy = join(root, 'data.p-1234', 'data')
  await cluster(copy, 'new', ['recovery.signal'])
  made = `data.p-1234/${(await stat(copy)).ino}`
  await writeFile(join(root, 'pg_controldata'), '#!/bin/sh\necho "Database system identifier: 7"\n', { mode: 0o755 })
  place = { host: 'db1', dataDir, service: undefined, binDir: root, connection: `host=${root}` }
})
afterEach(() => rm(root, { recursive: true, force: true }))

describe('between the two renames', () => {
  beforeEach(async () => {
    await cluster(kept, 'old')
    await writeSwapJournal(dataDir, { made, kept })
  })

  it('the fingerprint is read from the renamed old cluster, so the same command can resume', async () => {
    expect(await readClusterFingerprint(place)).toBe(`db1:${dataDir}:7`)
  })

  it('the commit fails and moves the old cluster back if a process was started on it', async () => {
    const server = await startDaemon({ program: 'sleep', args: ['600'], cwd: kept }, { logFile: join(root, 'log') })
    try {
      const works = async () => (await processesIn(kept)).some(({ name }) => name === 'sleep')
      await until(works, { timeoutMs: 60_000, what: 'the process to work there' })
      await expect(swapDataDirectory(place, manifest, { made, ...yes }, quiet())).rejects.toMatchObject({
        code: 'SOURCE_LOCKED',
        retryable: false,
        message: expect.stringContaining(`${dataDir}: sleep (pid ${server.pid}) was started on it`),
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
    const attempt = swapDataDirectory({ ...place, service: service('true') }, manifest, { made, ...yes, requireCurrent }, quiet())
    await expect(attempt).rejects.toMatchObject({ code: 'CANCELLED' })
    expect(await called()).toEqual([])
    expect(await nameIn(dataDir)).toBe('old')
  })

  it('succeeds if another attempt has committed meanwhile', async () => {
    const requireCurrent = async () => void (await swapDataDirectory(place, manifest, { made, ...yes }, quiet()))
    expect(await swapDataDirectory(place, manifest, { made, ...yes, requireCurrent }, quiet())).toEqual({ kept })
    expect(await nameIn(dataDir)).toBe('new')
    expect(await nameIn(kept)).toBe('old')
  })

  it('does not move the old cluster if another attempt has rolled back meanwhile', async () => {
    await swapDataDirectory(place, manifest, { made, ...yes }, quiet())
    await rollBackSwap({ ...place, service: service(`mv ${dataDir} ${copy}; mv ${kept} ${dataDir}; rm -r ${root}/data.p-*`) }, quiet())
    expect(await nameIn(dataDir)).toBe('old')
    expect(await called()).toEqual(['stop'])
  })
})

describe('rollback', () => {
  beforeEach(async () => {
    await cluster(dataDir, 'old')
    await swapDataDirectory(place, manifest, { made, ...yes }, quiet())
  })

  it('moves the old cluster back if the new cluster is still in recovery', async () => {
    await rollBackSwap({ ...place, service: service('true') }, quiet())
    expect(await nameIn(dataDir)).toBe('old')
    expect(await called()).toEqual(['stop', 'start'])
    expect(await underWay()).toBe(false)
  })

  it('keeps the new cluster if it has finished recovery, because it may have accepted writes', async () => {
    await rm(join(dataDir, 'recovery.signal'))
    await rollBackSwap({ ...place, service: service('true') }, quiet())
    expect(await nameIn(dataDir)).toBe('new')
    expect(await nameIn(kept)).toBe('old')
    expect(await called()).toEqual([])
    expect(await underWay()).toBe(false)
  })

  it('keeps and restarts the new cluster if it finished recovery while being stopped', async () => {
    await rollBackSwap({ ...place, service: service(`rm ${dataDir}/recovery.signal`) }, quiet())
    expect(await nameIn(dataDir)).toBe('new')
    expect(await called()).toEqual(['stop', 'start'])
    expect((await readdir(root)).filter((name) => name.startsWith('data')).sort()).toEqual(['data', basename(kept), 'data.p-1234'])
  })
})
