/**
 * Copies the layout of the live data directory to a staged cluster: the site's own files, and its links to other disks.
 *
 * Only PostgreSQL's data comes from the backup. Every other entry of the data directory belongs to the site.
 */
import { lstat, mkdir, readdir, readFile, readlink, realpath, rm, stat } from 'node:fs/promises'
import { basename, dirname, join } from 'node:path'
import { errors } from '../../core/errors.ts'
import { readDataDirVersion } from '../../postgres/programs.ts'
import { run } from '../../util/process/run.ts'
import { ifMissing, pathExists } from '../../util/filesystem/missing-files.ts'
import { listMountPoints } from '../../driver-kit/directory-swap.ts'
import { requireFreeSpace } from '../../util/filesystem/free-space.ts'
import type { LinkedDirectory } from '../../driver-kit/entry-swap.ts'
import { syncFileSystem } from '../../driver-kit/scratch-dir.ts'
import {
  copyAttributes,
  copyLink,
  copySiteFiles,
  describeFiles,
  hasSameContents,
  listSiteFiles,
} from '../../driver-kit/site-files.ts'
import { AUTO_CONF, refreshAutoConf, stripRecoverySettings } from './in-place-recovery.ts'
import { RESTORED_SETTINGS } from './restore.ts'

/**
 * The top-level entries that hold the data and the state of a cluster.
 *
 * @see https://www.postgresql.org/docs/current/storage-file-layout.html
 */
const CLUSTER_ENTRIES = new Set(
  [
    'PG_VERSION base global pg_commit_ts pg_dynshmem pg_logical pg_multixact pg_notify pg_replslot pg_serial pg_snapshots pg_stat',
    'pg_stat_tmp pg_subtrans pg_tblspc pg_twophase pg_wal pg_xact',
    'postmaster.pid postmaster.opts current_logfiles recovery.signal standby.signal',
    'backup_label backup_label.old backup_manifest tablespace_map tablespace_map.old',
    // Extensions that store table data, or its keys, outside `base`.
    'cstore_fdw orioledb_data orioledb_undo pg_foreign_file pg_tde',
  ].flatMap((line) => line.split(' ')),
)
/** The server cannot start without these files, so the backup's copy is used if the live directory lacks one. */
const REQUIRED_FILES = ['postgresql.conf', 'pg_hba.conf', 'pg_ident.conf']

/**
 * The folder in a mounted data directory that holds the staged cluster and the old one. pg_basebackup and pgBackRest
 * skip every name that begins with `pgsql_tmp`, while the server deletes such names only below `base` and tablespaces.
 *
 * @see https://www.postgresql.org/docs/current/continuous-archiving.html#BACKUP-LOWLEVEL-BASE-BACKUP-DATA
 */
export const MOUNT_WORK_DIR = 'pgsql_tmp_holdfast'
/** The folder in a data directory through which its server gets WAL from the worker. */
export const WAL_EXCHANGE_DIR = 'pgsql_tmp_holdfast_wal'
/** Matches the entries of a mounted data directory that belong to its cluster. */
export const MOUNT_DATA_PATTERN = `^(?!lost\\+found$|${MOUNT_WORK_DIR}$)`

// postgresql.auto.conf is a site file too, but is merged with the recovery settings.
const listOwnFiles = (dir: string) =>
  listSiteFiles(
    dir,
    (name) => CLUSTER_ENTRIES.has(name) || [AUTO_CONF, MOUNT_WORK_DIR, WAL_EXCHANGE_DIR, 'lost+found'].includes(name),
  )

/** Returns true if the live data directory still holds a cluster. */
export const hasCluster = (dataDir: string): Promise<boolean> => pathExists(join(dataDir, 'global'))

/**
 * Replaces the site's files in a staged cluster with copies from the live data directory. Idempotent. See
 * `copySiteFiles` for `options`.
 */
export async function keepSiteFiles(
  dataDir: string,
  staged: string,
  osUser: string | undefined,
  options?: { skipLarge: boolean },
) {
  const obsolete = (await listOwnFiles(staged)).filter((name) => !REQUIRED_FILES.includes(name))
  await copySiteFiles(dataDir, staged, [...new Set([...obsolete, ...(await listOwnFiles(dataDir))])], options)
  await refreshAutoConf(dataDir, staged, osUser)
}

