/** Runs GNU tar to archive or extract a directory tree, and interprets its messages. */
import { errors, type HoldfastError } from '../../core/errors.ts'
import { type ChainStageResult, startChain } from '../../util/process/pipeline.ts'
import type { Command } from '../../util/process/command.ts'
import { BLOCK_BYTES, readTar, roundUpToBlock, type TarPiece } from '../../driver-kit/tar-reader.ts'
import { type BytePath, toBytes } from './paths.ts'
import type { TreeEntry } from './tree-index.ts'

export interface TarOptions {
  root: string
  signal?: AbortSignal
  /** Called after each successful run of tar. */
  onWarnings?(warnings: TarWarnings): void
}

export type MemberPiece = Exclude<TarPiece, { kind: 'trailer' }>

/**
 * Archives the paths with tar, and yields the pieces of the archive. Members keep the order of `paths`, and a path that
 * has vanished has no member. Throws after the last member if tar could not read a file.
 */
export async function* readWithTar(
  paths: readonly BytePath[],
  { root, signal, onWarnings }: TarOptions,
): AsyncGenerator<MemberPiece, void> {
  if (paths.length === 0) return
  const stdin = toBytes(`${paths.join('\0')}\0`)
  // Whether exit codes 1 and 2 are errors depends on the messages that tar printed.
  const chain = startChain([{ ...tarCreateCommand(root), stdin }], { accept: [0, 1, 2], signal })
  try {
    for await (const piece of readTar(chain.stdout)) if (piece.member) yield piece
    await chain.done
    const warnings = parseTarMessages(chain.ended()[0] as ChainStageResult, root)
    onWarnings?.(warnings)
  } catch (error) {
    await chain.stop()
    if (signal?.aborted) throw error
    // If tar exited by itself, its messages explain the failure better, so throw those first.
    const [end] = chain.ended()
    if (end && end.exitCode !== null) parseTarMessages(end, root)
    throw error
  } finally {
    chain.stdout.destroy()
    await chain.stop()
  }
}

/** The two blocks of zeros that end a tar archive. */
export const END_OF_ARCHIVE = Buffer.alloc(2 * BLOCK_BYTES)

/**
 * Returns the tar member of a hard link, or of a directory without extended attributes. An index entry describes these
 * completely.
 */
export function formatMember({ path, type, target = '', mode, uid, gid, mtime }: TreeEntry): Buffer {
  const pax = formatPaxHeader({ path, ...(target && { linkpath: target }), uid, gid, mtime })
  return Buffer.concat([pax, formatHeader(type === 'folder' ? '5' : '1', path, mode, 0, target)])
}

/**
 * Returns the header of a member, including its pax header, with another owner. Changing the owner later would clear
 * setuid bits and capabilities.
 */
export function replaceOwner(header: Buffer, { uid, gid }: TreeEntry): Buffer {
  const size = header.length > BLOCK_BYTES ? Number.parseInt(header.toString('latin1', 124, 136), 8) : 0
  // If a key occurs twice, the last record takes precedence.
  const pax = formatPaxHeader({ uid, gid }, header.toString('latin1', BLOCK_BYTES, BLOCK_BYTES + size))
  return Buffer.concat([pax, header.subarray(-BLOCK_BYTES)])
}

/** Returns a pax extended header with the records in `existing`, followed by one record for each value. */
function formatPaxHeader(values: Record<string, string | number>, existing = ''): Buffer {
  const records = Object.entries(values).map(([key, value]) => {
    const record = ` ${key}=${value}\n`
    // The length of a pax record includes its own digits.
    return `${record.length + String(record.length + String(record.length).length).length}${record}`
  })
  const text = existing + records.join('')
  return Buffer.concat([
    formatHeader('x', PAX_HEADER_NAME, 0o644, text.length, ''),
    toBytes(text.padEnd(roundUpToBlock(text.length), '\0')),
  ])
}

