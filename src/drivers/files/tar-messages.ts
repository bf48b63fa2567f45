import { HoldfastError } from '../../core/errors.ts'
import type { ChainEnd } from '../../process/chain.ts'
import type { BytePath } from './names.ts'

export interface Heard {
  /** Files that changed while tar read them, and whose archived content may be inconsistent. */
  changed: BytePath[]
  /** True if tar's output was truncated, so that `changed` may be incomplete. */
  more: boolean
}

/** Tar prefixes its messages with the name that it was started with, which may be a path. */
const CHANGED = /^\S*tar: (.*): (?:file changed as we read it|File shrank by \d+ bytes?; padding with zeros)$/s
/** A listed file was deleted before tar read it. `PendingPaths` records which one. */
const GONE = /: No such file or directory$|: File removed before we read it$/s
const CLOSING = /^\S*tar: Exiting with failure status due to previous errors$/
const DENIED = /^\S*tar: (.*): Cannot (?:open|read|stat|readlink|savedir): (.*)$/s

/** Returns the files that changed while tar read them. Throws if tar reported any problem other than changed or deleted files. */
export function heardFrom({ exitCode, stderr, truncated }: ChainEnd, root: string): Heard {
  const lines = stderr.split('\n').filter((line) => line !== '' && !line.startsWith('[truncated: '))
  // If the output was truncated, its first line may be incomplete.
  const whole = truncated ? lines.slice(1) : lines
  const changed = new Set<BytePath>()
  for (const line of whole) {
    const file = CHANGED.exec(line)?.[1]
    if (file !== undefined) changed.add(unescaped(file))
    else if (!GONE.test(line) && !CLOSING.test(line)) throw failed(line, root)
  }
  // The truncated part may have had a fatal error. If files only changed, tar would have exited with code 1.
  if (exitCode === 2 && truncated) throw failed('tar: too many messages to tell what went wrong', root)
  return { changed: [...changed], more: truncated }
}

function failed(line: string, root: string): HoldfastError {
  const [, name, why] = DENIED.exec(line) ?? []
  if (name === undefined) return new HoldfastError('PROCESS_FAILED', `Cannot archive ${root}: ${line}`, { object: root })
  return new HoldfastError('SOURCE_UNFIT', `Cannot read ${root}/${name}: ${why}`, {
    object: `${root}/${name}`,
    next: `let the worker's user read it, or add it to exclude of the source`,
  })
}

const LETTERS: Readonly<Record<string, string>> = { n: '\n', t: '\t', r: '\r', b: '\b', f: '\f', v: '\v', a: '\x07', '\\': '\\' }

/** Converts tar's escape sequences, such as `\n`, `\\` and `\377`, back to bytes. */
function unescaped(name: string): BytePath {
  return name.replace(/\\(?:([0-7]{3})|(.))/g, (_, octal: string | undefined, letter: string) =>
    octal === undefined ? (LETTERS[letter] ?? letter) : String.fromCharCode(Number.parseInt(octal, 8)),
  )
}
