/** Extracts PostgreSQL's `backup_manifest` from the tar stream of pg_basebackup and summarizes it. */
import { HoldfastError } from '../../core/errors.ts'

export interface BackupManifestSummary {
  files: number
  /** Total size of the files in the backup. For an incremental backup this is less than the size of the cluster. */
  bytes: number
  timeline: number
  lsnStart: string
  lsnStop: string
}

interface PgBackupManifest {
  Files: { Size: number }[]
  'WAL-Ranges': { Timeline: number; 'Start-LSN': string; 'End-LSN': string }[]
}

export function summarizeBackupManifest(text: string): BackupManifestSummary {
  const { Files: files, 'WAL-Ranges': ranges } = JSON.parse(text) as PgBackupManifest
  // A backup of a standby has several ranges if the standby switched timelines during the backup. The newest range comes first.
  const [last, first] = [ranges[0], ranges.at(-1)]
  if (!last || !first) throw new HoldfastError('INTEGRITY', 'the backup manifest names no WAL', { object: 'WAL-Ranges' })
  return {
    files: files.length,
    bytes: files.reduce((sum, { Size: size }) => sum + size, 0),
    timeline: last.Timeline,
    lsnStart: first['Start-LSN'],
    lsnStop: last['End-LSN'],
  }
}
