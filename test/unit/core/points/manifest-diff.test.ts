import { describe, expect, it } from 'vitest'
import { formatPointDifference } from '../../../../src/cli/commands/diff.ts'
import { diffManifests } from '../../../../src/core/points/manifest-diff.ts'
import type { Artifact, Manifest } from '../../../../src/core/records/schemas.ts'

const file = (part: string, content: string | undefined, bytes = 10, key = `${part}/${content}`): Artifact => ({
  key,
  role: 'file',
  part,
  required: true,
  storedBytes: bytes / 2,
  plainBytes: bytes,
  blake3: 'f'.repeat(64),
  ...(content !== undefined && { contentBlake3: content }),
  compression: 'zstd',
  encryption: 'age',
})
const point = (id: string, artifacts: Artifact[], more: Partial<Manifest> = {}): Manifest =>
  ({ source: 'store', id, artifacts, ...more }) as Manifest

describe('comparing two recovery points', () => {
  it('classifies files as added, changed or removed by content hash, regardless of encryption', () => {
    const before = point('a', [file('same', 'x', 10, 'one'), file('changed', 'x', 10), file('gone', 'x', 30)])
    const after = point('b', [file('same', 'x', 10, 'another'), file('changed', 'y', 20), file('new', 'z', 40)])
    expect(diffManifests(before, after)).toMatchObject({
      from: 'a',
      to: 'b',
      files: {
        added: [{ name: 'new', after: 40 }],
        changed: [{ name: 'changed', before: 10, after: 20 }],
        removed: [{ name: 'gone', before: 30 }],
        same: 1,
      },
      unknown: [],
      facts: [],
    })
  })

  it('reports a dump without a content hash as unknown, unless it is the same object', () => {
    const shared = file('shared', undefined, 10, 'one object')
    const found = diffManifests(
      point('a', [file('dump', undefined, 10, 'first'), shared]),
      point('b', [file('dump', undefined, 10, 'second'), shared]),
    )
    expect(found).toMatchObject({ unknown: ['dump'], files: { changed: [], same: 1 } })
  })

  it('does not report segments as removed if a delta stores a stream in fewer segments than its base', () => {
    const full = point('a', [file('tree/000001', undefined), file('tree/000002', undefined)])
    const found = diffManifests(full, point('b', [file('tree/000001', undefined, 20, 'delta')]))
    expect(found).toMatchObject({ unknown: ['tree'], files: { removed: [] } })
  })

  it('lists differences in inventory, tables, sequences and schema version', () => {
    const content = (rows: number) => ({
      tables: { 'public.orders': { rows, digest: `d${rows}` }, 'public.users': { rows: 1, digest: 'u' } },
      sequences: { s: { value: String(rows), increment: '1' } },
      largeObjects: { count: 0, digest: '0' },
      schema: 'same',
    })
    const before = point('a', [], {
      inventory: { folder: { files: 2 }, gone: { keys: 1 } },
      content: content(10),
      schemaVersion: 2,
    })
    const after = point('b', [], { inventory: { folder: { files: 3 } }, content: content(11), schemaVersion: 3 })
    expect(diffManifests(before, after).facts).toEqual([
      { item: 'application', metric: 'schema version', before: 2, after: 3 },
      { item: 'folder', metric: 'files', before: 2, after: 3 },
      { item: 'gone', metric: 'keys', before: 1 },
      { item: 'sequence s', metric: 'value', before: '10', after: '11' },
      { item: 'table public.orders', metric: 'rows', before: 10, after: 11 },
      { item: 'table public.orders', metric: 'digest', before: 'd10', after: 'd11' },
    ])
  })

  it('prints no counts of files if a stream cannot be compared, because zero changes would be misleading', () => {
    const found = diffManifests(
      point('a', [file('tree', undefined, 10, 'first')]),
      point('b', [file('tree', undefined, 10, 'second')]),
    )
    expect(formatPointDifference(found)[0]).toBe('store from a to b: the data cannot be compared file by file')
  })

  it('formats one line per change and counts the omitted changes', () => {
    const many = Array.from({ length: 103 }, (_, n) => file(`f${n}`, 'x'))
    const lines = formatPointDifference(diffManifests(point('a', [file('old', 'x', 1500)]), point('b', many)))
    expect(lines[0]).toBe('store from a to b: 103 files added, 0 changed, 1 removed, 0 the same')
    expect(lines).toContain('- old  1.5 kB')
    expect(lines).toContain('and 3 more')
    expect(lines).toHaveLength(103)
  })
})
