/**
 * Runs GNU tar to archive or extract a directory tree, and interprets its messages.
 *
 * Index entries are computed from the tar stream itself, so they match the archive even if a file changes during the backup.
 */
import { Readable } from 'node:stream'
import { errors, type HoldfastError } from '../../core/errors.ts'
import { type ChainStageResult, startChain } from '../../process/chain.ts'
import type { Command } from '../../process/command.ts'
import { type TreeEntry, entryFromMember } from './tree-index.ts'
import { type BytePath, formatPath, toBytes } from './paths.ts'
import { SecretScanner } from './secrets.ts'
import type { WalkedPath } from './selection.ts'
import { filterTar, type TarMember, type TarMemberAction } from '../kit/tar-reader.ts'

/** A file up to this size is buffered until its secret scan is complete. A larger file is streamed while it is scanned. */
export const MAX_BUFFERED_SCAN_BYTES = 8 * 1024 * 1024

export interface DetectedSecret {
  path: BytePath
  rule: string
  /** True if the file was not buffered, so that its data is already in the output stream. */
  passed: boolean
}

export interface TreeArchiveOptions {
  root: string
  list: AsyncIterable<WalkedPath>
  signal?: AbortSignal
  /** Files to skip, because an earlier pass found secrets in them. */
  leaveOut?: ReadonlySet<BytePath>
  /** Returns true if the file must be scanned for secrets. By default, no file is scanned. */
  scanned?(path: BytePath): boolean
  /** Called and awaited for each archived entry, in archive order. */
  onEntry(entry: TreeEntry): void | Promise<void>
  onSecret?(found: DetectedSecret): void
}

export interface TreeArchiveResult extends TarWarnings {
  /** The first few paths that were deleted after the walk listed them and before tar read them. */
  vanished: BytePath[]
  vanishedCount: number
}

const MAX_REPORTED_PATHS = 20
/** Processed paths are removed from the queue in batches of this size. */
const QUEUE_TRIM_SIZE = 4096

/** Yields the tar stream. When it ends, `outcome.archived` lists the files that changed or vanished. */
export async function* archiveTree(options: TreeArchiveOptions, outcome: { archived?: TreeArchiveResult }): AsyncGenerator<Buffer> {
  const { root, signal } = options
  const expected = new PendingPaths()
  let walkFailed: unknown
  const names = streamFileList(options, expected, (error) => {
    walkFailed = error
  })
  const chain = startChain([tarCreateCommand(root)], {
    stdin: Readable.from(names, { objectMode: false }),
    // Whether exit codes 1 and 2 are errors depends on the messages that tar printed.
    accept: [0, 1, 2],
    ...(signal && { signal }),
  })
  try {
    yield* filterTar(chain.stdout as AsyncIterable<Buffer>, createArchiveVisitor(options, expected))
    await chain.done
    const [end] = chain.ended()
    const warnings = end ? parseTarMessages(end, root) : { changed: [], more: false }
    expected.finish()
    outcome.archived = { ...warnings, vanished: expected.vanished, vanishedCount: expected.vanishedCount }
  } catch (error) {
    await chain.stop()
    if (signal?.aborted) throw error
    if (walkFailed) throw walkFailed
    // If tar exited by itself, its messages explain the failure better, so throw those first.
    const [end] = chain.ended()
    if (end && end.exitCode !== null) parseTarMessages(end, root)
    throw error
  } finally {
    await chain.stop()
  }
}

async function* streamFileList(
  { list, leaveOut }: TreeArchiveOptions,
  expected: PendingPaths,
  onError: (error: unknown) => void,
): AsyncGenerator<Buffer> {
  const gathered: Buffer[] = []
  let bytes = 0
  try {
    for await (const { path } of list) {
      if (leaveOut?.has(path)) continue
      expected.add(path)
      const name = toBytes(`${path}\0`)
      gathered.push(name)
      bytes += name.length
      if (bytes < 4096) continue
      yield Buffer.concat(gathered.splice(0))
      bytes = 0
    }
  } catch (error) {
    onError(error)
    throw error
  }
  yield Buffer.concat(gathered)
}

/** The paths that were sent to tar and have not yet appeared in its output. Tar keeps their order, so a skipped path has vanished. */
class PendingPaths {
  readonly vanished: BytePath[] = []
  vanishedCount = 0
  #paths: BytePath[] = []
  #at = 0

