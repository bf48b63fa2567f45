/** Finds backup files to import, and infers when each backup was taken. */
import { readdir, stat } from 'node:fs/promises'
import { hostname } from 'node:os'
import { join } from 'node:path'
import { errors, messageOf } from '../core/errors.ts'

/**
 * Returns the given files and all files below the given directories, sorted and without duplicates.
 *
 * @throws INPUT_INVALID if `paths` is empty or has a relative path.
 * @throws NOT_FOUND if a path cannot be read on this host.
 */
export async function listImportFiles(paths: readonly string[]): Promise<string[]> {
  const found = new Set<string>()
  for (const path of requireAbsolutePaths(paths)) {
    if (!(await statImportPath(path)).isDirectory()) {
      found.add(path)
      continue
    }
    for (const entry of await readdir(path, { recursive: true, withFileTypes: true }).catch(throwUnreadable(path)))
      if (entry.isFile()) found.add(join(entry.parentPath, entry.name))
  }
  return [...found].sort()
}

/**
 * Checks that all paths are absolute, and returns them unchanged.
 *
 * @throws INPUT_INVALID if the list is empty or has a relative path.
 */
export function requireAbsolutePaths(paths: readonly string[]): readonly string[] {
  const relative = paths.find((path) => !path.startsWith('/'))
  if (paths.length > 0 && relative === undefined) return paths
  throw errors.inputInvalid(
    relative === undefined ? 'no file or folder to import was given' : `"${relative}" is not an absolute path`,
    {
      object: relative ?? 'from',
      next: 'give absolute paths of files or folders, like /var/backups/orders',
    },
  )
}

/**
 * Returns the `fs.stat` result for a file or directory to import.
 *
 * @throws NOT_FOUND with the host name if the path cannot be read.
 */
export const statImportPath = (path: string) => stat(path).catch(throwUnreadable(path))

function throwUnreadable(path: string) {
  return (error: unknown): never => {
    throw errors.notFound(`Cannot read ${path} on ${hostname()}: ${messageOf(error)}`, {
      object: path,
      next: "correct the path, copy the files to the worker's host, or grant the worker's user read access",
      cause: error,
    })
  }
}

/**
 * Returns true if a system call caused the error, as for an unreadable file. Such an error concerns only one file, so
 * an import scan can continue.
 */
export const isSystemCallError = (error: unknown): error is Error =>
  error instanceof Error && 'syscall' in error && 'errno' in error

export interface BackupTimeHints {
  /** The name of the file or directory. */
  name: string
  /** The time that the backup itself records, such as `2026-01-15 12:00:00`. */
  recorded?: string
  /** The modification time of the file. */
  modified: Date
}

export interface InferredBackupTime {
  at: Date
  /** A warning that explains why the inferred time is uncertain. Absent if the time is reliable. */
  warning?: string
}

const DAY_MS = 24 * 3600 * 1000
/** The largest UTC offset of any time zone. */
const MAX_UTC_OFFSET_MS = 14 * 3600 * 1000

const DATE_TIME_PATTERN = /(?<!\d)(\d{4})-?(\d{2})-?(\d{2})[T_. -]?(\d{2})[:-]?(\d{2})[:-]?(\d{2})(Z?)(?!\d)/
const DATE_PATTERN = /(?<!\d)(\d{4})-?(\d{2})-?(\d{2})(?!\d)/

/**
 * Infers when a backup was taken. The sources, in order of preference, are a timestamp in the file name, the time
 * recorded in the backup, a date in the file name, and the modification time. Returns undefined if all of these times
 * are in the future.
 */
export function inferBackupTime(
  { name, recorded, modified }: BackupTimeHints,
  now = new Date(),
): InferredBackupTime | undefined {
  const candidates = [
    inferFromDateTime(name, 'its name'),
    inferFromDateTime(recorded ?? '', 'the archive'),
    inferFromDate(name, modified),
    inferFromModificationTime(modified),
  ]
  return candidates.find((candidate) => candidate !== undefined && candidate.at <= now)
}

function inferFromDateTime(text: string, origin: string): InferredBackupTime | undefined {
  const [, year, month, day, hour, minute, second, zone] = DATE_TIME_PATTERN.exec(text) ?? []
  const at = parseUtcDate(`${year}-${month}-${day}`, `${hour}:${minute}:${second}`)
  if (!at) return undefined
  return zone ? { at } : { at, warning: `the backup time in ${origin} has no time zone, and was read as UTC` }
}

function inferFromDate(name: string, modified: Date): InferredBackupTime | undefined {
  const [, year, month, day] = DATE_PATTERN.exec(name) ?? []
  const at = parseUtcDate(`${year}-${month}-${day}`, '00:00:00')
  if (!at) return undefined
  const elapsedMs = modified.getTime() - at.getTime()
  if (elapsedMs >= -MAX_UTC_OFFSET_MS && elapsedMs < DAY_MS + MAX_UTC_OFFSET_MS)
    return inferFromModificationTime(modified)
  return { at, warning: 'its name has only a date, which was read as the beginning of that day in UTC' }
}

function inferFromModificationTime(modified: Date): InferredBackupTime {
  return { at: modified, warning: 'the backup time was taken from the modification time of the file' }
}

/**
 * Parses a date and a time as UTC. Returns undefined for an invalid date such as 31 February, and for years before 1990.
 */
function parseUtcDate(day: string, time: string): Date | undefined {
  const at = new Date(`${day}T${time}Z`)
  return !Number.isNaN(at.getTime()) && at.toISOString().startsWith(day) && at.getUTCFullYear() >= 1990 ? at : undefined
}
