/**
 * Helpers for archiving WAL on behalf of a PostgreSQL server. They expand its `archive_command` and maintain
 * `pg_wal/archive_status`, where a `.done` file marks a segment as archived.
 */
import { chown, mkdir, readdir, rename, rm, stat, writeFile } from 'node:fs/promises'
import { join } from 'node:path'
import { hasErrorCode } from '../core/errors.ts'
import { run } from '../util/process/run.ts'
import { ifMissing, pathExists } from '../util/filesystem/missing-files.ts'
import { withControlFileDir } from './control-data.ts'
import { type Site, toSiteCommand } from './site.ts'

/** A file in pg_wal to be archived. */
export interface WalFileToArchive {
  name: string
  path: string
  /**
   * The directory from which pgBackRest reads `global/pg_control`. This is normally the data directory. A failover
   * renames the control file of the old primary to prevent a restart, so a substitute directory is used for that
   * server.
   */
  pgPath: string
}

/** Archives one WAL file. Throws PROCESS_FAILED if the archive rejects it. */
export type ArchivePush = (file: WalFileToArchive) => Promise<unknown>

/** Matches a segment, a partial segment from a promotion, or a timeline history file. */
const ARCHIVABLE_FILE = /^([0-9A-F]{8})([0-9A-F]{16}(\.partial)?|\.history)$/
const statusFolder = (walDir: string): string => join(walDir, 'archive_status')

/** Lists the files that are ready and not archived yet, sorted by name. Throws if the directory cannot be read. */
export async function listUnarchivedWal(walDir: string): Promise<string[]> {
  const names = await readdir(statusFolder(walDir))
  return names
    .filter((name) => name.endsWith('.ready'))
    .map((name) => name.slice(0, -'.ready'.length))
    .sort()
}

/**
 * Marks the WAL segments of earlier timelines as archived (`.done`) in a rebuilt standby.
 *
 * pg_rewind leaves these segments unmarked, so the standby would archive them again after a promotion. The standby's
 * copy of a timeline's last segment can differ from the archived copy. The archive would reject that segment on every
 * retry, which blocks all later segments.
 *
 * @param dir - The data directory of the standby, which must be stopped.
 * @param timeline - The primary's current timeline. Only segments of lower timelines are marked.
 * @param before - A copy of the data directory from before the rebuild. Segments that await archiving in that copy are
 *   not marked.
 */
export async function markInheritedWalArchived(
  dir: string,
  timeline: number,
  before: string | undefined,
): Promise<void> {
  const walDir = join(dir, 'pg_wal')
  const waiting = new Set(before ? await listUnarchivedWal(join(before, 'pg_wal')).catch(ifMissing<string[]>([])) : [])
  const older = (await readdir(walDir)).filter(
    (name) => Number.parseInt(ARCHIVABLE_FILE.exec(name)?.[1] ?? 'FFFFFFFF', 16) < timeline,
  )
  await mkdir(statusFolder(walDir), { recursive: true, mode: 0o700 })
  const { uid, gid } = await stat(walDir)
  await chown(statusFolder(walDir), uid, gid)
  for (const name of older.filter((file) => !waiting.has(file))) await markArchived(walDir, name)
}

export async function markArchived(walDir: string, name: string): Promise<void> {
  const status = join(statusFolder(walDir), name)
  const renamed = await rename(`${status}.ready`, `${status}.done`).then(() => true, ifMissing(false))
  if (renamed) return
  await writeFile(`${status}.done`, '', { mode: 0o600 })
  const { uid, gid } = await stat(walDir)
  await chown(`${status}.done`, uid, gid)
}

/** Reads a setting with `postgres -C`. The server does not have to be running. */
export async function readSiteSetting(site: Site, name: string): Promise<string> {
  const config = site.configDir ? ['-c', `config_file=${join(site.configDir, 'postgresql.conf')}`] : []
  const args = ['-D', site.dataDir, ...config, '-C', name]
  const command = await toSiteCommand(site, { program: join(site.binDir, 'postgres'), args, cwd: '/' })
  const { stdout } = await run(command, { signal: site.signal })
  return stdout.trim()
}

/**
 * Returns a function that runs the site's `archive_command` for a file, or undefined if the site does not archive with
 * a command.
 */
export async function readArchiveCommand(site: Site): Promise<ArchivePush | undefined> {
  if ((await readSiteSetting(site, 'archive_mode')) === 'off') return undefined
  const template = await readSiteSetting(site, 'archive_command')
  if (template === '' || template === '(disabled)') return undefined
  return async ({ name, path, pgPath }) => {
    const args = ['-c', expandCommandTemplate(template, { p: path, f: name })]
    // PostgreSQL also runs the command in the data directory. pgBackRest is pointed at `pgPath` because it needs the
    // control file, which fencing renames.
    const command = await toSiteCommand(site, {
      program: 'sh',
      args,
      cwd: site.dataDir,
      env: { PGBACKREST_PG1_PATH: pgPath },
    })
    return run(command, { signal: site.signal, timeoutMs: 120_000 })
  }
}

const PROBE_FILE = 'holdfast.probe'
/** Long enough for `holdfast pgbackrest archive-get` to give up on a silent repository and ask the next one. */
const PROBE_TIMEOUT_MS = 15_000

/**
 * Fetches a WAL file with the site's `restore_command`, and deletes it again. The file is `missing` if the site has no
 * such command, or it fails. The result is `unknown` after a timeout.
 */
export async function probeRestoreCommand(site: Site, name: string): Promise<'found' | 'missing' | 'unknown'> {
  const template = await readSiteSetting(site, 'restore_command')
  if (template === '') return 'missing'
  const args = ['-c', expandCommandTemplate(template, { f: name, p: PROBE_FILE })]
  const fetch = async (pgPath: string) => {
    const command = { program: 'sh', args, cwd: site.dataDir, env: { PGBACKREST_PG1_PATH: pgPath } }
    await run(await toSiteCommand(site, command), { signal: site.signal, timeoutMs: PROBE_TIMEOUT_MS })
  }
  const failure = await withControlFileDir(site, fetch).catch((error: unknown) => error)
  const isFound = await pathExists(join(site.dataDir, PROBE_FILE))
  await rm(join(site.dataDir, PROBE_FILE), { force: true })
  site.signal?.throwIfAborted()
  if (isFound) return 'found'
  return hasErrorCode(failure, 'PROCESS_TIMEOUT') ? 'unknown' : 'missing'
}

/** Expands placeholders such as `%p`, `%f` and `%%` in the same way as PostgreSQL. */
export function expandCommandTemplate(template: string, values: Record<string, string>): string {
  return template.replace(/%(.)/g, (whole, letter: string) => (letter === '%' ? '%' : (values[letter] ?? whole)))
}
