/** Decides which files belong to a source (by include and exclude patterns, secret names and age), and walks the tree to list them. */
import { excludedBy, type OmissionReason } from '../../core/omissions.ts'
import type { Manifest } from '../../core/records.ts'
import { seconds } from '../../core/duration.ts'
import type { FilesSourceConfig } from './config.ts'
import { asText, type BytePath } from './names.ts'
import { matchAbove, type Patterns, patternsOf } from './patterns.ts'
import { secretName } from './secret-omissions.ts'
import type { MemberType } from './tar-header.ts'

export interface Selection {
  /** Undefined if all paths are included. */
  include: Patterns | undefined
  /** Returns why the path and its descendants are omitted, or undefined if they are not. `own` means that a restore created the path. */
  leftOut(path: BytePath, type: MemberType): 'excluded' | 'own' | 'secret' | undefined
  /** The reason to record if `leftOut` returns `secret`. */
  secretName: OmissionReason
  /** True if the file's content must be scanned for secrets. */
  scanned(path: BytePath): boolean
  /** The accepted range of modification times, in nanoseconds since the Unix epoch. */
  age: { from?: bigint; to?: bigint } | undefined
}

/** Matches the directories that a restore creates inside a root. They are never backed up. */
const OWN = /^\.holdfast_(restore|pre_restore)_[^/]*(\/|$)/
export const ownName = (kind: 'restore' | 'pre_restore', rest: string): string => `.holdfast_${kind}_${rest}`

/** Selects all files. Used to compare a restored tree with its index. */
export const EVERYTHING: Selection = {
  include: undefined,
  leftOut: () => undefined,
  secretName: excludedBy('secrets.exclude'),
  scanned: () => false,
  age: undefined,
}

type Config = Pick<FilesSourceConfig, 'include' | 'exclude' | 'secrets' | 'maxAge' | 'minAge'>

export function selectionOf({ include, exclude, secrets, maxAge, minAge }: Config, now = Date.now()): Selection {
  const wanted = include && patternsOf(include)
  const excluded = patternsOf(exclude)
  const secret = patternsOf(secrets.exclude)
  const allowed = patternsOf(secrets.allow)
  const before = (duration: string) => BigInt(now - 1000 * seconds(duration)) * 1_000_000n
  return {
    include: wanted,
    leftOut(path, type) {
      if (excluded.match(path) !== undefined) return 'excluded'
      if (OWN.test(asText(path))) return 'own'
      // Secret names do not apply to directories, such as a virtual environment called `.env`. The files inside are checked by their own
      // names.
      if (type === 'folder' || secret.match(path) === undefined) return undefined
      return matchAbove(allowed, path) === undefined ? 'secret' : undefined
    },
    secretName: secretName({ secrets }),
    scanned: (path) => secrets.detect && matchAbove(allowed, path) === undefined,
    age:
      maxAge === undefined && minAge === undefined
        ? undefined
        : { ...(maxAge !== undefined && { from: before(maxAge) }), ...(minAge !== undefined && { to: before(minAge) }) },
  }
}

/** Returns the settings that select files. A manifest stores them as `consistency.selection`. */
export function selectionSettings({ include, exclude, secrets, maxAge, minAge }: Config): Config {
  return { exclude, secrets, ...(include && { include }), ...(maxAge && { maxAge }), ...(minAge && { minAge }) }
}

/** Returns the selection as it was at the time of the backup. */
export function recordedSelection({ consistency }: Manifest): Selection {
  const settings = consistency['selection'] as Config | undefined
  return settings ? selectionOf(settings, Date.parse(consistency.time)) : EVERYTHING
}
