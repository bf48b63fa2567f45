/**
 * Child process that computes the row counts and digests of a pg_dump archive. It runs outside the worker because it reads every byte.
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
import { existsSync, readFileSync, renameSync, writeFileSync } from 'node:fs'
import { messageOf } from '../../core/errors.ts'
import type { TocEntry } from '../../postgres/dump-toc.ts'
import { RowDigest } from '../../postgres/row-digest.ts'
import { createArchiveReader, measureDirectoryDump, readChunksSync, TruncatedArchiveError } from './dump/measure-archive.ts'
import { createSplitter } from './dump/split-and-reuse-tables.ts'

const readStdin = () => readChunksSync(0, Buffer.alloc(256 * 1024))

/** The text that the worker writes to `FILE.answer` to let a paused dump continue. See `sendAnswer` in dump-stats.ts. */
const STORE_ANSWER = 'store'

function main([mode, file = '', folder = '', own = '', object = '']: string[]): void {
  const reportTables = (entries: readonly TocEntry[]) => {
    const oids = entries.filter(({ kind }) => kind === 'TABLE DATA').map(({ oid }) => oid)
    writeJsonAtomically(`${file}.begun`, oids)
  }
  const pauseAfterToc = (entries: readonly TocEntry[]) => {
    reportTables(entries)
    awaitAnswer(`${file}.answer`)
  }

  if (mode === 'folder') writeJsonAtomically(file, measureDirectoryDump(folder, reportTables))
  else if (mode === 'rows') {
    const digest = new RowDigest()
    for (const chunk of readStdin()) digest.updateFrom(chunk)
    printJson({ rows: digest.rows, digest: digest.digest() })
  } else {
    const splitter = mode === 'cut' ? createSplitter(folder, { own: Number(own), object: Number(object) }, printJson) : undefined
    const reader = createArchiveReader(mode === 'only' ? undefined : pauseAfterToc, splitter)
    for (const chunk of readStdin()) {
      const patched = reader.push(chunk)
      if (mode === 'pass') writeFileSync(1, patched)
    }
    const stats = reader.end()
    splitter?.finish()
    if (mode === 'only') printJson(stats)
    else writeJsonAtomically(file, stats)
  }
}

/**
 * Blocks until the worker writes the file that says whether to continue the dump, and throws if the answer is no. Meanwhile pg_dump blocks
 * on the pipe and keeps its locks.
 */
function awaitAnswer(file: string): void {
  const clock = new Int32Array(new SharedArrayBuffer(4))
  while (!existsSync(file)) Atomics.wait(clock, 0, 0, 5)
  if (readFileSync(file, 'utf8') !== STORE_ANSWER) throw new Error('the dump was stopped')
}

/** Writes a JSON file through a rename, so that the polling worker never reads a partial file. */
function writeJsonAtomically(file: string, value: unknown): void {
  writeFileSync(`${file}.partial`, JSON.stringify(value))
  renameSync(`${file}.partial`, file)
}

const printJson = (value: unknown): void => writeFileSync(1, `${JSON.stringify(value)}\n`)

try {
  main(process.argv.slice(2))
} catch (error) {
  // A truncated archive means that pg_dump failed. Print nothing, because a pipeline failure is attributed to the stage that wrote to
  // stderr.
  if (!(error instanceof TruncatedArchiveError)) process.stderr.write(`${messageOf(error)}\n`)
  process.exitCode = 1
}
