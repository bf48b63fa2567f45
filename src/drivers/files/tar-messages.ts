import { HoldfastError } from '../../core/errors.ts'
import type { ChainStageResult } from '../../process/chain.ts'
import type { BytePath } from './names.ts'

export interface TarWarnings {
  /** Files that changed while tar read them, and whose archived content may be inconsistent. */
  changed: BytePath[]
  /** True if tar's output was truncated, so that `changed` may be incomplete. */
  more: boolean
}

/** Tar prefixes its messages with the name that it was started with, which may be a path. */
const FILE_CHANGED_MESSAGE = /^\S*tar: (.*): (?:file changed as we read it|File shrank by \d+ bytes?; padding with zeros)$/s
/** A listed file was deleted before tar read it. `PendingPaths` records which one. */
const FILE_MISSING_MESSAGE = /: No such file or directory$|: File removed before we read it$/s
const EXIT_STATUS_MESSAGE = /^\S*tar: Exiting with failure status due to previous errors$/
const READ_FAILED_MESSAGE = /^\S*tar: (.*): Cannot (?:open|read|stat|readlink|savedir): (.*)$/s

/** Returns the files that changed while tar read them. Throws if tar reported any problem other than changed or deleted files. */
export function parseTarMessages({ exitCode, stderr, truncated }: ChainStageResult, root: string): TarWarnings {
  const lines = stderr.split('\n').filter((line) => line !== '' && !line.startsWith('[truncated: '))
  // If the output was truncated, its first line may be incomplete.
  const completeLines = truncated ? lines.slice(1) : lines
  const changed = new Set<BytePath>()
  for (const line of completeLines) {
    const file = FILE_CHANGED_MESSAGE.exec(line)?.[1]
    if (file !== undefined) changed.add(unescapeName(file))
    else if (!FILE_MISSING_MESSAGE.test(line) && !EXIT_STATUS_MESSAGE.test(line)) throw toTarError(line, root)
  }
  // The truncated part may have had a fatal error. If files only changed, tar would have exited with code 1.
  if (exitCode === 2 && truncated) throw toTarError('tar: too many messages to tell what went wrong', root)
  return { changed: [...changed], more: truncated }
}

function toTarError(line: string, root: string): HoldfastError {
  const [, name, why] = READ_FAILED_MESSAGE.exec(line) ?? []
  if (name === undefined) return new HoldfastError('PROCESS_FAILED', `Cannot archive ${root}: ${line}`, { object: root })
  return new HoldfastError('SOURCE_UNFIT', `Cannot read ${root}/${name}: ${why}`, {
    object: `${root}/${name}`,
    next: `let the worker's user read it, or add it to exclude of the source`,
  })
}

const ESCAPE_LETTERS: Readonly<Record<string, string>> = { n: '\n', t: '\t', r: '\r', b: '\b', f: '\f', v: '\v', a: '\x07', '\\': '\\' }

/** Converts tar's escape sequences, such as `\n`, `\\` and `\377`, back to bytes. */
function unescapeName(name: string): BytePath {
  return name.replace(/\\(?:([0-7]{3})|(.))/g, (_, octal: string | undefined, letter: string) =>
    octal === undefined ? (ESCAPE_LETTERS[letter] ?? letter) : String.fromCharCode(Number.parseInt(octal, 8)),
  )
}
