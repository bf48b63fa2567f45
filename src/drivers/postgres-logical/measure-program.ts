/**
 * Child process that computes the row count and digest of each table in a pg_dump archive. It is CPU-intensive, so it runs outside the
 * worker. The first argument selects the mode:
 *
 * - `pass FILE`: copies the archive from stdin to stdout, and writes the statistics to FILE. Pauses after the table of contents until the
 *   worker creates FILE.answer.
 * - `cut FILE FOLDER OWN OBJECT`: like `pass`, but splits the archive into files in FOLDER and prints one JSON line per file. Tables of at
 *   least OWN bytes get their own files, of at most OBJECT bytes each.
 * - `only`: reads the archive from stdin and prints the statistics.
 * - `folder FILE FOLDER`: reads the directory-format dump in FOLDER, and writes the statistics to FILE.
 * - `rows`: reads the COPY text of one table from stdin, and prints its row count and digest.
 */
import { existsSync, readFileSync, renameSync, writeFileSync } from 'node:fs'
import { messageOf } from '../../core/errors.ts'
import type { TocEntry } from '../../postgres/dump-toc.ts'
import { RowDigest } from '../../postgres/row-digest.ts'
import { createArchiveReader, measureDirectoryDump, readChunksSync, TruncatedArchiveError } from './dump/measure-archive.ts'
import { createSplitter } from './dump/split-and-reuse-tables.ts'

const readStdin = () => readChunksSync(0, Buffer.alloc(256 * 1024))

/** The text that the parent process writes to the `.answer` file to let the dump continue. See `sendAnswer` in dump-stats.ts. */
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
 * Blocks until the parent process creates `file`, and throws unless the file contains `STORE_ANSWER`. While this process waits, pg_dump is
 * blocked on its output pipe and keeps its table locks.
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
