/** Decides which files belong to a source (by include and exclude patterns, secret names and age), and walks the tree to list them. */
import { excludedBy, type OmissionReason } from '../../core/omissions.ts'
import type { Manifest } from '../../core/records.ts'
import { parseDurationSeconds } from '../../core/duration.ts'
import type { FilesSourceConfig } from './config.ts'
import { toText, type BytePath } from './names.ts'
import { matchPathOrAncestor, type PathPatterns, compilePatterns } from './patterns.ts'
import { secretNameReason } from './secret-omissions.ts'
import type { TarMemberType } from './tar-header.ts'

export interface FileSelection {
  /** Undefined if all paths are included. */
  include: PathPatterns | undefined
  /** Returns why the path and its descendants are omitted, or undefined if they are not. `own` means that a restore created the path. */
  leftOut(path: BytePath, type: TarMemberType): 'excluded' | 'own' | 'secret' | undefined
  /** The reason to record if `leftOut` returns `secret`. */
  secretName: OmissionReason
  /** True if the file's content must be scanned for secrets. */
  scanned(path: BytePath): boolean
  /** The accepted range of modification times, in nanoseconds since the Unix epoch. */
  age: { from?: bigint; to?: bigint } | undefined
}

/** Matches the directories that a restore creates inside a root. They are never backed up. */
const INTERNAL_DIR = /^\.holdfast_(restore|pre_restore)_[^/]*(\/|$)/
export const getInternalDirName = (kind: 'restore' | 'pre_restore', rest: string): string => `.holdfast_${kind}_${rest}`

/** Selects all files. Used to compare a restored tree with its index. */
export const SELECT_ALL: FileSelection = {
  include: undefined,
  leftOut: () => undefined,
  secretName: excludedBy('secrets.exclude'),
  scanned: () => false,
  age: undefined,
}

type SelectionConfig = Pick<FilesSourceConfig, 'include' | 'exclude' | 'secrets' | 'maxAge' | 'minAge'>

export function createFileSelection({ include, exclude, secrets, maxAge, minAge }: SelectionConfig, now = Date.now()): FileSelection {
  const included = include && compilePatterns(include)
  const excluded = compilePatterns(exclude)
  const secret = compilePatterns(secrets.exclude)
  const allowed = compilePatterns(secrets.allow)
  const before = (duration: string) => BigInt(now - 1000 * parseDurationSeconds(duration)) * 1_000_000n
  return {
    include: included,
    leftOut(path, type) {
      if (excluded.match(path) !== undefined) return 'excluded'
      if (INTERNAL_DIR.test(toText(path))) return 'own'
      // Secret names do not apply to directories, such as a virtual environment called `.env`. The files inside are checked by their own
      // names.
      if (type === 'folder' || secret.match(path) === undefined) return undefined
      return matchPathOrAncestor(allowed, path) === undefined ? 'secret' : undefined
    },
    secretName: secretNameReason({ secrets }),
    scanned: (path) => secrets.detect && matchPathOrAncestor(allowed, path) === undefined,
    age:
      maxAge === undefined && minAge === undefined
        ? undefined
        : { ...(maxAge !== undefined && { from: before(maxAge) }), ...(minAge !== undefined && { to: before(minAge) }) },
  }
}

/** Returns the settings that select files. A manifest stores them as `consistency.selection`. */
export function selectionSettings({ include, exclude, secrets, maxAge, minAge }: SelectionConfig): SelectionConfig {
  return { exclude, secrets, ...(include && { include }), ...(maxAge && { maxAge }), ...(minAge && { minAge }) }
}

/** Returns the selection as it was at the time of the backup. */
export function recordedSelection({ consistency }: Manifest): FileSelection {
  const settings = consistency['selection'] as SelectionConfig | undefined
  return settings ? createFileSelection(settings, Date.parse(consistency.time)) : SELECT_ALL
}
