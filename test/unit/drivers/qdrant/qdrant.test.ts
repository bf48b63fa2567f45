import { describe, expect, it } from 'vitest'
import { createUnorderedDigest } from '../../../../src/util/filesystem/digest.ts'
import {
  canonicalJson,
  isNear,
  isSamePayload,
  normalizePoint,
  parseJson,
} from '../../../../src/drivers/qdrant/sample-points.ts'
import { openReader } from '../../../../src/drivers/qdrant/read-points.ts'
import { selectCollections } from '../../../../src/drivers/qdrant/collections.ts'
import type { QdrantServer } from '../../../../src/drivers/qdrant/client.ts'
import {
  requireCompatibleVersion,
  requireSameOrNewerVersion,
} from '../../../../src/drivers/qdrant/version-compatibility.ts'
import type { Manifest } from '../../../../src/core/records/schemas.ts'

describe('canonical JSON of a Qdrant point', () => {
  it('does not depend on the order of keys, vector names or sparse vector entries', () => {
    const one = {
      id: 1,
      payload: { b: 1, a: [{ d: 1, c: 2 }] },
      vector: { y: [1, 2], x: { indices: [9, 3], values: [0.9, 0.3] } },
    }
    const other = {
      vector: { x: { values: [0.3, 0.9], indices: [3, 9] }, y: [1, 2] },
      payload: { a: [{ c: 2, d: 1 }], b: 1 },
      id: 1,
    }
    expect(canonicalJson(normalizePoint(one))).toBe(canonicalJson(normalizePoint(other)))
    expect(canonicalJson(normalizePoint({ ...one, vector: { y: [2, 1] } }))).not.toBe(
      canonicalJson(normalizePoint({ ...one, vector: { y: [1, 2] } })),
    )
  })

  it('preserves 64-bit integers and special JavaScript keys such as __proto__', () => {
    const text = '{"__proto__":{"a":1},"constructor":2,"n":[18446744073709551615,-9223372036854775808,0.1]}'
    expect(canonicalJson(parseJson(text))).toBe(text)
  })

  it('treats a null payload as an empty payload', () => {
    expect(canonicalJson(normalizePoint({ id: 1, payload: null }))).toBe(
      canonicalJson(normalizePoint({ id: 1, payload: {}, vector: {}, shard_key: null })),
    )
  })
})

describe('an unordered digest', () => {
  const of = (...entries: string[]) => {
    const digest = createUnorderedDigest()
    for (const entry of entries) digest.add(entry)
    return digest.hex()
  }
  it('ignores the order of entries, but counts duplicates', () => {
    expect(of('a', 'b', 'c')).toBe(of('c', 'a', 'b'))
    expect(new Set([of(), of('a'), of('a', 'a'), of('a', 'b'), of('ab')]).size).toBe(5)
    expect(of()).toMatch(/^0{64}$/)
  })
})

it('compares vectors with a tolerance of single-precision rounding', () => {
  expect(isNear({ a: [0.6, 0.8] }, { a: [0.6 + 5e-7, 0.8] })).toBe(true)
  expect(isNear({ a: [0.6, 0.8] }, { a: [0.6 + 5e-6, 0.8] })).toBe(false)
  expect(isNear({ a: [1000] }, { a: [1000.0005] })).toBe(true)
  expect(isNear({ a: [1] }, { a: [1], b: [1] })).toBe(false)
  expect(isNear({ a: [1] }, { b: [1] })).toBe(false)
})

it.each([
  [2.7e-55, 2.7000000000000004e-55, true],
  [0.30000000000000004, 0.3, true],
  [1e20, 10n ** 20n, true],
  [2.7e-55, 2.8e-55, false],
  [1e-55, 0, false],
  [2 ** 52, 2 ** 52 + 1, false],
  [2n ** 60n, 2n ** 60n + 1n, false],
  [[], {}, false],
])('compares the payload values %s and %s as equal: %s', (a, b, isEqual) => {
  expect(isSamePayload({ a }, { a: b })).toBe(isEqual)
})

it('scrolls in smaller batches for large points, and up to batchSize for small points', async () => {
  const limits: number[] = []
  let size = 0
  let served = 0
  const fakeScroll = ({ limit }: { limit: number }) => {
    limits.push(limit)
    const points = Array.from({ length: limit }, (_, n) => ({ id: served + n, payload: { text: 'x'.repeat(size) } }))
    served += limit
    return { points, next_page_offset: served < 5000 ? served : null }
  }
  const server = {
    request: async (_action: string, operation: string, page: { limit: number }) =>
      operation === 'getCollection' ? { config: { params: {} } } : fakeScroll(page),
  } as unknown as QdrantServer
  const all = async (bytes: number) => {
    limits.length = 0
    served = 0
    size = bytes
    let count = 0
    for await (const _ of (await openReader(server, 'c')).scroll(1000)) count += 1
    return count
  }
  expect(await all(10)).toBe(served)
  expect(limits.slice(0, 4)).toEqual([16, 128, 1000, 1000])
  expect(await all(100_000)).toBe(served)
  expect(Math.max(...limits)).toBeLessThan(90)
})

it('includes and excludes collections by name or alias, and never selects a scratch collection', () => {
  const names = ['docs_v1', 'docs_v2', 'tmp_1', 'holdfast_scratch_x']
  const aliases = [{ alias_name: 'docs', collection_name: 'docs_v2' }]
  const chosen = (include: string[], exclude: string[] = []) =>
    selectCollections({ collections: { include, exclude } }, names, aliases)
  expect(chosen(['*'])).toEqual(['docs_v1', 'docs_v2', 'tmp_1'])
  expect(chosen(['docs'])).toEqual(['docs_v2'])
  expect(chosen(['*'], ['tmp_*', 'docs'])).toEqual(['docs_v1'])
  expect(chosen(['docs_v?'])).toEqual([])
  expect(selectCollections({ collections: { include: ['*'], exclude: [] } }, ['holdfast_manual'], [])).toEqual([
    'holdfast_manual',
  ])
})

it.each([
  ['1.19.0', '1.19.0', true, true],
  ['1.19.0', '1.19.2', true, true],
  ['1.19.2', '1.19.0', false, false],
  ['1.19.0', '1.20.0', true, false],
  ['1.19.3', '1.18.9', false, false],
  ['1.19.0', '2.0.0', true, false],
])(
  'a snapshot of version %s on version %s: restore allowed %s, restore in place allowed %s',
  (had, has, tried, promised) => {
    const manifest = { id: 'p', versions: { qdrant: had } } as unknown as Manifest
    const takes = (require: typeof requireSameOrNewerVersion) => {
      try {
        require(manifest, has, 'http://q', [])
        return true
      } catch {
        return false
      }
    }
    expect([takes(requireSameOrNewerVersion), takes(requireCompatibleVersion)]).toEqual([tried, promised])
  },
)
