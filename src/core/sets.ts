/** Recovery sets: the record of sources that were backed up together, their restore order, and checks between them. */
import { z } from 'zod'
import { errors } from './errors.ts'
import { checkResultSchema, type VerificationCheck, type Manifest, defineRecord, isoTime } from './records.ts'

export const setMemberSchema = z.looseObject({
  source: z.string(),
  repository: z.string(),
  required: z.boolean(),
  /** The sources of the set that must be restored before this source. */
  after: z.array(z.string()),
  /**
   * The source's position when the backup of the set began, in a driver-specific format. The recovery point contains all data up to this
   * position.
   */
  barrier: z.record(z.string(), z.string()),
  /** The recovery point ID. Absent if the backup failed, in which case `problem` has the reason. */
  id: z.string().optional(),
  problem: z.string().optional(),
})
/** One source in a recovery set. */
export type SetMember = z.infer<typeof setMemberSchema>

/** The record of one backup of a set. */
export const setRecordSchema = defineRecord('set', {
  set: z.string(),
  id: z.string(),
  /**
   * The time at which the positions of all sources were recorded. Each recovery point of the set contains the data that its source had at
   * this time.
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
 * The placeholder that replaces the confirmation fingerprint of a source that cannot be restored in place. When its set is restored, such a
 * source is restored to a new instance.
 */
export const NEW_INSTANCE_FINGERPRINT = 'new-instance'

/**
 * Sorts the sources of a set so that each follows its dependencies, which `after` lists. Otherwise the given order is kept.
 *
 * @throws CONFIG_INVALID if there is a cycle, or a dependency that is not a member.
 */
export function sortByDependencies<T extends { name: string; after: readonly string[] }>(members: readonly T[]): T[] {
  const open = [...members]
  const done: T[] = []
  while (open.length > 0) {
    const at = open.findIndex(({ after }) => after.every((name) => done.some((member) => member.name === name)))
    const [next] = at < 0 ? [] : open.splice(at, 1)
    if (!next) {
      const names = open.map(({ name }) => name)
      throw errors.configInvalid(`${names.join(', ')} wait for each other, or for a source that is not in the set`, {
        object: names[0] ?? '',
      })
    }
    done.push(next)
  }
  return done
}

export interface SetCheckOperand {
  source: string
  item: string
  metric: string
}
export interface SetCheck {
  name: string
  left: SetCheckOperand
  operator: '=' | '<=' | '>='
  right: SetCheckOperand
}

/**
 * Compares two values, such as row counts, from two sources of a set. `points` has the manifests by source name. The check fails if either
 * value is unknown.
 */
export function evaluateSetCheck({ name, left, operator, right }: SetCheck, points: ReadonlyMap<string, Manifest>): VerificationCheck {
  const read = ({ source, item, metric }: SetCheckOperand) => {
    const manifest = points.get(source)
    const table = manifest?.content?.tables[item]
    return table && metric === 'rows' ? table.rows : manifest?.inventory?.[item]?.[metric]
  }
  const [a, b] = [read(left), read(right)]
  const ok = a !== undefined && b !== undefined && compare(a, b, operator)
  const describe = (fact: SetCheckOperand, value: string | number | undefined) =>
    `${fact.source} ${fact.item} ${fact.metric} ${value ?? 'not known'}`
  return { name, ok, expected: `${left.source} ${left.item} ${left.metric} ${operator} ${describe(right, b)}`, actual: describe(left, a) }
}

function compare(a: string | number, b: string | number, is: SetCheck['operator']): boolean {
  if (is === '=') return String(a) === String(b)
  // A value that is not a number becomes NaN, which fails both comparisons.
  return is === '<=' ? Number(a) <= Number(b) : Number(a) >= Number(b)
}