/**
 * Returns notes on the site's preserved files, and on their differences from the backup. Call it before
 * `keepSiteFiles`.
 */
export async function describeSiteFiles(dataDir: string, staged: string): Promise<string[]> {
  const backedUp = await listOwnFiles(staged)
  if (!(await hasCluster(dataDir)))
    return describeFiles(
      'the data directory was lost, so these files come from the backup',
      [...backedUp, AUTO_CONF].sort(),
    )
  const live = await listOwnFiles(dataDir)
  const different: string[] = []
  for (const name of live)
    if (!(await hasSameContents(join(dataDir, name), join(staged, name)).catch(() => false))) different.push(name)
  const readSettings = async (file: string) => stripRecoverySettings(await readFile(file, 'utf8')).trim()
  const settings = await readSettings(join(dataDir, AUTO_CONF)).catch(ifMissing(undefined))
  if (settings === undefined) backedUp.push(AUTO_CONF)
  else live.push(AUTO_CONF)
  if (settings !== undefined && settings !== (await readSettings(join(dirname(staged), RESTORED_SETTINGS))))
    different.push(AUTO_CONF)
  const missing = backedUp.filter((name) => !live.includes(name))
  const isRequired = (name: string) => [...REQUIRED_FILES, AUTO_CONF].includes(name)
  return [
    ...describeFiles("the site's own files were kept", live.sort()),
    ...describeFiles('of the kept files, these differ from the backup', different.sort()),
    ...describeFiles('these files were missing, and come from the backup', missing.filter(isRequired)),
    ...describeFiles(
      'these files are only in the backup, and were not restored',
      missing.filter((name) => !isRequired(name)),
    ),
  ]
}

/** A symbolic link among PostgreSQL's own entries. `target` is its real path, or undefined if that is missing. */
interface DataLink {
  name: string
  text: string
  target: string | undefined
}

/**
 * Lists the links in the first two levels of PostgreSQL's own entries, such as `pg_wal`, `base/pgsql_tmp` and
 * `pg_tblspc/16384`.
 */
async function listDataLinks(dataDir: string): Promise<DataLink[]> {
  const names: string[] = []
  for (const entry of await readdir(dataDir, { withFileTypes: true }).catch(ifMissing([]))) {
    if (!CLUSTER_ENTRIES.has(entry.name)) continue
    if (entry.isSymbolicLink()) names.push(entry.name)
    const children = entry.isDirectory() ? await readdir(join(dataDir, entry.name), { withFileTypes: true }) : []
    names.push(...children.filter((child) => child.isSymbolicLink()).map((child) => join(entry.name, child.name)))
  }
  const inspect = async (name: string) => {
    const path = join(dataDir, name)
    return { name, text: await readlink(path), target: await realpath(path).catch(ifMissing(undefined)) }
  }
  return Promise.all(names.sort().map(inspect))
}

/**
 * Returns true for a directory of temporary files. It has no contents to restore, and its target may be shared, like
 * /tmp.
 */
const isTemporary = (name: string): boolean => ['pgsql_tmp', 'pg_stat_tmp'].includes(basename(name))

/**
 * Throws SOURCE_UNFIT unless each link to PostgreSQL's data leads to a directory of the cluster's owner outside the
 * data directory.
 */
export async function requireReplaceableLinks(dataDir: string): Promise<void> {
  for (const { name, target } of await listDataLinks(dataDir)) {
    if (target === undefined || isTemporary(name)) continue
    const stats = await stat(target)
    const problem =
      (target.startsWith(`${await realpath(dataDir)}/`) && 'is inside the data directory') ||
      (!stats.isDirectory() && 'is not a folder') ||
      (stats.uid !== (await stat(dataDir)).uid && 'has another owner than the data directory')
    if (!problem) continue
    throw errors.sourceUnfit(`Cannot replace ${dataDir}: ${name} links to ${target}, which ${problem}`, {
      object: join(dataDir, name),
      next: "link it to a folder outside the data directory that PostgreSQL's user owns, or restore to a new instance",
    })
  }
}

const isTablespace = (name: string): boolean => name.startsWith('pg_tblspc/')