  add(path: BytePath): void {
    this.#paths.push(path)
  }

  meet(path: BytePath): void {
    for (; this.#at < this.#paths.length; this.#at += 1) {
      const next = this.#paths[this.#at] as BytePath
      if (next === path) {
        this.#at += 1
        if (this.#at >= QUEUE_TRIM_SIZE) this.#at -= this.#paths.splice(0, this.#at).length
        return
      }
      this.#miss(next)
    }
    throw errors.unexpected(`tar archived ${formatPath(path)}, which was not on its list`, { object: formatPath(path) })
  }

  finish(): void {
    for (; this.#at < this.#paths.length; this.#at += 1) this.#miss(this.#paths[this.#at] as BytePath)
  }

  #miss(path: BytePath): void {
    this.vanishedCount += 1
    if (this.vanished.length < MAX_REPORTED_PATHS) this.vanished.push(path)
  }
}

function createArchiveVisitor({ scanned = () => false, onEntry, onSecret }: TreeArchiveOptions, expected: PendingPaths) {
  /** Maps each file that was omitted for a secret to the matching rule. Hard links to these files must be omitted too. */
  const dropped = new Map<BytePath, string>()
  let scan: SecretScanner | undefined
  let action: TarMemberAction = 'pass'
  const omit = (path: BytePath, rule: string, passed: boolean) => {
    dropped.set(path, rule)
    onSecret?.({ path, rule, passed })
  }
  return {
    begin(member: TarMember): TarMemberAction {
      expected.meet(member.path)
      const rule = member.type === 'hard link' ? dropped.get(member.target ?? '') : undefined
      if (rule !== undefined) omit(member.path, rule, false)
      scan = member.type === 'file' && member.storedSize > 0 && scanned(member.path) ? new SecretScanner() : undefined
      action = rule !== undefined ? 'drop' : scan && member.storedSize <= MAX_BUFFERED_SCAN_BYTES ? 'hold' : 'pass'
      return action
    },
    content: (bytes: Buffer) => scan?.add(bytes),
    async end(member: TarMember, digest: string | undefined): Promise<boolean> {
      if (action === 'drop') return false
      if (scan?.found !== undefined) omit(member.path, scan.found, action === 'pass')
      if (scan?.found !== undefined && action === 'hold') return false
      await onEntry(entryFromMember(member, digest))
      return true
    },
  }
}

const ATTRIBUTE_ARGS = ['--acls', '--xattrs', '--xattrs-include=*']

/**
 * Builds the tar command that archives the NUL-separated paths on its standard input, without recursion. It preserves numeric owners,
 * extended attributes, ACLs and sparse files.
 */
function tarCreateCommand(root: string): Command {
  return {
    program: 'tar',
    args: [
      '--create',
      '--file=-',
      '--format=pax',
      // Access and change times would make two archives of the same tree differ.
      '--pax-option=delete=atime,delete=ctime',
      '--numeric-owner',
      ...ATTRIBUTE_ARGS,
      '--sparse',
      '--quoting-style=escape',
      '--warning=no-file-ignored',
      `--directory=${root}`,
      '--no-recursion',
      '--no-unquote',
      '--null',
      '--files-from=-',
    ],
    // The C locale keeps messages parseable and prevents character set conversion of names.
    env: { LC_ALL: 'C' },
  }
}

/** Builds the tar command that extracts its standard input into `folder`. Owners are restored only if the worker runs as root. */
export function tarExtractCommand(folder: string): Command {
  const owners = process.getuid?.() === 0 ? '--same-owner' : '--no-same-owner'
  return {
    program: 'tar',
    args: [
      '--extract',
      '--file=-',
      `--directory=${folder}`,
      // Otherwise tar stops reading at the end-of-archive marker, before the writer has closed the pipe.
      '--ignore-zeros',
      '--numeric-owner',
      owners,
      '--same-permissions',
      '--delay-directory-restore',
      ...ATTRIBUTE_ARGS,
      '--quoting-style=escape',
      '--warning=no-timestamp',
    ],
    env: { LC_ALL: 'C' },
  }
}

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
  if (name === undefined) return errors.processFailed(`Cannot archive ${root}: ${line}`, { object: root })
  return errors.sourceUnfit(`Cannot read ${root}/${name}: ${why}`, {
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
