/**
 * Tests that pruning WAL older than the recovery window keeps all recovery points restorable. Uses a real cluster and
 * real pgBackRest, with 1 MB segments instead of the default 16 MB.
 */
import { readdir } from 'node:fs/promises'
import { tmpdir } from 'node:os'
import { afterAll, beforeAll, expect, test } from 'vitest'
import type { Manifest } from '../../../src/core/records/schemas.ts'
import type { WalRetentionRequest } from '../../../src/driver-kit/capabilities.ts'
import { expireArchive } from '../../../src/drivers/postgres-physical/pgbackrest/prune-wal.ts'
import { hasBundledWal } from '../../../src/drivers/postgres-physical/bundled-wal.ts'
import { openStanza } from '../../../src/drivers/postgres-physical/pgbackrest/stanza.ts'
import { segmentNumberBefore, parseLsn, segmentName } from '../../../src/core/wal/lsns.ts'
import { until } from '../../../src/util/concurrency/wait.ts'
import {
  createPhysicalSource,
  withRestoredInstance,
  type PhysicalSource,
  quiet,
  STANZA,
} from '../../support/physical.ts'

interface Moment {
  time: string
  lsn: string
  rows: number
}

const WINDOW = '60s'
const SEGMENT_BYTES = 1024 * 1024
let source: PhysicalSource
/**
 * `old` and `oldIncremental` are retained for years. `base` is the recovery point at the start of the recovery window.
 */
const points: Record<'old' | 'oldIncremental' | 'base' | 'newest', Manifest> = {} as never
const moments: Record<'between' | 'inside', Moment> = {} as never
/** Start of the recovery window, in milliseconds since the epoch. */
let begins: number

const engine = () => openStanza({ pgbackrestConfig: source.configFile, stanza: STANZA })
const archived = async () => (await engine().archive()).segments.map(({ wal }) => wal).sort()
const all = () => Object.values(points)
const expire = (options: Partial<WalRetentionRequest> = {}) =>
  expireArchive(
    engine(),
    { window: WINDOW, points: all().map((manifest) => ({ manifest, usable: true })), dryRun: false, ...options },
    begins + 60_000,
  )

async function write(segments: number): Promise<void> {
  for (let written = 0; written < segments; written++) {
    await source.cluster.query(`insert into orders (note) select md5(n::text) from generate_series(1, 500) n`)
    await source.driver.pointInTime.switchWal()
  }
}

async function moment(): Promise<Moment> {
  const [row] = await source.cluster.query(
    `select clock_timestamp()::text as time, pg_current_wal_lsn()::text as lsn, (select count(*)::int from orders) as rows`,
  )
  return { time: new Date(String(row?.time)).toISOString(), lsn: String(row?.lsn), rows: Number(row?.rows) }
}

/** Waits for at least one full second, because backup and archive timestamps have one-second resolution. */
async function nextSecond(): Promise<void> {
  const before = Math.floor(Date.now() / 1000)
  await until(() => Math.floor(Date.now() / 1000) > before + 1, { timeoutMs: 60_000, label: 'the next second' })
}

beforeAll(async () => {
  source = await createPhysicalSource({ initdb: ['--wal-segsize=1'] })
  await source.cluster.query('create table orders (id bigserial primary key, note text not null)')
  await write(1)
  points.old = await source.take('20250101_020000_full', 'full')
  await write(2)
  points.oldIncremental = await source.take('20250102_020000_incremental', 'incremental')
  await write(2)
  moments.between = await moment()
  await nextSecond()
  await write(1)
  points.base = await source.take('20260101_020000_full', 'full')
  await nextSecond()
  begins = Date.now()
  await write(1)
  moments.inside = await moment()
  await nextSecond()
  await write(1)
  points.newest = await source.take('20260102_020000_incremental', 'incremental')
})
afterAll(async () => source?.destroy())

test('detects a non-default WAL segment size', async () => {
  expect((await engine().archive()).segmentBytes).toBe(SEGMENT_BYTES)
  expect(points.base.reference?.['segmentBytes']).toBe(SEGMENT_BYTES)
})

test('bundles WAL with each recovery point and leaves no temporary files on the host', async () => {
  for (const { artifacts } of all()) expect(artifacts.filter(({ role }) => role === 'wal').length).toBeGreaterThan(0)
  expect(all().every(hasBundledWal)).toBe(true)
  expect((await readdir(tmpdir())).filter((name) => name.startsWith(`holdfast-wal-${STANZA}-2025`))).toEqual([])
})

