/**
 * Tests rewriting of WAL records that create a tablespace, across page and segment boundaries. Tests in test/drivers
 * replay real WAL.
 */
import fc from 'fast-check'
import { expect, it } from 'vitest'
import { findCreations, removeLocation } from '../../../../src/drivers/postgres-physical/wal-guard.mjs'

const PAGE = 1024
const SEGMENT = 4 * PAGE
const TABLESPACE = 5
const LOCATION = '/srv/live/space'

/** Computes CRC-32C as PostgreSQL does. */
function crcOf(bytes: Buffer): number {
  let crc = 0xffff_ffff
  for (const byte of bytes) {
    crc ^= byte
    for (let bit = 0; bit < 8; bit++) crc = (crc & 1) === 0 ? crc >>> 1 : (crc >>> 1) ^ 0x82f63b78
  }
  return (crc ^ 0xffff_ffff) >>> 0
}
const checksumOf = (record: Buffer) => crcOf(Buffer.concat([record.subarray(24), record.subarray(0, 20)]))

function recordOf(manager: number, data: Buffer): Buffer {
  const long = data.length > 255
  const record = Buffer.alloc(24 + (long ? 5 : 2) + data.length)
  record.writeUInt32LE(record.length, 0)
  record.writeUInt32LE(735, 4)
  record[17] = manager
  record[24] = long ? 254 : 255
  if (long) record.writeUInt32LE(data.length, 25)
  else record[25] = data.length
  data.copy(record, record.length - data.length)
  record.writeUInt32LE(checksumOf(record), 20)
  return record
}
const creation = (location: string) =>
  recordOf(TABLESPACE, Buffer.concat([Buffer.from([1, 64, 0, 0]), Buffer.from(`${location}\0`)]))

/** Lays out the records consecutively in WAL pages and segments. */
function segmentsOf(records: readonly Buffer[]): Buffer[] {
  const segments: Buffer[] = []
  let at = 0
  let wal = Buffer.alloc(0)
  const beginPage = (rest: number) => {
    if (at === SEGMENT || segments.length === 0) {
      wal = Buffer.alloc(SEGMENT)
      segments.push(wal)
      at = 0
    }
    const first = at === 0
    wal.writeUInt16LE((rest > 0 ? 1 : 0) + (first ? 2 : 0), at + 2)
    wal.writeBigUInt64LE(BigInt((segments.length - 1) * SEGMENT + at), at + 8)
    wal.writeUInt32LE(rest, at + 16)
    if (first) wal.writeUInt32LE(PAGE, 36)
    at += first ? 40 : 24
  }
  for (const record of records) {
    for (const [index, byte] of record.entries()) {
      if (at % PAGE === 0) beginPage(index === 0 ? 0 : record.length - index)
      wal[at++] = byte
    }
    at = Math.ceil(at / 8) * 8
  }
  return segments
}

/** Reads the records back from the segments, as replay does. */
function recordsIn(segments: readonly Buffer[]): Buffer[] {
  const pages = segments.flatMap((wal) =>
    Array.from({ length: SEGMENT / PAGE }, (_, page) => wal.subarray(page * PAGE, (page + 1) * PAGE)),
  )
  const bytes = Buffer.concat(pages.map((page, index) => page.subarray(index % (SEGMENT / PAGE) === 0 ? 40 : 24)))
  const records: Buffer[] = []
  for (let at = 0; at + 4 <= bytes.length; ) {
    const length = bytes.readUInt32LE(at)
    if (length === 0) break
    records.push(bytes.subarray(at, at + length))
    at += Math.ceil(length / 8) * 8
  }
  return records
}

const other = fc.integer({ min: 0, max: 1500 }).map((length) => recordOf(10, Buffer.alloc(length, 7)))
const created = fc.integer({ min: 0, max: 400 }).map((length) => creation(`${LOCATION}${'x'.repeat(length)}`))

it('removes the location from every tablespace creation record, and keeps all records valid', () => {
  let cut = 0
  let removed = 0
  fc.assert(
    fc.property(fc.array(fc.oneof(other, created), { minLength: 1, maxLength: 20 }), (records) => {
      const segments = segmentsOf(records)
      expect(recordsIn(segments).length).toBe(records.length)
      for (const wal of segments) {
        try {
          for (const found of findCreations(wal)) {
            removeLocation(wal, found)
            removed += 1
          }
        } catch (error) {
          expect((error as Error).message).toMatch(/the segment ends inside a CREATE TABLESPACE record/)
          cut += 1
          return
        }
      }
      for (const [index, record] of recordsIn(segments).entries()) {
        expect(record.readUInt32LE(20)).toBe(checksumOf(record))
        if (record[17] === TABLESPACE) expect(record.includes(LOCATION)).toBe(false)
        else expect(record.equals(records[index] as Buffer)).toBe(true)
      }
    }),
    { numRuns: 300 },
  )
  expect(removed).toBeGreaterThan(300)
  expect(cut).toBeLessThan(removed / 50)
})

it('stops at a page with a wrong address, ignoring old data in a recycled segment', () => {
  const fills = recordOf(10, Buffer.alloc(PAGE - 40 - 24 - 5, 7))
  const [wal = Buffer.alloc(0)] = segmentsOf([fills, creation(LOCATION)])
  expect(findCreations(wal)).toHaveLength(1)
  wal.writeBigUInt64LE(BigInt(7 * SEGMENT + PAGE), PAGE + 8)
  expect(findCreations(wal)).toEqual([])
})
