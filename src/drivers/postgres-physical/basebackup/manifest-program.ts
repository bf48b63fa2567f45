/**
 * Child process that copies the tar stream of pg_basebackup from stdin to stdout and saves its `backup_manifest`, which the next
 * incremental backup needs. It runs outside the worker because every byte of the backup passes through it.
 *
 * Usage: `manifest-program.ts FILE` writes the manifest to FILE and its summary to FILE.json.
 */
import { closeSync, openSync, readFileSync, readSync, renameSync, writeFileSync, writeSync } from 'node:fs'
import { messageOf } from '../../../core/errors.ts'
import { createTarReader, summarizeBackupManifest } from './backup-manifest.ts'

const CHUNK_BYTES = 256 * 1024

function main([file = '']: string[]): void {
  const manifestFd = openSync(file, 'wx', 0o600)
  const reader = createTarReader('backup_manifest', (bytes) => writeAll(manifestFd, bytes))
  const buffer = Buffer.allocUnsafe(CHUNK_BYTES)
  for (let length = readSync(0, buffer); length > 0; length = readSync(0, buffer)) {
    reader.push(buffer.subarray(0, length))
    writeAll(1, buffer.subarray(0, length))
  }
  closeSync(manifestFd)
  // A missing manifest means that pg_basebackup exited early. It reports its own error.
  if (!reader.found()) return
  writeFileSync(`${file}.partial`, JSON.stringify(summarizeBackupManifest(readFileSync(file, 'utf8'))))
  renameSync(`${file}.partial`, `${file}.json`)
}

function writeAll(to: number, bytes: Buffer): void {
  for (let at = 0; at < bytes.length; ) at += writeSync(to, bytes, at)
}

try {
  main(process.argv.slice(2))
} catch (error) {
  process.stderr.write(`${messageOf(error)}\n`)
  process.exitCode = 1
}
