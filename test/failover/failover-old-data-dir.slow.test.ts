/**
 * Tests the copy of the old data directory that a failback keeps. A later failback must not mistake it for its own, and
 * it must not be deleted while it holds unexported writes.
 */
import { readdir, readFile, rm, stat } from 'node:fs/promises'
import { join } from 'node:path'
import { afterAll, beforeAll, expect, test } from 'vitest'
import type { Pair } from '../../scripts/toolbox/pair.ts'
import { createAccessibleTempDir } from '../../scripts/toolbox/postgres.ts'
import { fenceSite } from '../../src/failover/fence/fence-site.ts'
import { findDivergence } from '../../src/failover/rebuild/divergence.ts'
import { removeOldDataIfExported, type DivergencePoint } from '../../src/failover/rebuild/old-data-dir.ts'
import { exportLostWrites } from '../../src/failover/lost-writes/export.ts'
import { promoteStandby } from '../../src/failover/promote/promote.ts'
import { markRebuildBegun, getRebuildPaths } from '../../src/failover/rebuild/progress-file.ts'
import { reclone } from '../../src/failover/rebuild/reclone.ts'
import { awaitStreaming, rejoinAsStandby } from '../../src/failover/rebuild/standby.ts'
import { rewind } from '../../src/failover/rebuild/rewind.ts'
import { folderSink, catchUp, crash, failOver, holdBack, parseCsv, openSides, type Side } from '../support/failback.ts'

let pair: Pair
let east: Side
let west: Side
let folder: string
/** The divergence point of the copy that the second test leaves. */
let keptFork: DivergencePoint

beforeAll(async () => {
  folder = await createAccessibleTempDir('holdfast-kept-')
  ;({ pair, east, west } = await openSides())
})
afterAll(async () => {
  await pair?.destroy()
  await rm(folder, { recursive: true, force: true })
})

/** Crashes east with rows that west never received, fails over, and returns the divergence point. */
async function failOverWithLostWrites(sql: string, epoch: number): Promise<DivergencePoint> {
  await catchUp(east, west)
  await holdBack(west)
  await east.place.query(sql)
  await crash(east)
  await failOver(east, west, epoch)
  return findDivergence(east.site, west.site)
}

const exported = (fork: DivergencePoint, name: string) =>
  exportLostWrites({ old: east.site, fork, sink: folderSink(join(folder, name)) })
const streams = (primary: Side, standby: Side, epoch: number) =>
  awaitStreaming(primary.site, standby.site, { timeoutMs: 90_000, epoch })

async function rebuilt(fork: DivergencePoint, epoch: number): Promise<void> {
  await rewind({ site: east.site, primary: west.site, fork, epoch })
  await streams(west, east, epoch)
}

/** Switches back to east like `failover planned`, which ignores kept copies. */
async function switchBackToEast(epoch: number): Promise<void> {
  const mustReach = await fenceSite(west.site, { epoch, mode: 'planned', timeoutMs: 60_000 })
  await promoteStandby(east.site, { epoch, recordNoReturn: async () => {}, mustReach })
  await rejoinAsStandby({ site: west.site, primary: east.site, epoch })
  await streams(east, west, epoch)
}

const unfit = (kept: string) => ({
  code: 'SOURCE_UNFIT',
  message: expect.stringContaining(kept),
  object: kept,
  next: expect.stringContaining(`rm -r ${kept} ${kept}.json`),
})

test('refuses to export, rewind or re-clone while a data copy from an earlier failback exists', async () => {
  const first = await failOverWithLostWrites('insert into t values (100)', 1)
  expect(await exported(first, 'first')).toMatchObject({ unknown: false, transactions: 1, tables: [{ rows: 1 }] })
  // The first failback stops here, as if its plan were rejected, so the copy is not removed.
  await rebuilt(first, 1)
  await switchBackToEast(2)
  const second = await failOverWithLostWrites('insert into t values (777), (778)', 3)
  expect(second).toMatchObject({ timeline: 3 })

  const { kept, data, mark } = getRebuildPaths(east.site.dataDir)
  const request = { site: east.site, primary: west.site, fork: second, epoch: 3 }
  await expect(exported(second, 'stale')).rejects.toMatchObject(unfit(kept))
  await expect(rewind(request)).rejects.toMatchObject({ code: 'REWIND_FAILED', message: expect.stringContaining(kept) })
  await expect(reclone(request)).rejects.toMatchObject(unfit(kept))
  await expect(reclone({ ...request, fork: undefined }), 'where nobody knows the fork').rejects.toMatchObject(
    unfit(kept),
  )
  expect(await findDivergence(east.site, west.site), 'still that of the data').toEqual(second)
  await markRebuildBegun(getRebuildPaths(data), 'reclone')
  expect(await findDivergence(east.site, west.site), 'also where a rebuild is marked that moved nothing yet').toEqual(
    second,
  )
  await rm(mark)

  // Follow the advice in the error.
  await rm(kept, { recursive: true })
  await rm(`${kept}.json`)
  expect(await exported(second, 'second')).toMatchObject({
    unknown: false,
    transactions: 1,
    tables: [{ rows: 2 }],
    warnings: [],
  })
  expect(parseCsv(await readFile(join(folder, 'second', 'lost.shop.public.t.csv'), 'utf8'))).toEqual([
    ['id'],
    ['777'],
    ['778'],
  ])
  await rebuilt(second, 3)
  expect(await removeOldDataIfExported(east.site), 'all is exported').toBeUndefined()
  expect(await readdir(join(data, '..'))).not.toContain('data.before-rewind')
})

test('keeps the old data directory after a re-clone if the lost writes could not be exported', async () => {
  await switchBackToEast(4)
  const fork = await failOverWithLostWrites('create table late (id int); insert into late values (1)', 5)
  const { kept, data } = getRebuildPaths(east.site.dataDir)
  const wal = join(data, 'pg_wal')
  for (const name of (await readdir(wal)).filter((one) => /^[0-9A-F]{24}$/.test(one))) await rm(join(wal, name))
  expect(await exported(fork, 'unknown')).toMatchObject({ unknown: true })
  expect(await reclone({ site: east.site, primary: west.site, fork, epoch: 5 })).toMatchObject({ method: 'reclone' })
  await streams(west, east, 5)
  expect(await removeOldDataIfExported(east.site)).toBe(kept)
  expect(await readdir(kept), 'all of the old data').toContain('base')
  keptFork = fork
})

test('does not replace the copy of the old data when it repeats an interrupted re-clone', async () => {
  const paths = getRebuildPaths(east.site.dataDir)
  const before = await stat(paths.kept)
  await fenceSite(east.site, { epoch: 5, mode: 'unplanned', timeoutMs: 60_000 })
  await markRebuildBegun(paths, 'reclone')

  expect(await reclone({ site: east.site, primary: west.site, fork: keptFork, epoch: 5 })).toMatchObject({
    resumed: false,
  })
  await streams(west, east, 5)
  expect((await stat(paths.kept)).ino).toBe(before.ino)
})
