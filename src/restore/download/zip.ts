/**
 * Streams a recovery point as a ZIP file with the same decrypted files as `restore --offline` writes. ZIP is used
 * instead of tar, because a tar header needs the size of a file, which manifests do not record for every artifact.
 */
import { posix } from 'node:path'
import { addAbortSignal, type PassThrough, Readable } from 'node:stream'
import { ZipFile } from 'yazl'
import { omissionLines } from '../../core/points/omissions.ts'
import type { Manifest } from '../../core/records/schemas.ts'
import { formatWarning } from '../../core/warnings.ts'
import { findSplitArchive, streamArchive } from '../../postgres/dump/split-archive.ts'
import { readSegments } from '../../repository/delta/segments.ts'
import type { ArtifactSource } from '../../repository/stream/artifact-source.ts'
import { listManualSteps, listPlainFiles, resolveArtifactPath } from './plain-files.ts'
import type { SqlScript } from './sql-script.ts'

const DATA_DIR = 'data'

/**
 * Returns a ZIP file that contains `folder`, with `RESTORE.txt`, `manifest.json` and the decrypted files below `data/`.
 * Artifacts are read one at a time, as fast as the consumer reads. To stop a read in progress, abort the signal of
 * `source`.
 *
 * With `script`, the ZIP file has that script instead of the dump's archive.
 *
 * If an artifact is damaged, the stream fails with INTEGRITY before the ZIP directory is written, so the partial file
 * cannot be opened.
 */
export function streamPointAsZip(
  manifest: Manifest,
  source: ArtifactSource,
  folder: string,
  script?: SqlScript,
): Readable {
  const zip = new ZipFile()
  const output = zip.outputStream as PassThrough
  const fail = (error: Error) => output.destroy(error)
  zip.on('error', fail)
  const closed = new AbortController()
  output.once('close', () => closed.abort())
  // The lowest level is the fastest, and still shrinks a dump to a fraction of its size.
  const options = { mtime: new Date(manifest.createdAt), mode: 0o100600, compressionLevel: 1 }
  const addFile = (path: string, content: AsyncIterable<Buffer>) =>
    zip.addReadStreamLazy(path, options, (onOpen) => {
      // The signal ends the generator, and with it pg_restore, if the consumer goes away.
      onOpen(null, addAbortSignal(closed.signal, Readable.from(content, { objectMode: false })).on('error', fail))
    })

  zip.addBuffer(Buffer.from(describeRestore(manifest, script)), `${folder}/RESTORE.txt`, options)
  zip.addBuffer(Buffer.from(JSON.stringify(manifest)), `${folder}/manifest.json`, options)
  const dataDir = posix.join('/', folder, DATA_DIR)
  const pieces = findSplitArchive(manifest)
  if (script) addFile(`${folder}/${DATA_DIR}/${script.name}`, script.read(source))
  else if (pieces) addFile(`${folder}/${DATA_DIR}/database`, streamArchive(pieces, source))
  for (const file of listPlainFiles(script?.others ?? pieces?.others ?? manifest.artifacts))
    addFile(resolveArtifactPath(file, dataDir).slice(1), readSegments(source, file.segments))
  zip.end()
  return output
}

function describeRestore(manifest: Manifest, script?: SqlScript): string {
  const { source, id, createdAt, warnings, omissions } = manifest
  const notes = [...warnings.map((warning) => `warning: ${formatWarning(warning)}`), ...omissionLines(omissions)]
  return [
    `# Recovery point ${id} of ${source}, taken at ${createdAt}. These files are not encrypted.`,
    ...notes.map((note) => `# ${note.replace(/\s+/g, ' ')}`),
    '# Run the following commands in the folder of this file.',
    ...listManualSteps(manifest, DATA_DIR, script),
    '',
  ].join('\n')
}
