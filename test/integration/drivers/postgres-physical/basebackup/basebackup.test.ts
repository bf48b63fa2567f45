import { spawnSync } from 'node:child_process'
import { mkdtemp, readdir, readFile, rm } from 'node:fs/promises'
import { tmpdir } from 'node:os'
import { join } from 'node:path'
import { Readable } from 'node:stream'
import { describe, expect, it, onTestFinished } from 'vitest'
import type { Manifest } from '../../../../../src/core/records/schemas.ts'
import { readTar } from '../../../../../src/driver-kit/tar-reader.ts'
import { planWalPruning } from '../../../../../src/drivers/postgres-physical/basebackup/wal-archive.ts'

const BLOCK = 512

/** Builds a tar member as pg_basebackup writes it. Sizes of 8 GiB and more are encoded in binary. */
function member(name: string, content: Buffer, { binary = false } = {}): Buffer {
  const header = Buffer.alloc(BLOCK)
  header.write(name, 0)
  if (binary) {
    header.writeBigUInt64BE(BigInt(content.length), 128)
    header[124] = 0x80
  } else header.write(`${content.length.toString(8).padStart(11, '0')} `, 124)
  header.write('        0', 148)
  header.write(
    `${header
      .reduce((sum, byte) => sum + byte, 0)
      .toString(8)
      .padStart(6, '0')}\0`,
    148,
  )
  return Buffer.concat([header, content, Buffer.alloc((BLOCK - (content.length % BLOCK)) % BLOCK)])
}

const range = { Timeline: 2, 'Start-LSN': '0/10', 'End-LSN': '0/20' }
const manifest = JSON.stringify({ Files: [{ Size: 5 }], 'WAL-Ranges': [range] })
const archive = Buffer.concat([
  member('backup_label', Buffer.from('START WAL LOCATION')),
  member('base/1/2', Buffer.alloc(1500, 'backup_manifest')),
  member('empty', Buffer.alloc(0)),
  member('large', Buffer.alloc(1024), { binary: true }),
  member('backup_manifest', Buffer.from(manifest)),
  Buffer.alloc(2 * BLOCK),
])

it.each([1, 7, 512, 100_000])(
  'finds the backup manifest in a tar stream that arrives in chunks of %i bytes',
  async (size) => {
    const chunks = Array.from({ length: Math.ceil(archive.length / size) }, (_, index) =>
      archive.subarray(index * size, (index + 1) * size),
    )
    const pieces = await Array.fromAsync(readTar(Readable.from(chunks)))
    const found = pieces.filter((piece) => piece.kind === 'data' && piece.member.path === 'backup_manifest')
    expect(Buffer.concat(found.map(({ bytes }) => bytes)).toString()).toBe(manifest)
  },
)

it('passes the tar stream through, and saves the backup manifest unless the stream is truncated', async () => {
  const dir = await mkdtemp(join(tmpdir(), 'holdfast-manifest-'))
  onTestFinished(() => rm(dir, { recursive: true }))
  const program = ['src/drivers/postgres-physical/basebackup/manifest-program.ts', join(dir, 'manifest')]
  const truncated = archive.subarray(0, 2000)
  expect(spawnSync(process.execPath, program, { input: truncated })).toMatchObject({ status: 0, stdout: truncated })
  expect(await readdir(dir)).toEqual([])
  expect(spawnSync(process.execPath, program, { input: archive })).toMatchObject({ status: 0, stdout: archive })
  expect(await readFile(join(dir, 'manifest'), 'utf8')).toBe(manifest)
  expect(JSON.parse(await readFile(join(dir, 'manifest.json'), 'utf8'))).toMatchObject({
    files: 1,
    bytes: 5,
    timeline: 2,
    lsnStop: '0/20',
  })
})

describe('WAL pruning', () => {
  const DAY = 86_400_000
  const now = Date.parse('2026-12-20T00:00:00Z')
  const ago = (days: number) => new Date(now - days * DAY)
  const wal = (number: number) => `00000001${'0'.repeat(8)}${number.toString(16).toUpperCase().padStart(8, '0')}`
  const point = (id: string, days: number, from: number) =>
    ({
      id,
      completedAt: ago(days).toISOString(),
      consistency: { backup: { label: id, walStart: wal(from), walStop: wal(from), archive: 'shop' } },
    }) as unknown as Manifest
  /** One segment a day, the oldest first. */
  const files = Array.from({ length: 30 }, (_, index) => ({
    name: wal(index),
    archivedAt: ago(30 - index),
    storedBytes: 1,
    objects: [],
  }))
  const plan = (points: Manifest[], unusable: string[] = []) =>
    planWalPruning(
      { wal: { archive: 'shop', previousArchives: [] }, pitrWindow: '7d' },
      { archive: 'shop', files, points, unusable, before: ago(5) },
      now,
    )

  it('prunes all WAL before the base backup for the start of the PITR window', () => {
    const { prunable, needed } = plan([point('a', 20, 10), point('b', 10, 20), point('c', 3, 27)])
    expect(prunable).toEqual(files.slice(0, 20).map(({ name }) => name))
    expect(needed).toEqual({ segments: 5, by: 'b' })
  })

  it('keeps WAL from the start of a newer backup that begins at an earlier segment after a restore', () => {
    expect(plan([point('b', 10, 20), point('c', 3, 12)])).toMatchObject({
      prunable: { length: 12 },
      needed: { by: 'c' },
    })
  })

  it('keeps WAL for the previous backup if verification of the base backup failed', () => {
    expect(plan([point('a', 20, 10), point('b', 10, 20), point('c', 3, 27)], ['b'])).toMatchObject({
      prunable: { length: 10 },
      needed: { by: 'a' },
    })
  })

  it('prunes nothing until a recovery point uses the archive', () => {
    expect(plan([])).toEqual({ prunable: [], skipReason: 'no recovery point uses it yet' })
  })
})
