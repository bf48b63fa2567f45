/** Tests how the problems of a logical PostgreSQL load are classified, and when a restore counts as complete. */
import { describe, expect, it } from 'vitest'
import type { DatabaseContent, Manifest } from '../../../../src/core/records/schemas.ts'
import { formatWarning } from '../../../../src/core/warnings.ts'
import { hasLostRows, type LoadProblem, toLosses } from '../../../../src/postgres/load/load-problems.ts'
import { hideRowValues, parseServerError } from '../../../../src/postgres/load/server-errors.ts'
import { assessCompleteness, requireComplete } from '../../../../src/postgres/restore/require-complete.ts'
import type { TocEntry } from '../../../../src/postgres/backup/dump-toc.ts'
import { compareContent } from '../../../../src/postgres/verify/verification-checks.ts'

/** Names that read like a part of a warning, a check or a server error. */
const NAMES = [
  'orders',
  'missing_parent',
  'also missing',
  'table x',
  'a, rows of b',
  'permission denied for function f',
  'x does not exist',
  'out of memory',
  'violates check constraint',
  'could not create unique index',
  'a" is NOT VALID, because rows "b',
]

const entryOf = (kind: string, name: string) => ({ kind, schema: 'public', name }) as TocEntry
const reject = (entry: TocEntry, message: string) => ({ entry, error: parseServerError(message) })
const planOf = (...optional: TocEntry[]) => ({ optional: new Set(optional), refusals: new Map() })
const jobOf = (skipUnrestorable = false) => ({
  manifest: { source: 'shop', id: '1', versions: {}, consistency: {} } as Manifest,
  options: { skipUnrestorable },
})

function compareTables(
  expected: DatabaseContent['tables'],
  actual: DatabaseContent['tables'],
  repairedTables: string[] = [],
) {
  const rest = { sequences: {}, largeObjects: { count: 0, digest: '' }, schema: '' }
  return compareContent(
    { ...rest, tables: expected },
    { ...rest, tables: actual },
    { sequences: 'equal', repairedTables },
  )
}

it.each([
  ['invalid input syntax for type integer: "a "secret""', 'invalid input syntax for type integer: "…"'],
  ['invalid input value for enum public.mood: "secret', 'invalid input value for enum public.mood: "…"'],
  ['malformed array literal: "secret"', 'malformed array literal: "…"'],
  ['value "123456" is out of range for type smallint', 'value "…" is out of range for type smallint'],
  ['date/time field value out of range: "2020-13-01"', 'date/time field value out of range: "…"'],
])('removes the value from the error: %s', (message, expected) => {
  expect(parseServerError(message).message).toBe(expected)
})

it.each([
  [`could not create molecule from SMILES 'secret'`, 'could not create molecule from SMILES "…"'],
  ['invalid check digit for ISBN number: "secret", should be 5', 'invalid check digit for ISBN number: "…"'],
  ['null value in column "a" of relation "b" violates not-null constraint', undefined],
])('removes a value, but no name, from the error of a row: %s', (message, expected = message) => {
  expect(hideRowValues(parseServerError(message)).message).toBe(expected)
})

describe.each(NAMES)('an object named %s', (name) => {
  const error = parseServerError('division by zero')

  it.each([
    ['constraint-violated', `insert or update on table "${name}" violates foreign key constraint "${name}"`],
    ['constraint-violated', `check constraint "${name}" of relation "${name}" is violated by some row`],
    ['duplicate-rows', `could not create unique index "${name}"`],
    ['denied', `permission denied for table ${name}`],
    ['denied', `permission denied to create extension "${name}"`],
    ['undefined-object', `relation "${name}" does not exist`],
    ['undefined-role', `role "${name}" does not exist`],
    ['other', `policy "${name}" for table "${name}" already exists`],
    ['out-of-memory', `could not resize shared memory segment "${name}" to 1 bytes: No space left on device`],
    ['transient', `could not write to file "${name}": No space left on device`],
  ])('does not change the kind %s of the error: %s', (kind, message) => {
    expect(parseServerError(message)).toEqual({ kind, message })
  })

  it('leaves a restore complete if it is only NOT VALID or an empty view', () => {
    const problems: LoadProblem[] = [
      { kind: 'not-valid', constraint: name, error },
      { kind: 'empty-view', view: name, error },
    ]
    expect(requireComplete(jobOf(), planOf(), problems, [])).toEqual([])
  })

  it.each(['INDEX', 'POLICY', 'EXTENSION', 'TABLE'])('may be a missing %s only if the plan allows it', (kind) => {
    const losses = toLosses([reject(entryOf(kind, name), error.message)])
    expect(assessCompleteness(planOf(entryOf(kind, 'other')), losses, []).verdict).toBe('skippable')
    expect(assessCompleteness(planOf(entryOf(kind, name)), losses, []).verdict).toBe('complete')
    expect(requireComplete(jobOf(), planOf(entryOf(kind, name)), losses, [])).toEqual([
      { id: 'not-restored', message: expect.stringContaining('division by zero') },
    ])
    expect(losses.some(hasLostRows)).toBe(false)
  })

  it('may be a missing table if its rows are optional', () => {
    const checks = compareTables({ [`public."${name.replaceAll('"', '""')}"`]: { rows: 1, digest: 'a' } }, {})
    expect(assessCompleteness(planOf(entryOf('TABLE DATA', name)), [], checks).verdict).toBe('complete')
    expect(assessCompleteness(planOf(), [], checks).verdict).toBe('different')
  })
})

