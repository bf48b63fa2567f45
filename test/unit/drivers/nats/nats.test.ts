import fc from 'fast-check'
import { describe, expect, it } from 'vitest'
import { isOlder, type StreamConfig } from '../../../../src/drivers/nats/client.ts'
import { configDigest, createRanges, isInRanges } from '../../../../src/drivers/nats/inventory.ts'
import { withResumeSequences } from '../../../../src/drivers/nats/mirror-followers.ts'
import { natsSource } from '../../../../src/drivers/nats/config.ts'
import {
  describeStreamKind,
  doSubjectsOverlap,
  JOURNAL_STREAM_PREFIX,
  filterByPattern,
  sortOriginsFirst,
  selectStreams,
} from '../../../../src/drivers/nats/stream-selection.ts'

const config = (name: string, more: Partial<StreamConfig> = {}): StreamConfig => ({
  name,
  storage: 'file',
  retention: 'limits',
  max_age: 0,
  max_bytes: -1,
  num_replicas: 1,
  ...more,
})

it.each([
  ['a', 'a', true],
  ['a', 'b', false],
  ['a.b', 'a', false],
  ['a.*', 'a.b', true],
  ['a.*', 'a.b.c', false],
  ['a.>', 'a.b.c', true],
  ['a.>', 'a', false],
  ['*.b', 'a.*', true],
  ['*.b.>', 'a.*.c', true],
  ['>', 'anything.at.all', true],
])('the subjects %s and %s overlap: %s', (a, b, expected) => {
  expect([doSubjectsOverlap(a, b), doSubjectsOverlap(b, a)]).toEqual([expected, expected])
})

describe('stream order', () => {
  const names = (configs: StreamConfig[]) => sortOriginsFirst(configs).map(({ name }) => name)

  it('puts origin streams before the streams that mirror or source them', () => {
    const mirror = config('A', { mirror: { name: 'M' } })
    const sourcing = config('B', { sources: [{ name: 'A' }, { name: 'Z' }] })
    expect(names([mirror, sourcing, config('M'), config('Z')])).toEqual(['M', 'A', 'Z', 'B'])
  })

  it('lists every stream once, even with cycles or external origins', () => {
    const round = [
      config('A', { sources: [{ name: 'B' }] }),
      config('B', { sources: [{ name: 'A' }, { name: 'gone' }] }),
    ]
    expect(names(round).sort()).toEqual(['A', 'B'])
    expect(names([config('A', { mirror: { name: 'B', external: { api: '$JS.hub.API' } } }), config('B')])).toEqual([
      'A',
      'B',
    ])
  })
})

it('a set of sequence ranges contains exactly the added sequences, in any insertion order', () => {
  fc.assert(
    fc.property(fc.uniqueArray(fc.integer({ min: 1, max: 60 })), (sequences) => {
      const ranges = createRanges()
      for (const seq of sequences) ranges.add(seq)
      const all = ranges.all()
      for (let seq = 0; seq <= 61; seq += 1) expect(isInRanges(all, seq)).toBe(sequences.includes(seq))
      for (const [index, [from]] of all.entries())
        if (index > 0) expect(from).toBeGreaterThan((all[index - 1]?.[1] ?? 0) + 1)
    }),
  )
})

it('versions are compared by major and minor', () => {
  expect(isOlder('2.12.9', '2.15.0')).toBe(true)
  expect(isOlder('2.9.30', '2.10.0')).toBe(true)
  expect(isOlder('2.15.0', '2.15.2')).toBe(false)
  expect(isOlder('3.0.0-RC.1', '2.15.2')).toBe(false)
})

it('describes KV_ and OBJ_ streams as key-value and object buckets', () => {
  expect(['KV_a_b', 'OBJ_files', 'KV_', 'ORDERS'].map(describeStreamKind)).toEqual([
    'key-value bucket a_b',
    'object bucket files',
    'stream',
    'stream',
  ])
})

it('a stream pattern matches literally, except for the wildcard *', () => {
  const names = ['A', 'A.B', 'AxB', 'KV_a+b']
  expect(filterByPattern('A.B', names)).toEqual(['A.B'])
  expect(filterByPattern('A*', names)).toEqual(['A', 'A.B', 'AxB'])
  expect(filterByPattern('KV_*+*', names)).toEqual(['KV_a+b'])
})

it('the configuration digest ignores extra fields with default values, and changes if a setting changes', () => {
  const shown = config('A', { allow_new: false, more: {}, less: '', limit: -1 })
  expect(configDigest(shown)).toBe(configDigest(config('A')))
  expect(configDigest(config('A', { max_msgs: 5 }))).not.toBe(configDigest(config('A')))
})

it('excludes the restore journal stream from the streams of a source', () => {
  const source = natsSource.parse({ driver: 'nats', repository: 'hot', servers: ['nats://n1:4222'] })
  const all = ['A', `${JOURNAL_STREAM_PREFIX}20251018_214530_manual`].map((name) => ({ config: config(name) }))
  expect(selectStreams(source, all).map((info) => info.config.name)).toEqual(['A'])
})

it('rejects a server URL that contains a password', () => {
  const servers = ['nats://user:password@n1:4222']
  expect(natsSource.safeParse({ driver: 'nats', repository: 'hot', servers }).success).toBe(false)
})

describe('the resume sequence of a sourcing stream', () => {
  const sourcing = config('S', {
    sources: [{ name: 'O', filter_subject: 'a.>' }, { name: 'O', filter_subject: 'b.>' }, { name: 'X' }],
  })
  const positions = [
    { name: 'X', seq: 7 },
    { name: 'O', filter_subject: 'b.>', seq: 30 },
    { name: 'O', filter_subject: 'a.>', seq: 10 },
  ]
  const starts = (last: number | undefined, options = {}) =>
    withResumeSequences(sourcing, positions, (stream) => (stream === 'O' ? last : undefined), options).sources?.map(
      (source) => source.opt_start_seq,
    )

  it('follows its last message and is capped by the restored origin, separately for each filter', () => {
    expect(starts(20)).toEqual([11, 21, undefined])
    expect(starts(undefined)).toEqual([undefined, undefined, undefined])
  })

  it('is set for all its sources if the stream itself is restored', () => {
    expect(starts(20, { isRestored: true })).toEqual([11, 21, 8])
    expect(withResumeSequences(sourcing, [], () => 20, { isRestored: true }).notes).toEqual([])
  })
})