test('prunes no WAL if a retained recovery point has no bundled WAL', async () => {
  const before = await archived()
  const older = { ...points.old, artifacts: [] }
  const kept = [older, points.oldIncremental, points.base, points.newest].map((manifest) => ({
    manifest,
    usable: true,
  }))
  expect(await expire({ points: kept })).toMatchObject({ segments: 0, skipReason: expect.stringContaining(older.id) })
  expect(await archived()).toEqual(before)
})

test('prunes no WAL if no verified recovery point is older than the window', async () => {
  const doubted = all().map((manifest) => ({ manifest, usable: manifest === points.newest }))
  expect(await expire({ points: doubted })).toMatchObject({
    segments: 0,
    skipReason: expect.stringMatching(/no recovery point .* older than the window/),
  })
})

test('prunes less WAL if the base backup completed only after the window began', async () => {
  const completedAt = new Date(begins + 1000).toISOString()
  const late = all().map((manifest) => ({
    manifest: manifest === points.base ? { ...manifest, completedAt } : manifest,
    usable: true,
  }))
  const { segments } = await expire({ points: late, dryRun: true })
  expect(segments).toBeLessThan((await expire({ dryRun: true })).segments)
})

test('prunes the segments that a dry run reports and keeps the WAL that makes each backup consistent', async () => {
  const before = await archived()
  const dry = await expire({ dryRun: true })
  expect(dry.skipReason).toBeUndefined()
  expect(dry.segments).toBeGreaterThan(5)
  expect(dry.bytes).toBeGreaterThan(0)
  expect(await archived()).toEqual(before)

  expect(await expire()).toEqual(dry)
  const after = await archived()
  expect(before.length - after.length).toBe(dry.segments)
  for (const { reference } of all())
    for (const wal of [reference?.walStart, reference?.walStop]) expect(after).toContain(wal)
  const begin = String(points.base.reference?.walStart)
  expect(after.filter((wal) => wal >= begin)).toEqual(before.filter((wal) => wal >= begin))
  expect(await expire()).toEqual({ segments: 0, bytes: 0 })
})

test.each(['old', 'oldIncremental'] as const)(
  'restores and verifies the retained recovery point %s after its last segment is pruned',
  async (name) => {
    const point = points[name]
    const { lsn, timeline = 1 } = point.consistency
    const marked = segmentName(
      { timeline, number: segmentNumberBefore(parseLsn(String(lsn)), SEGMENT_BYTES) },
      SEGMENT_BYTES,
    )
    expect(await archived()).not.toContain(marked)
    await withRestoredInstance(source, point, {}, async ({ target }) => {
      const checks = await source.driver.verify(quiet(), point, target, { depth: 'full', checks: [] })
      expect(checks.filter(({ ok }) => !ok)).toEqual([])
      expect(checks.map((one) => one.name)).toEqual(
        expect.arrayContaining(['restore point', 'position', 'sequence public.orders_id_seq']),
      )
    })
  },
)

test('passes pgBackRest verification for every recovery point after pruning', async () => {
  for (const point of all())
    expect(await source.driver.externalRepository.verify(quiet(), point)).toEqual({ ok: true, problems: [] })
})

test('recovers to a time inside the window', async () => {
  const { time, rows } = moments.inside
  const { pointId } = await source.driver.pointInTime.plan({ time }, all())
  expect(pointId).toBe(points.base.id)
  await withRestoredInstance(source, points.base, { to: { time }, promote: true }, async (_, query) => {
    expect(Number((await query('select count(*) as n from orders'))[0]?.n)).toBe(rows)
  })
})

test('refuses a target before the window and reports the recoverable range', async () => {
  const { time, lsn } = moments.between
  const { windows, gaps } = await source.driver.pointInTime.window()
  const window = windows.filter(({ isBackupOnly }) => !isBackupOnly)
  expect(window).toMatchObject([{ from: { label: points.base.reference?.label } }])
  expect(windows.filter(({ isBackupOnly }) => isBackupOnly).map(({ from }) => from.label)).toEqual(
    [points.old, points.oldIncremental].map(({ reference }) => reference?.label),
  )
  expect(gaps.map(({ expired }) => expired)).toEqual([true, true])
  const first = new Date(Date.parse(window[0]?.from.time ?? '') + 1000).toISOString()
  for (const target of [{ time }, { lsn }])
    await expect(source.driver.pointInTime.plan(target, all())).rejects.toMatchObject({
      code: 'TARGET_OUT_OF_RANGE',
      message: expect.stringMatching(new RegExp(`first recoverable moment is ${first}.* last ${window[0]?.to.time}`)),
    })
})
