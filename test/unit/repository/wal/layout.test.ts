import { describe, expect, it } from 'vitest'
import { parsePointKey, CATALOG_ROOT, sourcePrefix } from '../../../../src/repository/catalog/layout.ts'
import { parseWalKey, parseWalName, walFilePrefix, walRecordKey } from '../../../../src/repository/wal/layout.ts'

describe('parseWalName', () => {
  it.each([
    ['0000000A00000003000000FF', 'segment', 10],
    ['000000010000000000000003.partial', 'partial', 1],
    ['000000010000000000000003.00000028.backup', 'backup', 1],
    ['00000002.history', 'history', 2],
    ['neumann-000123.log', 'other', undefined],
    ['00000001000000000000000g', 'other', undefined],
    ['00000001000000000000000a', 'other', undefined],
  ])('classifies %s', (name, kind, timeline) => {
    expect(parseWalName(name)).toEqual(timeline === undefined ? { name, kind } : { name, kind, timeline })
  })

  it.each(['', '.', '..', '.hidden', 'a/b', '../000000010000000000000003', 'a\\b', 'a\nb', 'ü', 'a'.repeat(201)])(
    'rejects the unsafe name %j',
    (name) => {
      expect(() => parseWalName(name)).toThrow(expect.objectContaining({ code: 'INPUT_INVALID', object: name }))
    },
  )
})

describe('WAL storage keys', () => {
  it('parse back to the file name, and distinguish the record from the data', () => {
    for (const text of ['000000010000000000000003', '00000002.history', 'wal.json', 'x.log']) {
      const name = parseWalName(text)
      expect(parseWalKey('shop', walRecordKey('shop', name))).toEqual({ name: text, copy: 1 })
      expect(parseWalKey('shop', walRecordKey('shop', name, 12))).toEqual({ name: text, copy: 12 })
      expect(parseWalKey('shop', `${walFilePrefix('shop', name)}0a1b.zst.age`)).toEqual({ name: text })
    }
  })

  it('have non-overlapping prefixes for different files and archives', () => {
    const names = ['000000010000000000000003', '000000010000000000000003.partial', '00000001', 'other', 'other.log']
    const places = ['shop', 'shop2', 'other'].flatMap((archive) =>
      names.map((name) => walFilePrefix(archive, parseWalName(name))),
    )
    for (const place of places) expect(places.filter((one) => one.startsWith(place))).toEqual([place])
  })

  it('are outside the catalog, so that recovery point listing and pruning never see them', () => {
    const key = walRecordKey('shop', parseWalName('000000010000000000000003'))
    expect(key.startsWith(CATALOG_ROOT)).toBe(false)
    expect(key.startsWith(sourcePrefix('shop'))).toBe(false)
    expect(parsePointKey(key)).toBeUndefined()
  })
})
