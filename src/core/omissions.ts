/** Records and formats omissions: data of a source that a backup does not contain, with the reason. */
import type { Omission } from './records.ts'

/** Limits that keep manifests and workflow histories small. Counts remain exact. */
const MAX_REASONS = 20
const MAX_NAMES = 20
const MAX_TEXT_LENGTH = 300

/** Why items were left out, and how to include them. */
export type OmissionReason = Pick<Omission, 'cause' | 'reason' | 'next'>

/** Collects the omissions of one backup. */
export interface OmissionCollector {
  /**
   * Records that the backup does not contain the named items. Calls with the same reason are merged.
   *
   * @param count - The number of items, if the caller has not kept every name. With 0, nothing is recorded.
   */
  add(reason: OmissionReason, names: readonly string[], count?: number): void
  /** Returns the value for `BackupOutput.omissions`. Omissions that degrade the run come first. */
  list(): Omission[]
}

/** Creates the collector for one attempt of a backup. */
export function createOmissions(): OmissionCollector {
  const groups = new Map<string, Omission>()
  return {
    add(given, names, count = names.length) {
      if (count === 0) return
      const fits = groups.size < MAX_REASONS || groups.has(keyOf(given))
      const { cause, reason, next }: OmissionReason = fits ? given : { cause: given.cause, reason: 'other reasons' }
      const key = keyOf({ cause, reason })
      const group = groups.get(key) ?? { cause, reason: printable(reason), next, count: 0, names: [] }
      groups.set(key, group)
      group.count += count
      group.names.push(...names.slice(0, MAX_NAMES - group.names.length).map(printable))
    },
    list: () => [...groups.values()].sort((a, b) => Number(isDegrading(b)) - Number(isDegrading(a))),
  }
}

const keyOf = ({ cause, reason }: OmissionReason): string => `${cause} ${reason}`

/** Escapes control characters. Names come from the source, and must not be able to forge a line or control a terminal. */
function printable(text: string): string {
  const escaped = text.replace(/\p{Cc}/gu, (character) => `\\x${character.charCodeAt(0).toString(16).padStart(2, '0')}`)
  if (escaped.length <= MAX_TEXT_LENGTH) return escaped
  // Keep the end too, because it contains the file name of a path or the cause of an error.
  return `${escaped.slice(0, MAX_TEXT_LENGTH / 2)}…${escaped.slice(-MAX_TEXT_LENGTH / 2)}`.toWellFormed()
}

/** The reason for items that the user's configuration does not select. `setting` is the name of the setting in holdfast.yaml. */
export const excludedBy = (setting: string): OmissionReason => ({ cause: 'configured', reason: `excluded by the setting ${setting}` })

/** The reason for items that were deleted while the backup ran. */
export const VANISHED: OmissionReason = { cause: 'vanished', reason: 'deleted during the backup' }

/** True if the user has reason to expect the items in the backup. Such an omission makes the run degraded (exit code 3). */
export const isDegrading = ({ cause }: Pick<Omission, 'cause'>): boolean => cause !== 'configured' && cause !== 'unsupported'

/** Returns the names of an omission, like `a.key, b.key and 3 more`. */
export function omittedNames({ names, count }: Omission): string {
  if (names.length === 0) return count === 1 ? '1 item' : `${count} items`
  return `${names.join(', ')}${count > names.length ? ` and ${count - names.length} more` : ''}`
}

/** Returns one line per omission, like `left out (deleted during the backup): a.log`. */
export function omissionLines(omissions: readonly Omission[] = []): string[] {
  return omissions.map((omission) => {
    const { reason, next } = omission
    return `${isDegrading(omission) ? 'warning: ' : ''}left out (${reason}): ${omittedNames(omission)}${next ? `. ${next}` : ''}`
  })
}

/** Returns the lines of the omissions that degrade a run, for results that have only a list of warnings. */
export const omissionWarnings = (omissions: readonly Omission[] = []): string[] =>
  omissionLines(omissions.filter(isDegrading)).map((line) => line.replace(/^warning: /, ''))
