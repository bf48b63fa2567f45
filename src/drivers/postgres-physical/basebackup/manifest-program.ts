/**
 * Child process that copies the tar stream of pg_basebackup from stdin to stdout and saves its `backup_manifest`, which
 * the next incremental backup needs. It runs outside the worker because every byte of the backup passes through it.
 *
 * Usage: `manifest-program.ts FILE` writes the manifest to FILE and its summary to FILE.json.
 */
import { readSync, renameSync, writeFileSync, writeSync } from 'node:fs'
import { errors, messageOf } from '../../../core/errors.ts'
import { readTar } from '../../../driver-kit/tar-reader.ts'

const CHUNK_BYTES = 256 * 1024
const CONFIG_FILES = ['postgresql.conf', 'pg_hba.conf']

export interface BackupManifestSummary {
  files: number
  /** Total size of the files in the backup. For an incremental backup this is less than the size of the cluster. */
  bytes: number
  timeline: number
  lsnStart: string
  lsnStop: string
  /** The standard configuration files that are not in the backup. */
  missingConfigFiles: string[]
}

export interface PgBackupManifest {
  Files: { Path?: string; Size: number }[]
  'WAL-Ranges': { Timeline: number; 'Start-LSN': string; 'End-LSN': string }[]
}

function summarize({ Files: files, 'WAL-Ranges': ranges }: PgBackupManifest): BackupManifestSummary {
  // A backup of a standby has several ranges if the standby switched timelines during the backup. The newest range
  // comes first.
  const last = ranges[0]
  const first = ranges.at(-1)
  if (!last || !first) throw errors.integrity('the backup manifest names no WAL', { object: 'WAL-Ranges' })
  const bytes = files.reduce((sum, { Size: size }) => sum + size, 0)
  const missingConfigFiles = CONFIG_FILES.filter((name) => !files.some(({ Path: path }) => path === name))
  return {
    files: files.length,
    bytes,
    timeline: last.Timeline,
    lsnStart: first['Start-LSN'],
    lsnStop: last['End-LSN'],
    missingConfigFiles,
  }
}

let hasInputEnded = false

/** Copies stdin to stdout, and yields each chunk. */
async function* copyInput(): AsyncGenerator<Buffer> {
  while (!hasInputEnded) {
    const buffer = Buffer.allocUnsafe(CHUNK_BYTES)
    const chunk = buffer.subarray(0, readSync(0, buffer))
    for (let written = 0; written < chunk.length; ) written += writeSync(1, chunk, written)
    hasInputEnded = chunk.length === 0
    yield chunk
  }
}

async function main([file = '']: string[]): Promise<void> {
  const chunks: Buffer[] = []
  try {
    for await (const { kind, member, bytes } of readTar(copyInput()))
      if (kind === 'data' && member.path === 'backup_manifest') chunks.push(bytes)
  } catch (error) {
    // A truncated stream means that pg_basebackup exited early. It reports its own error.
    if (hasInputEnded) return
    throw error
  }
  if (chunks.length === 0) return
  const manifest = Buffer.concat(chunks)
  writeFileSync(file, manifest, { flag: 'wx', mode: 0o600 })
  writeFileSync(`${file}.partial`, JSON.stringify(summarize(JSON.parse(manifest.toString()))))
  renameSync(`${file}.partial`, `${file}.json`)
}

await main(process.argv.slice(2)).catch((error: unknown) => {
  process.stderr.write(`${messageOf(error)}\n`)
  process.exitCode = 1
})
