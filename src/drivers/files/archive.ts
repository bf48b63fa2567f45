/**
 * Runs GNU tar to archive or extract a directory tree, and interprets its messages.
 *
 * Index entries are computed from the tar stream itself, so they match the archive even if a file changes during the backup.
 */
import { Readable } from 'node:stream'
import { HoldfastError } from '../../core/errors.ts'
import { startChain } from '../../process/chain.ts'
import { type Entry, entryOf } from './entries.ts'
import { type BytePath, shown, toBytes } from './names.ts'
import { SecretScan } from './secrets.ts'
import { createCommand } from './tar-commands.ts'
import type { Member } from './tar-header.ts'
import { type Heard, heardFrom } from './tar-messages.ts'
import { type Fate, passTar } from './tar-reader.ts'
import type { Found } from './walk.ts'

/** A file up to this size is buffered until its secret scan is complete. A larger file is streamed while it is scanned. */
export const HOLD_BYTES = 8 * 1024 * 1024

export interface Left {
  path: BytePath
  rule: string
  /** True if the file was not buffered, so that its data is already in the output stream. */
  passed: boolean
}

export interface Archiving {
  root: string
  list: AsyncIterable<Found>
  signal?: AbortSignal
  /** Files to skip, because an earlier pass found secrets in them. */
  leaveOut?: ReadonlySet<BytePath>
  /** Returns true if the file must be scanned for secrets. By default, no file is scanned. */
  scanned?(path: BytePath): boolean
  /** Called and awaited for each archived entry, in archive order. */
  onEntry(entry: Entry): void | Promise<void>
  onSecret?(found: Left): void
}

export interface Archived extends Heard {
  /** The first few paths that were deleted after the walk listed them and before tar read them. */
  vanished: BytePath[]
  vanishedCount: number
}

const NAMED = 20
/** Processed paths are removed from the queue in batches of this size. */
const MANY = 4096

/** Yields the tar stream. When it ends, `outcome.archived` lists the files that changed or vanished. */
export async function* archive(archiving: Archiving, outcome: { archived?: Archived }): AsyncGenerator<Buffer> {
  const { root, signal } = archiving
  const expected = new Expected()
  let walkFailed: unknown
  const names = namesOf(archiving, expected, (error) => {
    walkFailed = error
  })
  const chain = startChain([createCommand(root)], {
    stdin: Readable.from(names, { objectMode: false }),
    // Whether exit codes 1 and 2 are errors depends on the messages that tar printed.
    accept: [0, 1, 2],
    ...(signal && { signal }),
  })
  try {
    yield* passTar(chain.stdout as AsyncIterable<Buffer>, visitorOf(archiving, expected))
    await chain.done
    const [end] = chain.ended()
    const heard = end ? heardFrom(end, root) : { changed: [], more: false }
    expected.finish()
    outcome.archived = { ...heard, vanished: expected.vanished, vanishedCount: expected.vanishedCount }
  } catch (error) {
    await chain.stop()
    if (signal?.aborted) throw error
    if (walkFailed) throw walkFailed
    // If tar exited by itself, its messages explain the failure better, so throw those first.
    const [end] = chain.ended()
    if (end && end.exitCode !== null) heardFrom(end, root)
    throw error
  } finally {
    await chain.stop()
  }
}

async function* namesOf({ list, leaveOut }: Archiving, expected: Expected, onError: (error: unknown) => void): AsyncGenerator<Buffer> {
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
class Expected {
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
        if (this.#at >= MANY) this.#paths.splice(0, this.#at)
        this.#at %= MANY
        return
      }
      this.#miss(next)
    }
    throw new HoldfastError('UNEXPECTED', `tar archived ${shown(path)}, which was not on its list`, { object: shown(path) })
  }

  finish(): void {
    for (; this.#at < this.#paths.length; this.#at += 1) this.#miss(this.#paths[this.#at] as BytePath)
  }

  #miss(path: BytePath): void {
    this.vanishedCount += 1
    if (this.vanished.length < NAMED) this.vanished.push(path)
  }
}

function visitorOf({ scanned = () => false, onEntry, onSecret }: Archiving, expected: Expected) {
  /** Maps each file that was omitted for a secret to the matching rule. Hard links to these files must be omitted too. */
  const dropped = new Map<BytePath, string>()
  let scan: SecretScan | undefined
  let fate: Fate = 'pass'
  const leave = (path: BytePath, rule: string, passed: boolean) => {
    dropped.set(path, rule)
    onSecret?.({ path, rule, passed })
  }
  return {
    begin(member: Member): Fate {
      expected.meet(member.path)
      const rule = member.type === 'hard link' ? dropped.get(member.target ?? '') : undefined
      if (rule !== undefined) leave(member.path, rule, false)
      scan = member.type === 'file' && member.storedSize > 0 && scanned(member.path) ? new SecretScan() : undefined
      fate = rule !== undefined ? 'drop' : scan && member.storedSize <= HOLD_BYTES ? 'hold' : 'pass'
      return fate
    },
    content: (bytes: Buffer) => scan?.add(bytes),
    async end(member: Member, digest: string | undefined): Promise<boolean> {
      if (fate === 'drop') return false
      if (scan?.found !== undefined) leave(member.path, scan.found, fate === 'pass')
      if (scan?.found !== undefined && fate === 'hold') return false
      await onEntry(entryOf(member, digest))
      return true
    },
  }
}
