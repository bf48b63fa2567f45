/** Records and formats the results of the checks of `holdfast doctor`. */
import { failureOf } from '../../runs/failure.ts'

/** The groups of checks that `doctor --only` can select. */
export const AREAS = ['config', 'secrets', 'tools', 'repositories', 'temporal', 'sources', 'servers'] as const
export type Area = (typeof AREAS)[number]

export interface DoctorFinding {
  area: Area
  /** The subject of the check, such as a source, repository or program. */
  object: string
  name: string
  ok: boolean
  detail: string
  /** How to fix the problem. Always present if the check failed. */
  next?: string
}

/** Collects check results. `well` records a passed check, and `ill` a failed one. */
export interface Findings {
  well(object: string, name: string, detail: string): void
  ill(object: string, name: string, detail: string, next: string): void
  /** Records a passed or a failed check, depending on `ok`. */
  say(ok: boolean, object: string, name: string, detail: string, next: string): void
  /** Runs a check. If it throws, records a failed check with the message and hint of the error. */
  guard(object: string, name: string, check: () => Promise<void>): Promise<void>
  readonly all: DoctorFinding[]
}

export function collect(area: Area): Findings {
  const all: DoctorFinding[] = []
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
export function report(findings: readonly DoctorFinding[]): string[] {
  const lines = findings.flatMap(({ area, object, name, ok, detail, next }) => [
    `${ok ? 'ok  ' : 'WARN'} ${area} ${object}: ${name}: ${detail}`,
    ...(ok ? [] : (next ?? '').split('\n').map((line, index) => `     ${index === 0 ? 'next: ' : '      '}${line}`)),
  ])
  const ill = findings.filter(({ ok }) => !ok).length
  return [...lines, ill === 0 ? `all ${findings.length} checks passed` : `${ill} of ${findings.length} checks need attention`]
}
