/** Recovery sets: the record of sources that were backed up together, their restore order, and checks between them. */
import { z } from 'zod'
import { errors } from './errors.ts'
import { checkResultSchema, type VerificationCheck, type Manifest, signatureSchema } from './records.ts'

const isoTime = z.iso.datetime({ offset: true })

export const setMemberSchema = z.looseObject({
  source: z.string(),
  repository: z.string(),
  required: z.boolean(),
  /** The members that must be restored before this one. */
  after: z.array(z.string()),
  /** The source's position at the barrier, in a driver-specific format. The recovery point contains all data up to it. */
  barrier: z.record(z.string(), z.string()),
  /** The recovery point ID. Absent if the backup failed, in which case `problem` has the reason. */
  id: z.string().optional(),
  problem: z.string().optional(),
})
/** One source in a recovery set. */
export type SetMember = z.infer<typeof setMemberSchema>

/** The record of one backup of a set. */
export const setRecordSchema = z.looseObject({
  format: z.literal('holdfast/v1'),
  type: z.literal('set'),
  set: z.string(),
  id: z.string(),
  /** The time of the barrier. Each member's recovery point contains the data that its source had at this time. */
  createdAt: isoTime,
  completedAt: isoTime,
  /** True if every required member has a recovery point. */
  complete: z.boolean(),
  /** In restore order. */
  members: z.array(setMemberSchema),
  checks: z.array(checkResultSchema),
  workflowId: z.string(),
  runId: z.string(),
  signature: signatureSchema.optional(),
})
export type SetRecord = z.infer<typeof setRecordSchema>

/** Placeholder for the fingerprint of a member that cannot be restored in place. Such a member is restored to a new instance. */
export const NEW_INSTANCE_FINGERPRINT = 'new-instance'

export interface DependentMember {
  name: string
  after: readonly string[]
}

/**
 * Sorts members so that each follows those in its `after`. Otherwise the given order is kept.
 *
 * @throws CONFIG_INVALID if there is a cycle, or a dependency that is not a member.
 */
export function sortByDependencies<T extends DependentMember>(members: readonly T[]): T[] {
  const open = [...members]
  const done: T[] = []
  while (open.length > 0) {
    const at = open.findIndex(({ after }) => after.every((name) => done.some((one) => one.name === name)))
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
  fact: string
}
export interface SetCheck {
  name: string
  left: SetCheckOperand
  is: '=' | '<=' | '>='
  right: SetCheckOperand
}

/** Returns a row count or an inventory value from a manifest, or undefined if it is not recorded. */
export function readOperand(
  { content, inventory }: Pick<Manifest, 'content' | 'inventory'>,
  { item, fact }: SetCheckOperand,
): string | number | undefined {
  const table = content?.tables[item]
  return table && fact === 'rows' ? table.rows : inventory?.[item]?.[fact]
}

/** Evaluates a comparison between two members. `points` has their manifests by source name. The check fails if either value is unknown. */
export function evaluateSetCheck({ name, left, is, right }: SetCheck, points: ReadonlyMap<string, Manifest>): VerificationCheck {
  const known = (fact: SetCheckOperand) => {
    const manifest = points.get(fact.source)
    return manifest && readOperand(manifest, fact)
  }
  const [a, b] = [known(left), known(right)]
  const ok = a !== undefined && b !== undefined && compare(a, b, is)
  const say = (fact: SetCheckOperand, value: string | number | undefined) =>
    `${fact.source} ${fact.item} ${fact.fact} ${value ?? 'not known'}`
  return { name, ok, expected: `${left.source} ${left.item} ${left.fact} ${is} ${say(right, b)}`, actual: say(left, a) }
}

function compare(a: string | number, b: string | number, is: SetCheck['is']): boolean {
  if (is === '=') return String(a) === String(b)
  const [left, right] = [Number(a), Number(b)]
  if (Number.isNaN(left) || Number.isNaN(right)) return false
  return is === '<=' ? left <= right : left >= right
}