/**
 * Returns the two places for a directory of a restore on the file system of `target`: next to `target`, and inside it.
 */
const listHoldingDirs = (target: string, suffix: string) =>
  [`${target}.${suffix}`, join(target, `.holdfast.${suffix}`)] as const

/** Returns the part of a staging directory's name that is unique to its attempt: `<recovery point>-<random>`. */
const getAttemptName = (dataDir: string, stagingDir: string): string =>
  basename(stagingDir).slice(basename(dataDir).length + 1)

/**
 * Recreates the links of the live data directory in a stopped, staged cluster. The restored contents move to a holding
 * directory on the file system of each link's target, and the swap moves them into the target. No server may run on the
 * staged cluster afterwards.
 *
 * @returns The links for the swap, and notes on the links that could not be kept.
 * @throws SPACE_SHORT if the file system of a target is too small.
 */
export async function stageLinks(dataDir: string, staged: string, signal: AbortSignal) {
  await requireReplaceableLinks(dataDir)
  const attempt = getAttemptName(dataDir, dirname(staged))
  const links: LinkedDirectory[] = []
  const notes: string[] = []
  for (const { name, text, target } of await listDataLinks(dataDir)) {
    const path = join(staged, name)
    if (isTemporary(name)) {
      await rm(path, { recursive: true, force: true })
      await copyLink(text, path, await lstat(join(dataDir, name)))
    } else if (!(await pathExists(path)))
      notes.push(`the restored cluster has no ${name}; the files in ${text} belong to the old cluster`)
    else if (target === undefined)
      notes.push(`${name} is now a plain folder, because the target of its link, ${text}, is missing`)
    else {
      const place = (await createSibling(target, attempt)) ? 0 : 1
      // Staging never writes into the directory of a live tablespace. The commit warns of a tablespace inside the data
      // directory.
      if (place === 1 && isTablespace(name)) continue
      const holding = listHoldingDirs(target, attempt)[place]
      const kept = listHoldingDirs(target, `before-${attempt}`)[place]
      await moveToHoldingDir(path, holding, signal)
      await copyLink(text, path, await lstat(join(dataDir, name)))
      links.push({ name, text, target, dataPattern: await getDataPattern(name, staged), staged: holding, kept })
    }
  }
  return { links, notes }
}

/**
 * Creates the holding directory next to `target`. Returns false if that place is on another file system, or is not
 * writable.
 */
async function createSibling(target: string, attempt: string): Promise<boolean> {
  if ((await listMountPoints(target)).includes(target)) return false
  return mkdir(listHoldingDirs(target, attempt)[0], { mode: 0o700 }).then(
    () => true,
    () => false,
  )
}

async function moveToHoldingDir(path: string, holding: string, signal: AbortSignal): Promise<void> {
  await mkdir(holding, { recursive: true, mode: 0o700 })
  const stats = await stat(path)
  await copyAttributes(stats, holding)
  if (stats.dev !== (await stat(holding)).dev) {
    const { stdout } = await run({ program: 'du', args: ['--summarize', '--bytes', '--', path] }, { signal })
    await requireFreeSpace(holding, Number.parseInt(stdout, 10), `restore ${basename(path)}`)
  }
  await run({ program: 'mv', args: ['--no-target-directory', '--', path, holding] }, { signal })
  await syncFileSystem(holding)
}

/**
 * Returns the pattern for the entries of a linked directory that belong to the cluster. Other clusters may share a
 * tablespace's location.
 */
async function getDataPattern(name: string, staged: string): Promise<string> {
  if (name === 'pg_wal') return '^([0-9A-F]{8}|archive_status$|summaries$|RECOVERY|xlogtemp)'
  return isTablespace(name) ? `^PG_${await readDataDirVersion(staged)}_` : '^(?!lost\\+found$|\\.holdfast\\.)'
}

/**
 * Removes the holding directories that `stageLinks` created for a staging directory. The directories with old data
 * stay.
 */
export async function removeHoldingDirs(dataDir: string, stagingDir: string): Promise<void> {
  for (const { target } of await listDataLinks(dataDir))
    for (const dir of target === undefined ? [] : listHoldingDirs(target, getAttemptName(dataDir, stagingDir)))
      await rm(dir, { recursive: true, force: true })
}