describe('the completeness of a restore', () => {
  const [routine, view] = [entryOf('FUNCTION', 'f()'), entryOf('VIEW', 'v')]
  const losses = toLosses([
    reject(routine, 'permission denied for language c'),
    reject(view, 'function public.f() does not exist'),
  ])
  const recorded = { 'public.t': { rows: 2, digest: 'a' } }

  it.each([
    ['missing', {}, 'skippable'],
    ['empty', { 'public.t': { rows: 0, digest: '0' } }, 'skippable'],
    ['shorter', { 'public.t': { rows: 1, digest: 'b' } }, 'different'],
    ['changed', { 'public.t': { rows: 2, digest: 'b' } }, 'different'],
  ])('with a table that is %s depends on whether an object was rejected', (_, restored, verdict) => {
    const checks = compareTables(recorded, restored)
    expect(assessCompleteness(planOf(), losses, checks).verdict).toBe(verdict)
    expect(assessCompleteness(planOf(), [], checks).verdict).toBe('different')
  })

  it.each([
    ['definitions', 'skippable'],
    ['extension', 'skippable'],
    ['row-security', 'different'],
  ])('with a failed check %s is %s, whatever the check says', (id, verdict) => {
    const check = { id, name: 'extension x', ok: false, expected: '', actual: 'missing' }
    expect(assessCompleteness(planOf(), losses, [check]).verdict).toBe(verdict)
  })

  it('compares only the row count of a repaired table', () => {
    const assess = (rows: number) =>
      assessCompleteness(planOf(), [], compareTables(recorded, { 'public.t': { rows, digest: 'b' } }, ['public.t']))
    expect([assess(2).verdict, assess(1).verdict]).toEqual(['complete', 'different'])
  })

  it('does not take an object for an optional one whose name is a prefix of its own', () => {
    const lost = toLosses([reject(entryOf('INDEX', 'a: b'), 'division by zero')])
    expect(assessCompleteness(planOf(entryOf('INDEX', 'a')), lost, []).verdict).toBe('skippable')
  })

  it('finds lost rows among more dependents than a warning names', () => {
    const dependents = [...NAMES.map((name) => entryOf('VIEW', name)), entryOf('TABLE DATA', 't')]
    const rejected = [
      reject(routine, 'division by zero'),
      ...dependents.map((entry) => reject(entry, 'type "t" does not exist')),
    ]
    expect(toLosses(rejected).some(hasLostRows)).toBe(true)
  })

  it('warns about a failed step of an extension, although the restore is complete', () => {
    const problem = {
      kind: 'extension-step-failed',
      extension: 'age',
      step: 'afterLoad',
      error: { kind: 'other', message: 'no graph' },
    } as const
    expect(requireComplete(jobOf(), planOf(), [problem], [])).toEqual([
      { id: 'restored-differently', message: expect.stringContaining('may not work') },
    ])
  })

  it('uses the warning of the plan for an object that needs a superuser', () => {
    const plan = {
      ...planOf(routine, view),
      refusals: new Map([[routine, { warning: 'left out', affected: [routine, view] }]]),
    }
    expect(requireComplete(jobOf(), plan, losses, [])).toEqual([{ id: 'not-restored', message: 'left out' }])
  })

  it('fails for an unexpected loss, unless skipUnrestorable is set', () => {
    expect(() => requireComplete(jobOf(), planOf(), losses, [])).toThrow(
      'it is incomplete on this server: missing: function public.f()',
    )
    expect(requireComplete(jobOf(true), planOf(), losses, []).map(formatWarning)).toEqual([
      expect.stringMatching(/^missing: function public\.f\(\): permission denied for language c; /),
      'also missing, because of a missing dependency: view public.v (function public.f() does not exist)',
    ])
  })
})
