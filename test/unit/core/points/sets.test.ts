import { describe, expect, it } from 'vitest'
import type { Manifest } from '../../../../src/core/records/schemas.ts'
import { sortByDependencies, evaluateSetCheck } from '../../../../src/core/points/sets.ts'

const member = (name: string, ...after: string[]) => ({ name, after })
const names = (members: { name: string }[]) => members.map(({ name }) => name).join(' ')

describe('restore order of set members', () => {
  it('puts each member after its dependencies, and otherwise keeps the listed order', () => {
    expect(
      names(sortByDependencies([member('app', 'db', 'graph'), member('graph', 'db'), member('files'), member('db')])),
    ).toBe('files db graph app')
    expect(names(sortByDependencies([member('a'), member('b'), member('c')]))).toBe('a b c')
  })

  it('throws on a dependency cycle', () => {
    expect(() => sortByDependencies([member('a'), member('b', 'c'), member('c', 'b')])).toThrow(
      /^b, c depend on each other/,
    )
  })
})

describe('a check between two set members', () => {
  const points = new Map<string, Manifest>([
    ['db', { content: { tables: { 'public.events': { rows: 7, digest: '' } }, sequences: {} } } as unknown as Manifest],
    ['bus', { inventory: { 'stream EVENTS': { messages: 9, digest: 'aa' } } } as unknown as Manifest],
  ])
  const check = (operator: '=' | '<=' | '>=', item = 'stream EVENTS', metric = 'messages') =>
    evaluateSetCheck(
      {
        name: 'c',
        left: { source: 'db', item: 'public.events', metric: 'rows' },
        operator,
        right: { source: 'bus', item, metric },
      },
      points,
    )

  it('compares values from the two manifests', () => {
    expect([check('<=').ok, check('>=').ok, check('=').ok]).toEqual([true, false, false])
    expect(check('<=')).toMatchObject({
      expected: 'db public.events rows <= bus stream EVENTS messages 9',
      actual: 'db public.events rows 7',
    })
  })

  it('fails if a value is unknown or is not a number', () => {
    expect(check('<=', 'stream OTHER')).toMatchObject({ ok: false, expected: expect.stringContaining('not known') })
    expect(check('>=', 'stream EVENTS', 'digest').ok).toBe(false)
  })
})
