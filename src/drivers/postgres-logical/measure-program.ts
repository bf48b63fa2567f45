/**
 * Child process that measures a pg_dump archive. It runs separately because it reads every byte of the dump.
 *
 * Modes:
 * - `pass FILE`: copies the archive from stdin to stdout and writes its statistics to FILE. Waits after the TOC until FILE.answer allows it
 *   to continue.
 * - `cut FILE FOLDER OWN OBJECT`: like `pass`, but writes pieces to FOLDER and prints one JSON line per piece. OWN and OBJECT are the
 *   `SplitSizes`.
 * - `only`: discards the archive and prints its statistics.
 * - `folder FILE FOLDER`: measures a directory-format dump.
 * - `rows`: reads the COPY text of one table and prints its row count and digest.
 */
import { existsSync, readFileSync, readSync, renameSync, writeFileSync, writeSync } from 'node:fs'
import { messageOf } from '../../core/errors.ts'
import { RowDigest } from '../../postgres/row-digest.ts'
import { createArchiveReader, measureDirectoryDump, TruncatedArchiveError } from './dump/archive-reader.ts'
import { createSplitter } from './dump/split-archive.ts'
import type { TocEntry } from '../../postgres/dump-toc.ts'

const CHUNK = 256 * 1024
/** The answer that dump-stats.ts writes to let the dump continue. */
const WANTED = 'wanted'

function main([mode, file = '', folder = '', own = '', object = '']: string[]): void {
  const sizes = { own: Number(own), object: Number(object) }
  const begun = (entries: readonly TocEntry[]) =>
    writeJsonAtomically(
      `${file}.begun`,
      entries.filter(({ kind }) => kind === 'TABLE DATA').map(({ oid }) => oid),
    )
  if (mode === 'folder') {
    writeJsonAtomically(file, measureDirectoryDump(folder, begun))
    return
  }
  const buffer = Buffer.from(new ArrayBuffer(CHUNK))
  if (mode === 'rows') {
    const digest = new RowDigest()
    const view = new DataView(buffer.buffer)
    for (let length = readSync(0, buffer); length > 0; length = readSync(0, buffer)) digest.update(view, 0, length)
    writeAll(Buffer.from(JSON.stringify({ rows: digest.rows, digest: digest.digest() })))
    return
  }
  const splitter =
    mode === 'cut' ? createSplitter(folder, sizes, (piece) => writeAll(Buffer.from(`${JSON.stringify(piece)}\n`))) : undefined
  const passes = mode === 'pass'
  const onContents = (entries: readonly TocEntry[]) => {
    if (!passes && !splitter) return
    begun(entries)
    awaitAnswer(`${file}.answer`)
  }
  const reader = createArchiveReader(onContents, splitter)
  for (let length = readSync(0, buffer); length > 0; length = readSync(0, buffer)) {
    const passed = reader.push(buffer.subarray(0, length))
    if (passes) writeAll(passed)
  }
  const found = reader.end()
  splitter?.finish()
  if (passes || splitter) writeJsonAtomically(file, found)
  else writeAll(Buffer.from(JSON.stringify(found)))
}

/** Blocks until the answer file exists. Meanwhile pg_dump blocks on the pipe and keeps its locks. */
function awaitAnswer(file: string): void {
  const clock = new Int32Array(new SharedArrayBuffer(4))
  while (!existsSync(file)) Atomics.wait(clock, 0, 0, 5)
  if (readFileSync(file, 'utf8') !== WANTED) throw new Error('the archive is not wanted')
}

/** Writes through a rename, so that the polling worker never reads a partial file. */
function writeJsonAtomically(file: string, value: unknown): void {
  writeFileSync(`${file}.partial`, JSON.stringify(value))
  renameSync(`${file}.partial`, file)
}

function writeAll(bytes: Buffer): void {
  for (let at = 0; at < bytes.length; ) at += writeSync(1, bytes, at)
}

try {
  main(process.argv.slice(2))
} catch (error) {
  // A truncated archive means that pg_dump failed. Print nothing, because a pipeline failure is attributed to the stage that wrote to
  // stderr.
  if (!(error instanceof TruncatedArchiveError)) process.stderr.write(`${messageOf(error)}\n`)
  process.exitCode = 1
}
