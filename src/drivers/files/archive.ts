/**
 * Runs GNU tar to archive or extract a directory tree, and interprets its messages.
 *
 * Index entries are computed from the tar stream itself, so they match the archive even if a file changes during the backup.
 */
import { Readable } from 'node:stream'
import { HoldfastError } from '../../core/errors.ts'
import { startChain } from '../../process/chain.ts'
import { type TreeEntry, entryFromMember } from './entries.ts'
import { type BytePath, formatPath, toBytes } from './names.ts'
import { SecretScanner } from './secrets.ts'
import { tarCreateCommand } from './tar-commands.ts'
import type { TarMember } from './tar-header.ts'
import { type TarWarnings, parseTarMessages } from './tar-messages.ts'
import { type TarMemberAction, filterTar } from './tar-reader.ts'
import type { WalkedPath } from './walk.ts'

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
        if (this.#at >= QUEUE_TRIM_SIZE) this.#paths.splice(0, this.#at)
        this.#at %= QUEUE_TRIM_SIZE
        return
      }
      this.#miss(next)
    }
    throw new HoldfastError('UNEXPECTED', `tar archived ${formatPath(path)}, which was not on its list`, { object: formatPath(path) })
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
