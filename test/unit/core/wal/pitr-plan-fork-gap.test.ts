/** Tests the choice of a timeline if the archive has lost the new timeline's copy of the segment with the fork. */
import { expect, it } from 'vitest'
import type { WalArchiveListing } from '../../../../src/core/wal/lsns.ts'
import { choosePitrBase, type PitrBase } from '../../../../src/core/wal/pitr-plan.ts'

const at = (minute: number) => `2026-01-01T10:${minute}:00.000Z`
const base = (timeline: number, number: number, minute: number): PitrBase => {
  const wal = `0000000${timeline}000000000000000${number}`
  const position = { walStart: wal, walStop: wal, lsnStop: `0/${number}000100`, stoppedAt: at(minute) }
  return { label: `on-${timeline}`, timeline, systemId: '7', ...position }
}
const BASES = [base(1, 2, 10), base(2, 5, 40)]

/** Timeline 1 was streamed up to `endOffset` of segment 3, and timeline 2 forks at the offset 0x2000. */
const listArchive = (endOffset: number): WalArchiveListing => ({
  segmentBytes: 16 * 1024 ** 2,
  histories: { 2: [{ timeline: 1, lsn: '0/3002000' }] },
  segments: [
    { wal: '000000010000000000000002', storedAt: at(11) },
    { wal: '000000010000000000000003', storedAt: at(20), endOffset },
    { wal: '000000020000000000000005', storedAt: at(41) },
  ],
})

it('does not take a timeline that ends at the fork for a second history', () => {
  expect(choosePitrBase(BASES, { endOfLog: true }, listArchive(0x2000)).label).toBe('on-2')
  expect(choosePitrBase(BASES, { time: at(15) }, listArchive(0x2000))).toMatchObject({ label: 'on-1', timeline: 1 })
})

it('still asks for the timeline if the old one has WAL after the fork', () => {
  for (const target of [{ endOfLog: true }, { time: at(15) }])
    expect(() => choosePitrBase(BASES, target, listArchive(0x3000))).toThrow('timeline')
})
