import type { VerificationCheck, DatabaseContent } from '../../core/records.ts'

export interface CompareOptions {
  /** `replayed` allows a sequence to be up to 32 values ahead, as it can be after WAL replay. It may never be behind. */
  sequences: 'equal' | 'replayed'
  /** `counts` compares row counts only. */
  depth?: 'counts' | 'digests'
}

/** Number of sequence values that PostgreSQL reserves with one WAL record. */
const SEQUENCE_WAL_RESERVE = 32n

/**
 * Compares restored content with the content recorded at backup time. Returns one check per table and sequence, plus checks for unexpected
 * tables, large objects and, if both sides have a schema hash, definitions.
 */
export function compareContent(expected: DatabaseContent, actual: DatabaseContent, options: CompareOptions): VerificationCheck[] {
  const depth = options.depth ?? 'digests'
  const table = (content: DatabaseContent['tables'][string] | undefined) =>
    content === undefined ? 'missing' : depth === 'counts' ? `${content.rows} rows` : `${content.rows} rows, digest ${content.digest}`
  const assertions = Object.entries(expected.tables).map(([name, content]) =>
    checkEqual(`table ${name}`, table(content), table(actual.tables[name])),
  )
  const extra = Object.keys(actual.tables).filter((name) => !expected.tables[name])
  assertions.push(checkEqual('no other tables', 'none', extra.length === 0 ? 'none' : extra.slice(0, 20).join(', ')))
  for (const [name, sequence] of Object.entries(expected.sequences))
    assertions.push(checkSequence(name, sequence, actual.sequences[name], options.sequences))
  const objects = ({ count, digest }: DatabaseContent['largeObjects']) =>
    depth === 'counts' || digest === '' ? `${count} objects` : `${count} objects, digest ${digest}`
  assertions.push(checkEqual('large objects', objects(expected.largeObjects), objects(actual.largeObjects)))
  if (expected.schema !== '' && actual.schema !== '') assertions.push(checkEqual('definitions', expected.schema, actual.schema))
  return assertions
}

export function areAllPassed(assertions: readonly VerificationCheck[]): boolean {
  return assertions.every(({ ok }) => ok)
}

function checkEqual(name: string, expected: string, actual: string): VerificationCheck {
  return { name, ok: expected === actual, expected, actual }
}

type SequenceState = DatabaseContent['sequences'][string]

function checkSequence(
  name: string,
  expected: SequenceState,
  actual: SequenceState | undefined,
  mode: CompareOptions['sequences'],
): VerificationCheck {
  const from = BigInt(expected.value)
  const to = BigInt(expected.until ?? expected.value) + (mode === 'replayed' ? SEQUENCE_WAL_RESERVE * BigInt(expected.increment) : 0n)
  const [least, most] = from <= to ? [from, to] : [to, from]
  const value = actual === undefined ? undefined : BigInt(actual.value)
  const ok = value !== undefined && value >= least && value <= most && actual?.increment === expected.increment
  const range = least === most ? `next ${least}` : `next ${least} to ${most}`
  const by = (sequence: SequenceState) => (sequence.increment === '1' ? '' : ` by ${sequence.increment}`)
  return {
    name: `sequence ${name}`,
    ok,
    expected: `${range}${by(expected)}`,
    actual: actual === undefined ? 'missing' : `next ${actual.value}${by(actual)}`,
  }
}
