/**
 * Runs GNU tar to archive or extract a directory tree, and interprets its messages.
 *
 * Index entries are computed from the tar stream itself, so they match the archive even if a file changes during the backup.
 */
import { Readable } from 'node:stream'
import { errors, HoldfastError } from '../../core/errors.ts'
import { type ChainStageResult, startChain } from '../../process/pipeline.ts'
import type { Command } from '../../process/command.ts'
import { filterTar, type TarMemberAction, type TarVisitor } from '../kit/tar-reader.ts'
import { type BytePath, formatPath, toBytes } from './paths.ts'
import { MAX_BUFFERED_SCAN_BYTES, SecretScanner } from './secrets.ts'
import { entryFromMember, type TreeEntry } from './tree-index.ts'

export interface TreeArchiveOptions {
  root: string
  list: AsyncIterable<BytePath>
  signal?: AbortSignal
  /** Files to leave out of the archive, because an earlier pass over the directory tree found secrets in them. */
  skipped?: ReadonlyMap<BytePath, unknown>
  /** Returns true if the file must be scanned for secrets. By default, no file is scanned. */
  isScanned?(path: BytePath): boolean
  /** Called and awaited for each archived entry, in archive order. */
  onEntry(entry: TreeEntry): void | Promise<void>
  /**
   * Called for each file in which the scan finds a secret. `rule` names the kind of secret. If `isStreamed` is false, the file is left out
   * of the archive. If true, the file was too large to buffer during the scan, and the archive already contains it.
   */
  onSecret?(path: BytePath, rule: string, isStreamed: boolean): void
  /** Called for a path that was deleted after the directory listing, before tar could read it. */
  onVanished?(path: BytePath): void
}

/** Archives the listed paths with tar and yields the archive. The return value lists the files that changed while tar read them. */
export async function* archiveTree(options: TreeArchiveOptions): AsyncGenerator<Buffer, TarWarnings> {
  const { root, signal } = options
  /** The paths that were sent to tar and have not yet appeared in its output, in the order in which they were sent. */
  const pending = new Set<BytePath>()
  const stdin = Readable.from(streamFileList(options, pending), { objectMode: false })
  // Whether exit codes 1 and 2 are errors depends on the messages that tar printed.
  const chain = startChain([tarCreateCommand(root)], { stdin, accept: [0, 1, 2], signal })
  try {
    yield* filterTar(chain.stdout, createArchiveVisitor(options, pending))
    await chain.done
    for (const path of pending) options.onVanished?.(path)
    return parseTarMessages(chain.ended()[0] as ChainStageResult, root)
  } catch (error) {
    await chain.stop()
    if (signal?.aborted) throw error
    if (stdin.errored instanceof HoldfastError) throw stdin.errored
    // If tar exited by itself, its messages explain the failure better, so throw those first.
    const [end] = chain.ended()
    if (end && end.exitCode !== null) parseTarMessages(end, root)
    throw error
  } finally {
    await chain.stop()
  }
}

const FILE_LIST_CHUNK_BYTES = 4096

async function* streamFileList({ list, skipped }: TreeArchiveOptions, pending: Set<BytePath>): AsyncGenerator<Buffer> {
  let names = ''
  for await (const path of list) {
    if (skipped?.has(path)) continue
    pending.add(path)
    names += `${path}\0`
    if (names.length < FILE_LIST_CHUNK_BYTES) continue
    yield toBytes(names)
    names = ''
  }
  yield toBytes(names)
}

function createArchiveVisitor({ isScanned, onEntry, onSecret, onVanished }: TreeArchiveOptions, pending: Set<BytePath>): TarVisitor {
  const queue = pending.values()
  /**
   * The files that were left out because they contain a secret, each with the kind of secret. Hard links to these files are left out too.
   */
  const omitted = new Map<BytePath, string>()
  let scanner: SecretScanner | undefined
  let action: TarMemberAction = 'pass'
  return {
    begin({ path, type, storedSize }) {
      if (!pending.has(path))
        throw errors.unexpected(`tar archived ${formatPath(path)}, which was not on its list`, { object: formatPath(path) })
      // Tar keeps the order of its list, so a path that it skipped has vanished.
      for (let oldest = queue.next().value; oldest !== undefined; oldest = queue.next().value) {
        pending.delete(oldest)
        if (oldest === path) break
        onVanished?.(oldest)
      }
      scanner = type === 'file' && storedSize > 0 && isScanned?.(path) ? new SecretScanner() : undefined
      action = type === 'hard link' || (scanner && storedSize <= MAX_BUFFERED_SCAN_BYTES) ? 'hold' : 'pass'
      return action
    },
    content: (bytes) => scanner?.add(bytes),
    async end(member, digest) {
      const rule = member.type === 'hard link' ? omitted.get(member.target ?? '') : scanner?.found
      if (rule !== undefined) {
        omitted.set(member.path, rule)
        onSecret?.(member.path, rule, action === 'pass')
        if (action === 'hold') return false
      }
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

interface TarWarnings {
  /** Files that changed while tar read them, and whose archived content may be inconsistent. */
  changed: BytePath[]
  /** True if tar's messages were truncated, so that the list of changed files may be incomplete. */
  isTruncated: boolean
}

/** Matches tar's warning about a file that changed during the read. The program name at the start of the message may be a full path. */
const FILE_CHANGED_MESSAGE = /^\S*tar: (.*): (?:file changed as we read it|File shrank by \d+ bytes?; padding with zeros)$/s
/** Matches tar's message about a file that was deleted before tar could read it. The `onVanished` callback reports such files. */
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
  if (exitCode === 2 && truncated) throw toTarError('tar: failed, and its error output was truncated', root)
  return { changed: [...changed], isTruncated: truncated }
}

function toTarError(line: string, root: string): HoldfastError {
  const [, name, reason] = READ_FAILED_MESSAGE.exec(line) ?? []
  if (name === undefined) return errors.processFailed(`Cannot archive ${root}: ${line}`, { object: root })
  return errors.sourceUnfit(`Cannot read ${root}/${name}: ${reason}`, {
    object: `${root}/${name}`,
    next: `grant the worker's user read access, or add the path to the source's exclude list`,
  })
}

const ESCAPE_LETTERS: Readonly<Record<string, string>> = { n: '\n', t: '\t', r: '\r', b: '\b', f: '\f', v: '\v', a: '\x07', '\\': '\\' }

/** Converts tar's escape sequences, such as `\n`, `\\` and `\377`, back to bytes. */
function unescapeName(name: string): BytePath {
  return name.replace(/\\(?:([0-7]{3})|(.))/g, (_, octal: string | undefined, letter: string) =>
    octal === undefined ? (ESCAPE_LETTERS[letter] ?? letter) : String.fromCharCode(Number.parseInt(octal, 8)),
  )
}
