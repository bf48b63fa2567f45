import { describe, expect, it } from 'vitest'
import type { Manifest } from '../../../src/core/records.ts'
import { createTarReader } from '../../../src/drivers/postgres-physical/basebackup/backup-manifest.ts'
import { planWalPruning } from '../../../src/drivers/postgres-physical/basebackup/prune-wal.ts'

const BLOCK = 512

/** Builds a tar member as pg_basebackup writes it. Sizes of 8 GiB and more are encoded in binary. */
function member(name: string, content: Buffer, { binary = false } = {}): Buffer {
  const header = Buffer.alloc(BLOCK)
  header.write(name, 0)
  if (binary) {
    header.writeBigUInt64BE(BigInt(content.length), 128)
    header[124] = 0x80
  } else header.write(`${content.length.toString(8).padStart(11, '0')} `, 124)
  return Buffer.concat([header, content, Buffer.alloc((BLOCK - (content.length % BLOCK)) % BLOCK)])
}

it.each([1, 7, 512, 100_000])('finds the backup manifest in a tar stream that arrives in chunks of %i bytes', (size) => {
  const manifest = Buffer.from('{"Files": []}')
  const archive = Buffer.concat([
    member('backup_label', Buffer.from('START WAL LOCATION')),
    member('base/1/2', Buffer.alloc(1500, 'backup_manifest')),
    member('empty', Buffer.alloc(0)),
    member('large', Buffer.alloc(1024), { binary: true }),
    member('backup_manifest', manifest),
    Buffer.alloc(2 * BLOCK),
  ])
  const found: Buffer[] = []
  const reader = createTarReader('backup_manifest', (bytes) => found.push(Buffer.from(bytes)))
  for (let at = 0; at < archive.length; at += size) reader.push(archive.subarray(at, at + size))
  expect([reader.found(), Buffer.concat(found).toString()]).toEqual([true, manifest.toString()])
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
  const held = Array.from({ length: 30 }, (_, index) => ({ name: wal(index), archivedAt: ago(30 - index), storedBytes: 1, objects: [] }))
  const plan = (points: Manifest[], unusable: string[] = []) =>
    planWalPruning(
      { wal: { archive: 'shop', earlier: [] }, pitrWindow: '7d' },
      { archive: 'shop', held, points, unusable, before: ago(5) },
      now,
    )

  it('prunes all WAL before the base backup for the start of the PITR window', () => {
    const { go, needed } = plan([point('a', 20, 10), point('b', 10, 20), point('c', 3, 27)])
    expect(go).toEqual(held.slice(0, 20).map(({ name }) => name))
    expect(needed).toEqual({ segments: 5, by: 'b' })
  })

  it('keeps WAL from the start of a newer backup that begins at an earlier segment after a restore', () => {
    expect(plan([point('b', 10, 20), point('c', 3, 12)])).toMatchObject({ go: { length: 12 }, needed: { by: 'c' } })
  })

  it('keeps WAL for the previous backup if verification of the base backup failed', () => {
    expect(plan([point('a', 20, 10), point('b', 10, 20), point('c', 3, 27)], ['b'])).toMatchObject({
      go: { length: 10 },
      needed: { by: 'a' },
    })
  })

  it('prunes nothing until a recovery point uses the archive', () => {
    expect(plan([])).toEqual({ go: [], left: 'no recovery point uses it yet' })
  })
})
