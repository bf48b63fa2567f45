import { closeSync, openSync, readFileSync, readSync } from 'node:fs'
import { join } from 'node:path'
import { RowDigest } from '../postgres-common/row-digest.ts'
import { createLargeObjectDigest, type DumpStats, groupDigestsByTable } from './archive.ts'
import { type TocEntry, createTocParser } from './archive-head.ts'
import { measureSchema } from './definitions.ts'

const READ_CHUNK_BYTES = 1024 * 1024

/** Measures a dump in the directory format, which has a table of contents and one file per table. */
export function measureDirectoryDump(folder: string, onContents: (entries: readonly TocEntry[]) => void): DumpStats {
  const head = createTocParser(() => {})
  if (!head.take(readFileSync(join(folder, 'toc.dat'))).rest) throw new Error(`the table of contents in ${folder} is cut off`)
  const contents = head.entries
  onContents(contents)
  const buffer = Buffer.from(new ArrayBuffer(READ_CHUNK_BYTES))
  const tables = new Map<number, RowDigest>()
  const objects = createLargeObjectDigest()
  let bytes = 0
  const readFile = (name: string, use: (chunk: Buffer) => void): void => {
    const file = openSync(join(folder, name), 'r')
    try {
      for (let length = readSync(file, buffer); length > 0; length = readSync(file, buffer)) {
        bytes += length
        use(buffer.subarray(0, length))
      }
    } finally {
      closeSync(file)
    }
  }
  for (const { id, kind, file } of contents) {
    if (kind === 'TABLE DATA') {
      const digest = new RowDigest()
      tables.set(id, digest)
      readFile(file, (chunk) => digest.update(new DataView(chunk.buffer, chunk.byteOffset, chunk.length), 0, chunk.length))
    }
    if (kind !== 'BLOBS') continue
    for (const line of readFileSync(join(folder, file), 'utf8').split('\n')) {
      const [oid, name] = line.split(' ')
      if (name === undefined) continue
      objects.begin(Number(oid))
      readFile(name, objects.update)
      objects.end()
    }
  }
  return { ...measureSchema(contents), tables: groupDigestsByTable(contents, tables), largeObjects: objects.all(), bytes }
}
