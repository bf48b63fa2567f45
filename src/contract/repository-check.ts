/** The result of a repository check, and the sentences that describe it. */
import { formatBytes, formatShortList, plural } from '../core/format.ts'

/** The number of rotating parts. A weekly check reads everything once in 91 days. */
export const CHECK_PARTS = 13

/** The unit of a check: the recovery points of a source, a WAL archive, or the audit log and all other records. */
export interface CheckScope {
  kind: 'source' | 'archive' | 'records'
  name: string
}

/** A damaged or missing object. */
export interface DamagedObject {
  key: string
  /** A sentence that includes the key. */
  problem: string
  isMissing?: true
  /**
   * The first recovery points that the damage affects, as `<source>/<id>`. For WAL, those from which a replay stops at
   * the damage.
   */
  points: string[]
  pointCount: number
  /** False if no recovery needs the object, such as a chunk index or an audit record. */
  isNeeded: boolean
  /** True if each affected recovery point has a failed verification for it. */
  isMarked?: true
  /** Why a repair did not bring the object back. */
  refusal?: string
  /** True if that repair could not read another repository, so that a later one may succeed. */
  isRepairable?: true
}

/** An object that a repair has copied from the repository `from`. `savedAs` is the key of the damaged bytes. */
export interface RepairedObject {
  key: string
  from: string
  savedAs?: string
}

/** The damage in one scope. `damage` has the first entries, and `damageCount` counts all. */
export interface ScopeDamage extends CheckScope {
  damage: DamagedObject[]
  damageCount: number
}

/** The numbers of objects that a check has inspected. */
export interface CheckCounts {
  /** Signed records that were validated. */
  records: number
  /** Data objects whose existence and size were checked. */
  objects: number
  readObjects: number
  readBytes: number
  /** Objects that were not read, because they are in an archive storage class. */
  archived: number
  /** Recovery points whose data is in a repository of pgBackRest. */
  external: number
  /** Records that only a newer version can read. */
  newer: number
}

/** Returns the sums of counts, which are zero for an empty list. */
export function sumCheckCounts(all: readonly CheckCounts[]): CheckCounts {
  const sums = { records: 0, objects: 0, readObjects: 0, readBytes: 0, archived: 0, external: 0, newer: 0 }
  for (const name of Object.keys(sums) as (keyof CheckCounts)[]) for (const counts of all) sums[name] += counts[name]
  return sums
}

/** The data that a check reads: everything, nothing, or the rotating part with this number, from 1. */
export type CheckExtent = 'all' | 'none' | number

/** The result of checking one repository. */
export interface RepositoryCheck extends CheckCounts {
  repository: string
  extent: CheckExtent
  /** The scopes that are still damaged. */
  damaged: ScopeDamage[]
  /** The first of the `repairedCount` repaired objects. */
  repaired: RepairedObject[]
  repairedCount: number
}

/** Returns the command that repairs a repository. It reads the objects with known damage, and no other data. */
export const formatRepairCommand = (repository: string): string =>
  `holdfast repository check ${repository} --repair --read none`

/** The section of the manual that says what to do after a repair has failed. */
export const UNREPAIRED_DAMAGE_GUIDE = 'docs/repositories.md#damage-that-cannot-be-repaired'

/** Returns true if a repair has failed for a reason that a second one would meet again. */
export const isBeyondRepair = ({ refusal, isRepairable }: DamagedObject): boolean =>
  refusal !== undefined && !isRepairable

/** Describes a damaged object, its effect, and why it was not repaired. */
export function describeDamage({ problem, points, pointCount, isNeeded, refusal }: DamagedObject): string {
  const more = pointCount > points.length ? ` and ${pointCount - points.length} more` : ''
  const effect = pointCount > 0 ? `It affects ${points.join(', ')}${more}` : !isNeeded && 'No recovery needs it'
  return [problem, effect, refusal && `Not repaired: ${refusal}`].filter(Boolean).join('. ')
}

const MAX_PRINTED = 10

/** Formats the result for one repository: a summary, followed by indented details. */
export function formatRepositoryCheck(check: RepositoryCheck): string[] {
  const { repository, extent, damaged, repaired, repairedCount, archived, external, newer } = check
  const damage = damaged.flatMap((scope) => scope.damage).slice(0, MAX_PRINTED)
  const damageCount = damaged.reduce((sum, scope) => sum + scope.damageCount, 0)
  const intact = repairedCount > 0 ? 'no damage left' : 'no damage found'
  const verdict = damageCount > 0 ? `${plural(damageCount, 'object')} damaged or missing` : intact
  const part = typeof extent === 'number' ? `, part ${extent} of ${CHECK_PARTS}` : ''
  const shown = repaired.slice(0, MAX_PRINTED)
  const details = [
    ...damage.map((object) => `DAMAGED ${describeDamage(object)}`),
    damageCount > damage.length &&
      `and ${damageCount - damage.length} more, in ${formatShortList(damaged.map(({ name }) => name))}`,
    ...shown.map(
      ({ key, from, savedAs }) =>
        `repaired ${key} from ${from}${savedAs ? `; the damaged bytes are in ${savedAs}` : ''}`,
    ),
    repairedCount > shown.length && `and ${repairedCount - shown.length} more repaired`,
    archived > 0 && `not read: ${plural(archived, 'object')} in an archive storage class`,
    external > 0 && `not read: the data of ${plural(external, 'pgBackRest backup')}. Use holdfast verify --depth read`,
    newer > 0 && `not checked: ${plural(newer, 'record')} of a newer version, with their data. Upgrade Holdfast`,
  ]
  return [
    `${repository}: ${verdict}. Checked ${plural(check.records, 'record')}, and read ${check.readObjects} of ${plural(check.objects, 'data object')} (${formatBytes(check.readBytes)}${part})`,
    ...details.flatMap((line) => (line ? `  ${line}` : [])),
  ]
}
