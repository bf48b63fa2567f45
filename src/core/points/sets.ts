/** Recovery sets: the record of sources that were backed up together, their restore order, and checks between them. */
import { z } from 'zod'
import { errors } from '../errors.ts'
import { checkResultSchema, type VerificationCheck, type Manifest, defineRecord, isoTime } from '../records/schemas.ts'

export const setMemberSchema = z.looseObject({
  source: z.string(),
  repository: z.string(),
  required: z.boolean(),
  /** The sources of the set that must be restored before this source. */
  after: z.array(z.string()),
  /**
   * The source's position when the backup of the set began, in a driver-specific format. The recovery point contains
   * all data up to this position.
   */
  barrier: z.record(z.string(), z.string()),
  /** The recovery point ID. Absent if the backup failed, in which case `problem` has the reason. */
  id: z.string().optional(),
  /** Further recovery points of the same backup run, one for each other pgBackRest repository. */
  alternatives: z.array(z.string()).optional(),
  problem: z.string().optional(),
})
/** One source in a recovery set. */
export type SetMember = z.infer<typeof setMemberSchema>

/** The record of one backup of a set. */
export const setRecordSchema = defineRecord('set', {
  set: z.string(),
  id: z.string(),
  /**
   * The time at which the positions of all sources were recorded. Each recovery point of the set contains the data that
   * its source had at this time.
   */
  createdAt: isoTime,
  completedAt: isoTime,
  /** True if every required source of the set has a recovery point. */
  complete: z.boolean(),
  /** The sources of the set with their recovery points, in restore order. */
  members: z.array(setMemberSchema),
  checks: z.array(checkResultSchema),
  workflowId: z.string(),
  runId: z.string(),
})
export type SetRecord = z.infer<typeof setRecordSchema>

/**
 * Sorts the sources of a set so that each follows its dependencies, which `after` lists. Otherwise the given order is
 * kept.
 *
 * @throws CONFIG_INVALID if there is a cycle, or a dependency that is not a member.
 */
export function sortByDependencies<T extends { name: string; after: readonly string[] }>(members: readonly T[]): T[] {
  const pending = [...members]
  const sorted: T[] = []
  while (pending.length > 0) {
    const at = pending.findIndex(({ after }) => after.every((name) => sorted.some((member) => member.name === name)))
    const [next] = at < 0 ? [] : pending.splice(at, 1)
    if (!next) {
      const names = pending.map(({ name }) => name)
      throw errors.configInvalid(`${names.join(', ')} depend on each other, or on a source that is not in the set`, {
        object: names[0] ?? '',
      })
    }
    sorted.push(next)
  }
  return sorted
}

interface SetCheckOperand {
  source: string
  item: string
  metric: string
}
interface SetCheck {
  name: string
  left: SetCheckOperand
  operator: '=' | '<=' | '>='
  right: SetCheckOperand
}

/**
 * Compares two values, such as row counts, from two sources of a set. `points` has the manifests by source name. The
 * check fails if either value is unknown.
 */
export function evaluateSetCheck(
  { name, left, operator, right }: SetCheck,
  points: ReadonlyMap<string, Manifest>,
): VerificationCheck {
  const read = ({ source, item, metric }: SetCheckOperand) => {
    const manifest = points.get(source)
    const table = manifest?.content?.tables[item]
    return table && metric === 'rows' ? table.rows : manifest?.inventory?.[item]?.[metric]
  }
  const a = read(left)
  const b = read(right)
  const ok = a !== undefined && b !== undefined && compare(a, b, operator)
  const describe = (operand: SetCheckOperand, value: string | number | undefined) =>
    `${operand.source} ${operand.item} ${operand.metric} ${value ?? 'not known'}`
  return {
    id: 'set-comparison',
    name,
    ok,
    expected: `${left.source} ${left.item} ${left.metric} ${operator} ${describe(right, b)}`,
    actual: describe(left, a),
  }
}

function compare(a: string | number, b: string | number, operator: SetCheck['operator']): boolean {
  if (operator === '=') return String(a) === String(b)
  // A value that is not a number becomes NaN, which fails both comparisons.
  return operator === '<=' ? Number(a) <= Number(b) : Number(a) >= Number(b)
}
