/** Records and formats the results of the checks of `holdfast doctor`. */
import { failureOf } from '../../temporal/runs/failure.ts'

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

/** Collects check results. `well` records a passed check, and `ill` a failed one. */
export interface DoctorRecorder {
  well(object: string, name: string, detail: string): void
  ill(object: string, name: string, detail: string, next: string): void
  /** Records a passed or a failed check, depending on `ok`. */
  say(ok: boolean, object: string, name: string, detail: string, next: string): void
  /** Runs a check. If it throws, records a failed check with the message and hint of the error. */
  guard(object: string, name: string, check: () => Promise<void>): Promise<void>
  readonly all: DoctorCheck[]
}

export function createDoctorRecorder(area: DoctorArea): DoctorRecorder {
  const all: DoctorCheck[] = []
  const well = (object: string, name: string, detail: string) => void all.push({ area, object, name, ok: true, detail })
  const ill = (object: string, name: string, detail: string, next: string) => void all.push({ area, object, name, ok: false, detail, next })
  return {
    all,
    well,
    ill,
    say: (ok, object, name, detail, next) => (ok ? well(object, name, detail) : ill(object, name, detail, next)),
    async guard(object, name, check) {
      try {
        await check()
      } catch (error) {
        const { code, message, next } = failureOf(error)
        ill(object, name, `${code}: ${message}`, next)
      }
    },
  }
}

/** Formats one line per check, the hint for each failed check, and a summary. */
export function formatDoctorReport(findings: readonly DoctorCheck[]): string[] {
  const lines = findings.flatMap(({ area, object, name, ok, detail, next }) => [
    `${ok ? 'ok  ' : 'WARN'} ${area} ${object}: ${name}: ${detail}`,
    ...(ok ? [] : (next ?? '').split('\n').map((line, index) => `     ${index === 0 ? 'next: ' : '      '}${line}`)),
  ])
  const failedCount = findings.filter(({ ok }) => !ok).length
  return [
    ...lines,
    failedCount === 0 ? `all ${findings.length} checks passed` : `${failedCount} of ${findings.length} checks need attention`,
  ]
}