/** Returns a ustar header block. The owner, the time and the full names must be in pax records. */
function formatHeader(type: string, name: BytePath, mode: number, size: number, target: BytePath): Buffer {
  const block = Buffer.alloc(BLOCK_BYTES)
  const octal = (value: number, digits: number) => `${value.toString(8).padStart(digits, '0')}\0`
  block.write(name, 0, 100, 'latin1')
  block.write(
    `${octal(mode, 7)}${octal(0, 7)}${octal(0, 7)}${octal(size, 11)}${octal(0, 11)}${' '.repeat(8)}${type}`,
    100,
    'latin1',
  )
  block.write(target, 157, 100, 'latin1')
  block.write('ustar\u000000', 257, 'latin1')
  const checksum = block.reduce((sum, byte) => sum + byte, 0)
  block.write(octal(checksum, 6), 148, 'latin1')
  return block
}

const PAX_HEADER_NAME = 'PaxHeader'
const ATTRIBUTE_ARGS = ['--acls', '--xattrs', '--xattrs-include=*']

/**
 * Builds the tar command that archives the NUL-separated paths on its standard input, without recursion. It preserves
 * owners by ID and name, extended attributes, ACLs and sparse files.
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
      // Identical pax headers compress better.
      `--pax-option=exthdr.name=${PAX_HEADER_NAME},exthdr.mtime=0`,
      // Writes 128 KiB at a time instead of 10 KiB.
      '--blocking-factor=256',
      // A tree is archived by several runs of tar, so the caller detects hard links.
      '--hard-dereference',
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

/**
 * Builds the tar command that extracts its standard input into `folder`. Owners are restored only if the worker runs as
 * root.
 */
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
      // The caller has written this machine's IDs into the headers.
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
  /** True if tar's messages were truncated, so that the list of changed files may be incomplete. */
  isTruncated: boolean
}

/**
 * Matches tar's warning about a file that changed during the read. The program name at the start of the message may be
 * a full path.
 */
const FILE_CHANGED_MESSAGE =
  /^\S*tar: (.*): (?:file changed as we read it|File shrank by \d+ bytes?; padding with zeros)$/s
/** Matches tar's message about a file that was deleted before tar could read it. */
const FILE_MISSING_MESSAGE = /: No such file or directory$|: File removed before we read it$/s
/**
 * Matches tar's warning about a file system that has no extended attributes or ACLs, such as squashfs. Nothing is lost.
 */
const NO_ATTRIBUTES_MESSAGE =
  /: Warning: Cannot \w*(?:listxattr|acl)\w*: (?:Operation not supported|Function not implemented)$/
const EXIT_STATUS_MESSAGE = /^\S*tar: Exiting with failure status due to previous errors$/
const READ_FAILED_MESSAGE = /^\S*tar: (.*): Cannot (?:open|read|stat|readlink|savedir): (.*)$/s

/**
 * Returns the files that changed while tar read them. Throws if tar reported any problem other than changed or deleted
 * files.
 */
export function parseTarMessages({ exitCode, stderr, truncated }: ChainStageResult, root: string): TarWarnings {
  const lines = stderr.split('\n').filter((line) => line !== '' && !line.startsWith('[truncated: '))
  // If the output was truncated, its first line may be incomplete.
  const completeLines = truncated ? lines.slice(1) : lines
  const changed = new Set<BytePath>()
  for (const line of completeLines) {
    const file = FILE_CHANGED_MESSAGE.exec(line)?.[1]
    if (file !== undefined) changed.add(unescapeName(file))
    else if (![FILE_MISSING_MESSAGE, NO_ATTRIBUTES_MESSAGE, EXIT_STATUS_MESSAGE].some((message) => message.test(line)))
      throw toTarError(line, root)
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

const ESCAPE_LETTERS: Readonly<Record<string, string>> = {
  n: '\n',
  t: '\t',
  r: '\r',
  b: '\b',
  f: '\f',
  v: '\v',
  a: '\x07',
  '\\': '\\',
}

/** Converts tar's escape sequences, such as `\n`, `\\` and `\377`, back to bytes. */
function unescapeName(name: string): BytePath {
  return name.replace(/\\(?:([0-7]{3})|(.))/g, (_, octal: string | undefined, letter: string) =>
    octal === undefined ? (ESCAPE_LETTERS[letter] ?? letter) : String.fromCharCode(Number.parseInt(octal, 8)),
  )
}
