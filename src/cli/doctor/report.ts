/** Records and formats the results of the checks of `holdfast doctor`. */
import { toFailure } from '../../temporal/runs/convert-failure.ts'

/** The groups of checks that `doctor --only` can select. */
export const DOCTOR_AREAS = ['config', 'secrets', 'tools', 'repositories', 'temporal', 'sources', 'servers'] as const
export type DoctorArea = (typeof DOCTOR_AREAS)[number]

export interface DoctorCheck {
  area: DoctorArea
  /** The subject of the check, such as a source, repository or program. */
  object: string
  name: string
  ok: boolean
  detail: string
  /** How to fix the problem. Always present if the check failed. */
  next?: string
}

/** Collects the results of one area (group of checks) of `holdfast doctor`, such as `repositories`. */
export type DoctorRecorder = ReturnType<typeof createDoctorRecorder>

/** Creates a recorder for the check results of one area. Its `all` property lists the results in the order of recording. */
export function createDoctorRecorder(area: DoctorArea) {
  const all: DoctorCheck[] = []
  const pass = (object: string, name: string, detail: string) => void all.push({ area, object, name, ok: true, detail })
  const fail = (object: string, name: string, detail: string, next: string) =>
    void all.push({ area, object, name, ok: false, detail, next })
  return {
    all,
    pass,
    fail,
    /** Records the result of a check. If `ok` is omitted, a result that suggests a fix (`next`) counts as failed. */
    record(object: string, name: string, { detail, next = '', ok = !next }: { ok?: boolean; detail: string; next?: string }): void {
      if (ok) pass(object, name, detail)
      else fail(object, name, detail, next)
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

/** Formats one line per check, the hint for each failed check, and a summary. */
export function formatDoctorReport(checks: readonly DoctorCheck[]): string[] {
  const lines = checks.flatMap(({ area, object, name, ok, detail, next }) => [
    `${ok ? 'ok  ' : 'WARN'} ${area} ${object}: ${name}: ${detail}`,
    ...(ok ? [] : (next ?? '').split('\n').map((line, index) => `     ${index === 0 ? 'next: ' : '      '}${line}`)),
  ])
  const failedCount = checks.filter(({ ok }) => !ok).length
  return [...lines, failedCount === 0 ? `all ${checks.length} checks passed` : `${failedCount} of ${checks.length} checks need attention`]
}
