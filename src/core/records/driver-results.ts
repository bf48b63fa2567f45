/** The results of drivers that the repository also uses. */
import type { Artifact, DatabaseContent, EngineBackupReference, Inventory, Manifest, Omission } from './schemas.ts'
import type { Warning } from '../warnings.ts'

/** The result of a backup, from which the manifest is built. */
export interface BackupOutput {
  artifacts: Artifact[]
  reference?: EngineBackupReference
  consistency: Manifest['consistency']
  content?: DatabaseContent
  inventory?: Inventory
  /**
   * The number of items in the whole source, by plural noun, such as `{ keys: 1200 }`. Holdfast compares these counts
   * between backups to detect data loss. Omit items that could not be counted. Do not include table rows, which
   * Holdfast counts from the `content` field.
   */
  counts?: Record<string, number>
  /** Size of the whole source in bytes, even for an incremental or deduplicated backup. */
  sizeBytes: number
  /**
   * The storage that the backup occupies, in bytes. Needed only if this differs from the total size of the artifacts,
   * for example because the engine stored the data itself.
   */
  storedBytes?: number
  fileCount: number
  warnings: Warning[]
  /**
   * The source data that the backup left out. Collect the omissions with `createOmissions`, and do not repeat them in
   * `warnings`.
   */
  omissions?: Omission[]
  /** Information about how the backup was taken, which does not affect the outcome of the run. */
  note?: string
}

/** The result of one health check. `next` tells the operator how to fix a failure. */
export interface HealthCheckResult {
  name: string
  ok: boolean
  detail: string
  next?: string
}

/**
 * The contents of a driver's backups: a PostgreSQL `dump`, a whole PostgreSQL `cluster`, a `tree` of files, the
 * `output` of a command, or an engine's `native` files.
 */
export type BackupFormat = 'dump' | 'cluster' | 'tree' | 'output' | 'native'
