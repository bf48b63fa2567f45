/** What the shape of storage classes cannot say: points that have to be readable at once, and ways that lead nowhere. */
import { isArchive } from '../core/storage-classes.ts'
import type { Path } from './problem.ts'
import { seconds } from '../core/duration.ts'

type Fields = Record<string, unknown>
type Report = (path: Path, message: string) => void

/** Reports storage class settings that would archive backups that must stay readable, or that S3 cannot carry out. */
export function checkTransitions(
  { storageClass, transitions, retrieval }: Fields,
  sources: readonly { name: string; driver: unknown }[],
  at: (...rest: Path) => Path,
  report: Report,
): void {
  if (typeof storageClass === 'string' && isArchive(storageClass))
    report(
      at('storageClass'),
      `new backups must be readable at once, and ${storageClass} is an archive: use transitions to move old ones there`,
    )
  const rules = Array.isArray(transitions) ? (transitions as unknown[]).map((one) => (one ?? {}) as Fields) : []
  if (rules.length === 0) return
  for (const { name, driver } of sources)
    if (driver === 'postgres-physical')
      report(at('transitions'), `${name} is postgres-physical, whose backups must stay readable: give it a repository without transitions`)
  for (const [index, rule] of rules.entries()) {
    if (!isArchive(rule['storageClass'] as string)) continue
    const later = rules.find((other) => other !== rule && overlap(other, rule) && ageOf(other) >= ageOf(rule))
    if (later)
      report(
        at('transitions', index),
        `backups cannot be moved from ${String(rule['storageClass'])}, an archive, to ${String(later['storageClass'])}: leave one of them out`,
      )
    if (rule['storageClass'] === 'DEEP_ARCHIVE' && (retrieval as Fields | undefined)?.['tier'] === 'Expedited')
      report(at('retrieval', 'tier'), 'for DEEP_ARCHIVE it must be Standard (12 h) or Bulk (48 h)')
  }
}

function ageOf({ after }: Fields): number {
  return typeof after === 'string' && /^\d+[smhd]$/.test(after) ? seconds(after) : Number.NaN
}

function overlap({ kinds: some }: Fields, { kinds: others }: Fields): boolean {
  if (!Array.isArray(some) || !Array.isArray(others)) return true
  return some.some((kind) => others.includes(kind))
}
