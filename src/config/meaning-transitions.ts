/** What the shape of storage classes cannot say: points that have to be readable at once, and ways that lead nowhere. */
import { isArchiveClass } from '../core/storage-classes.ts'
import type { ConfigPath } from './problem.ts'
import { parseDurationSeconds } from '../core/duration.ts'

type TransitionFields = Record<string, unknown>
type TransitionReport = (path: ConfigPath, message: string) => void

/** Reports storage class settings that would archive backups that must stay readable, or that S3 cannot carry out. */
export function checkTransitions(
  { storageClass, transitions, retrieval }: TransitionFields,
  sources: readonly { name: string; driver: unknown }[],
  at: (...rest: ConfigPath) => ConfigPath,
  report: TransitionReport,
): void {
  if (typeof storageClass === 'string' && isArchiveClass(storageClass))
    report(
      at('storageClass'),
      `new backups must be readable at once, and ${storageClass} is an archive: use transitions to move old ones there`,
    )
  const rules = Array.isArray(transitions) ? (transitions as unknown[]).map((one) => (one ?? {}) as TransitionFields) : []
  if (rules.length === 0) return
  for (const { name, driver } of sources)
    if (driver === 'postgres-physical')
      report(at('transitions'), `${name} is postgres-physical, whose backups must stay readable: give it a repository without transitions`)
  for (const [index, rule] of rules.entries()) {
    if (!isArchiveClass(rule['storageClass'] as string)) continue
    const later = rules.find(
      (other) => other !== rule && hasCommonKind(other, rule) && transitionAgeSeconds(other) >= transitionAgeSeconds(rule),
    )
    if (later)
      report(
        at('transitions', index),
        `backups cannot be moved from ${String(rule['storageClass'])}, an archive, to ${String(later['storageClass'])}: leave one of them out`,
      )
    if (rule['storageClass'] === 'DEEP_ARCHIVE' && (retrieval as TransitionFields | undefined)?.['tier'] === 'Expedited')
      report(at('retrieval', 'tier'), 'for DEEP_ARCHIVE it must be Standard (12 h) or Bulk (48 h)')
  }
}

function transitionAgeSeconds({ after }: TransitionFields): number {
  return typeof after === 'string' && /^\d+[smhd]$/.test(after) ? parseDurationSeconds(after) : Number.NaN
}

function hasCommonKind({ kinds: some }: TransitionFields, { kinds: others }: TransitionFields): boolean {
  if (!Array.isArray(some) || !Array.isArray(others)) return true
  return some.some((kind) => others.includes(kind))
}
