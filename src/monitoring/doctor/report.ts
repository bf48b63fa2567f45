/** Records and formats the results of the checks of `holdfast doctor`. */
import { plural } from '../../core/format.ts'
import { toFailure } from '../../temporal/runs/convert-failure.ts'

/** The groups of checks that `doctor --only` can select. */
export const DOCTOR_AREAS = [
  'config',
  'secrets',
  'tools',
  'disks',
  'repositories',
  'temporal',
  'sources',
  'servers',
] as const
export type DoctorArea = (typeof DOCTOR_AREAS)[number]

export interface DoctorCheck {
  area: DoctorArea
  /** The subject of the check, such as a source, repository or program. */
  object: string
  name: string
  ok: boolean
  detail: string
  /** How to fix the problem. Always present if the check failed. A check that passed has it only as a suggestion. */
  next?: string
}

type CheckResult = { ok?: boolean; detail: string; next?: string; isAdvice?: boolean }

/** Collects the results of one area (group of checks) of `holdfast doctor`, such as `repositories`. */
export type DoctorRecorder = ReturnType<typeof createDoctorRecorder>

/**
 * Creates a recorder for the check results of one area. Its `all` property lists the results in the order of recording.
 */
export function createDoctorRecorder(area: DoctorArea) {
  const all: DoctorCheck[] = []
  const pass = (object: string, name: string, detail: string) => void all.push({ area, object, name, ok: true, detail })
  const fail = (object: string, name: string, detail: string, next: string) =>
    void all.push({ area, object, name, ok: false, detail, next })
  return {
    all,
    pass,
    fail,
    /**
     * Records the result of a check. If `ok` is omitted, a result with `next` counts as failed. With `isAdvice`, it
     * never fails.
     */
    record(object: string, name: string, { detail, next = '', ok = !next, isAdvice = false }: CheckResult): void {
      if (ok) pass(object, name, detail)
      else all.push({ area, object, name, ok: isAdvice, detail, next })
    },
    /** Runs a check. If it throws, records a failed check with the message and hint of the error. */
    async guard(object: string, name: string, check: () => Promise<void>): Promise<void> {
      try {
        await check()
      } catch (error) {
        const { code, message, next } = toFailure(error)
        fail(object, name, `${code}: ${message}`, next)
      }
    },
  }
}

/**
 * Formats the failed checks with their fixes, and a summary. With `showAll`, also lists the passed checks and the
 * suggestions.
 */
export function formatDoctorReport(checks: readonly DoctorCheck[], showAll = false): string[] {
  const failed = checks.filter(({ ok }) => !ok)
  const suggestions = checks.filter(({ ok, next }) => ok && next).length
  const lines = (showAll ? checks : failed).flatMap((check) => {
    const { area, object, name, ok, detail, next } = check
    const label = `${ok ? (next ? 'hint' : 'ok  ') : 'WARN'} ${area} ${object}: ${name}`
    // One problem, such as a failed connection, can fail several checks. It is explained only once.
    const first = failed.find((other) => other.object === object && other.detail === detail && other.next === next)
    if (!ok && first && first !== check) return `${label}: the same problem as in "${first.name}" above`
    const advice = next ? next.split('\n').map((line, index) => `     ${index === 0 ? 'next: ' : '      '}${line}`) : []
    return [`${label}: ${detail}`, ...advice]
  })
  const summary =
    failed.length === 0
      ? `all ${checks.length} checks passed`
      : `${failed.length} of ${checks.length} checks need attention`
  return [
    ...lines,
    suggestions > 0 && !showAll ? `${summary}; holdfast doctor --all shows ${plural(suggestions, 'hint')}` : summary,
  ]
}
