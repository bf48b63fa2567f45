/**
 * Streams a recovery point as a ZIP file with the same decrypted files as `restore --offline` writes. ZIP is used instead of tar, because
 * a tar header needs the size of a file, which manifests do not record for every artifact.
 */
import { posix } from 'node:path'
import { type PassThrough, Readable } from 'node:stream'
import { ZipFile } from 'yazl'
import { omissionLines } from '../core/omissions.ts'
import type { Manifest } from '../core/records.ts'
import { findSplitArchive, streamArchive } from '../drivers/postgres-logical/dump/split-archive.ts'
import { readSegments } from '../repository/delta/segments.ts'
import type { ArtifactSource } from '../repository/stream/artifact-source.ts'
import { listManualSteps, listPlainFiles, resolveArtifactPath } from './plain-files.ts'

const DATA_DIR = 'data'

/**
 * Returns a ZIP file that contains `folder`, with `RESTORE.txt`, `manifest.json` and the decrypted files below `data/`. Artifacts are read
 * one at a time, as fast as the consumer reads. To stop a read in progress, abort the signal of `source`.
 *
 * If an artifact is damaged, the stream fails with INTEGRITY before the ZIP directory is written, so the partial file cannot be opened.
 */
export function streamPointAsZip(manifest: Manifest, source: ArtifactSource, folder: string): Readable {
  const zip = new ZipFile()
  const output = zip.outputStream as PassThrough
  const fail = (error: Error) => output.destroy(error)
  zip.on('error', fail)
  // The lowest level is the fastest, and still shrinks a dump to a fraction of its size.
  const options = { mtime: new Date(manifest.createdAt), mode: 0o100600, compressionLevel: 1 }
  const addFile = (path: string, open: () => Promise<Readable>) =>
    zip.addReadStreamLazy(path, options, (onOpen) => void open().then((stream) => onOpen(null, stream.on('error', fail)), fail))

  zip.addBuffer(Buffer.from(describeRestore(manifest)), `${folder}/RESTORE.txt`, options)
  zip.addBuffer(Buffer.from(JSON.stringify(manifest)), `${folder}/manifest.json`, options)
  const dataDir = posix.join('/', folder, DATA_DIR)
  const pieces = findSplitArchive(manifest)
  if (pieces) addFile(`${folder}/${DATA_DIR}/database`, async () => Readable.from(streamArchive(pieces, source), { objectMode: false }))
  for (const file of listPlainFiles(pieces?.others ?? manifest.artifacts))
    addFile(resolveArtifactPath(file, dataDir).slice(1), async () =>
      Readable.from(readSegments(source, file.segments), { objectMode: false }),
    )
  zip.end()
  return output
}

function describeRestore(manifest: Manifest): string {
  const { source, id, createdAt, warnings, omissions } = manifest
  const notes = [...warnings.map((warning) => `warning: ${warning}`), ...omissionLines(omissions)]
  return [
    `# Recovery point ${id} of ${source}, taken at ${createdAt}. These files are not encrypted.`,
    ...notes.map((note) => `# ${note.replace(/\s+/g, ' ')}`),
    '# Run the following commands in the folder of this file.',
    ...listManualSteps(manifest, DATA_DIR),
    '',
  ].join('\n')
}
