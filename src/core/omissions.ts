/** Omissions: data of a source that a backup does not contain, with the reason. Drivers record them, and every surface prints them. */
import type { Omission } from './records.ts'

/** Limits that keep a manifest and a workflow history small, however much was left out. Counts stay exact. */
const MAX_REASONS = 20
const MAX_NAMES = 20
const MAX_TEXT_LENGTH = 300

export type OmissionReason = Pick<Omission, 'cause' | 'reason' | 'next'>

export interface Omissions {
  /**
   * Records that the backup does not contain the named items. Calls with the same reason are merged.
   *
   * @param count - The number of items, if the caller has not kept every name. With 0, nothing is recorded.
   */
  add(reason: OmissionReason, names: readonly string[], count?: number): void
  /** Returns the value for `Captured.omissions`. Omissions that degrade the run come first. */
  list(): Omission[]
}

/** Creates the collector for one attempt of a backup. */
export function createOmissions(): Omissions {
  const groups = new Map<string, Omission>()
  return {
    add(given, names, count = names.length) {
      if (count === 0) return
      const fits = groups.size < MAX_REASONS || groups.has(keyOf(given))
      const { cause, reason, next }: OmissionReason = fits ? given : { cause: given.cause, reason: 'other reasons' }
      const key = keyOf({ cause, reason })
      const group = groups.get(key) ?? { cause, reason: printable(reason), ...(next !== undefined && { next }), count: 0, names: [] }
      groups.set(key, group)
      group.count += count
      group.names.push(...names.slice(0, MAX_NAMES - group.names.length).map(printable))
    },
    list: () => [...groups.values()].sort((a, b) => Number(isDegrading(b)) - Number(isDegrading(a))),
  }
}

const keyOf = ({ cause, reason }: OmissionReason): string => `${cause} ${reason}`

/** Names come from the source: escape control characters, so that a name cannot forge a line or drive a terminal. */
function printable(text: string): string {
  const escaped = text.replace(/\p{Cc}/gu, (character) => `\\x${character.charCodeAt(0).toString(16).padStart(2, '0')}`)
  if (escaped.length <= MAX_TEXT_LENGTH) return escaped
  // Keep the end too: it has the file name of a path, and the cause of an error.
  return `${escaped.slice(0, MAX_TEXT_LENGTH / 2)}…${escaped.slice(-MAX_TEXT_LENGTH / 2)}`.toWellFormed()
}

/** The reason for items that the user's configuration does not select. `setting` is the name of the setting in holdfast.yaml. */
export const excludedBy = (setting: string): OmissionReason => ({ cause: 'configured', reason: `excluded by the setting ${setting}` })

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
