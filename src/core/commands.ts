/** Commands that Holdfast tells people to run. */
import { shellWord } from './shell.ts'

/** What is restored, and where to; as the input of the workflow `restore` has it. */
export interface RestoreWords {
  source: string
  recoveryPoint: string
  /** Without it the command is refused, and says what to confirm. */
  confirm?: string
  parts?: readonly string[] | undefined
  into?: string | undefined
  mode?: string | undefined
  to?: string | undefined
  toSequence?: number | undefined
  repository?: string | undefined
  safetyBackup?: boolean
}

/** A restore in place, with everything that was chosen: without it the command would bring back something else. */
export function restoreInPlace({ source, recoveryPoint, confirm, parts, safetyBackup = true, ...chosen }: RestoreWords): string {
  const { into, mode, to, toSequence, repository } = chosen
  const options = { confirm, part: parts, into, mode, to, 'to-sequence': toSequence, repository }
  const words = Object.entries(options).flatMap(([option, value]) =>
    [value ?? []].flat().map((one) => `--${option} ${shellWord(String(one))}`),
  )
  return ['holdfast restore', source, recoveryPoint, '--in-place', ...words, ...(safetyBackup ? [] : ['--no-safety-backup'])].join(' ')
}

export const copyBackCommand = (source: string, instance: string, tables: readonly string[]): string =>
  ['holdfast copy-back', source, instance, ...tables.map((name) => `--table ${shellWord(name)}`)].join(' ')
