/** Tests archive summaries and gap detection across name rollovers, timeline switches and segment sizes. */
import fc from 'fast-check'
import { afterAll, beforeAll, describe, expect, it } from 'vitest'
import { type WalArchiveListing, segmentName } from '../../../../src/core/wal/lsns.ts'
import { createMemoryStore } from '../../../support/memory-store.ts'
import { summarizeWalArchive } from '../../../../src/repository/wal/list.ts'
import { pushWal } from '../../../../src/repository/wal/push.ts'
import { type ArchiveUnderTest, createArchive, MIB, segmentBytes } from '../../../support/archive.ts'
import { findWalGaps } from '../../../../src/repository/wal/gaps.ts'

const SIZE = 16 * MIB
const archiveOf = (names: string[], histories: WalArchiveListing['histories'] = {}): WalArchiveListing => ({
  segmentBytes: SIZE,
  segments: names.map((wal) => ({ wal, storedAt: '2026-01-01T00:00:00Z' })),
  histories,
})
const names = (timeline: number, ...numbers: number[]) =>
  numbers.map((number) => segmentName({ timeline, number }, SIZE))

describe('findWalGaps', () => {
  it('finds no gap between consecutive segments when the name rolls over', () => {
    expect(
      findWalGaps(archiveOf(['0000000100000000000000FE', '0000000100000000000000FF', '000000010000000100000000'])),
    ).toEqual([])
  })

  it('reports the first and last missing segment', () => {
    expect(findWalGaps(archiveOf(names(1, 0xfd, 0x102)))).toEqual([
      { from: '0000000100000000000000FE', to: '000000010000000100000001', segments: 4 },
    ])
  })

  it('counts exactly the missing segments, for any set of segments', () => {
    const held = fc.uniqueArray(fc.integer({ min: 0, max: 600 }), { minLength: 1 })
    fc.assert(
      fc.property(held, (numbers) => {
        const missing = findWalGaps(archiveOf(names(1, ...numbers))).reduce((sum, { segments }) => sum + segments, 0)
        expect(missing).toBe(Math.max(...numbers) - Math.min(...numbers) + 1 - numbers.length)
      }),
    )
  })

  it('finds missing segments on both sides of a timeline switch', () => {
    const histories = { 2: [{ timeline: 1, lsn: '0/5000100' }] }
    const whole = archiveOf([...names(1, 3, 4), ...names(2, 5, 6)], histories)
    expect(findWalGaps(whole)).toEqual([])
    expect(
      findWalGaps({ ...whole, segments: whole.segments.filter(({ wal }) => wal !== '000000010000000000000004') }),
    ).toEqual([{ from: '000000010000000000000004', to: '000000010000000000000004', segments: 1 }])
    expect(
      findWalGaps({ ...whole, segments: whole.segments.filter(({ wal }) => wal !== '000000020000000000000005') }),
    ).toEqual([{ from: '000000020000000000000005', to: '000000020000000000000005', segments: 1 }])
  })

  it('reports a gap in the shared history of two timelines once', () => {
    const histories = { 2: [{ timeline: 1, lsn: '0/9000100' }], 3: [{ timeline: 1, lsn: '0/9000200' }] }
    expect(
      findWalGaps(archiveOf([...names(1, 3, 5, 6, 7, 8), ...names(2, 9), ...names(3, 9)], histories)),
    ).toHaveLength(1)
  })
})

describe('summarizeWalArchive', () => {
  let under: ArchiveUnderTest
  beforeAll(async () => {
    under = await createArchive()
  })
  afterAll(() => under.destroy())

  it('reports timelines, gaps and the segment size without a decryption key', async () => {
    const store = createMemoryStore()
    const archive = under.on(store)
    for (const name of ['000000010000000000000FFE', '000000010000000100000000', '000000020000000100000002'])
      await pushWal(archive, await under.file(name))
    await pushWal(archive, await under.file('00000002.history', '1\t1/100080\tno recovery target specified\n'))
    await pushWal(archive, await under.file('000000010000000000000FFE.00000028.backup', 'START WAL LOCATION'))
    await pushWal(archive, await under.file('some-other.log', 'x'))
    const { archive: name, verifier } = archive
    const contents = await summarizeWalArchive({ archive: name, store, verifier })
    // With 1 MiB segments there are 4096 segments per log ID, so the order is FFE, FFF, then 1/0.
    expect(contents).toMatchObject({ segmentBytes: MIB, others: 3, unrecorded: 0 })
    // The first segment of timeline 2 is also missing. Only the history file reveals that.
    expect(contents.gaps).toEqual([
      { from: '000000010000000000000FFF', to: '000000010000000000000FFF', segments: 1 },
      { from: '000000020000000100000001', to: '000000020000000100000001', segments: 1 },
    ])
    expect(contents.timelines).toMatchObject([
      { timeline: 1, segments: 2, first: '000000010000000000000FFE', last: '000000010000000100000000' },
      { timeline: 2, segments: 1, first: '000000020000000100000002', last: '000000020000000100000002' },
    ])
  })

  it('ignores other archives in the same store', async () => {
    const store = createMemoryStore()
    await pushWal(under.on(store, 'shop'), await under.file('000000010000000000000001', segmentBytes()))
    expect(await summarizeWalArchive(under.on(store, 'shop2'))).toMatchObject({ timelines: [], gaps: [], others: 0 })
  })
})
