/** Reads the control file of a site with pg_controldata, even if fencing has renamed the file to block starts. */
import { chown, copyFile, mkdir, rm, stat } from 'node:fs/promises'
import { join } from 'node:path'
import { errors } from '../core/errors.ts'
import { parseLsn } from '../core/wal/lsns.ts'
import { parseControlData } from '../postgres/programs.ts'
import { run } from '../util/process/run.ts'
import { pathExists } from '../util/filesystem/missing-files.ts'
import { createProcessTempDir } from '../util/filesystem/process-temp-dir.ts'

export interface SiteControlData {
  /** Cluster state, such as `shut down`, `in production` or `in archive recovery`. */
  state: string
  systemId: string
  /** Start of the latest checkpoint record. After a clean shutdown it is the last record in the WAL. */
  checkpointLsn: string
  redoLsn: string
  timeline: number
  /** All values that pg_controldata printed, keyed by their labels. */
  raw: Record<string, string>
}

export const controlFile = (site: { dataDir: string }): string => join(site.dataDir, 'global', 'pg_control')
export const blockedControlFile = (site: { dataDir: string }): string => `${controlFile(site)}.fenced`

/** Returns true if fencing has renamed the control file, so that the server cannot start. */
export async function isStartBlocked(site: { dataDir: string }): Promise<boolean> {
  return !(await pathExists(controlFile(site))) && (await pathExists(blockedControlFile(site)))
}

/**
 * Extracts the values that a failover needs from the output of pg_controldata.
 * @throws INTEGRITY if a required line is missing.
 */
function toSiteControlData(raw: Record<string, string>): SiteControlData {
  const getValue = (label: string): string => {
    const value = raw[label]
    if (value === undefined)
      throw errors.integrity(`pg_controldata has no line "${label}"`, {
        object: label,
        next: 'check that binDir belongs to the version of the cluster',
      })
    return value
  }
  return {
    raw,
    state: getValue('Database cluster state'),
    systemId: getValue('Database system identifier'),
    checkpointLsn: getValue('Latest checkpoint location'),
    redoLsn: getValue("Latest checkpoint's REDO location"),
    timeline: Number(getValue("Latest checkpoint's TimeLineID")),
  }
}

/**
 * Reads the control file of a site's PostgreSQL cluster with pg_controldata, even if the file was renamed to block
 * server starts.
 * @throws NOT_FOUND if the data directory has neither the original nor the renamed control file.
 */
export async function readSiteControlData(site: {
  dataDir: string
  binDir: string
  signal?: AbortSignal
}): Promise<SiteControlData> {
  return withControlFileDir(site, async (dir) => {
    const { stdout } = await run(
      { program: join(site.binDir, 'pg_controldata'), args: ['-D', dir], env: { LC_ALL: 'C' } },
      { signal: site.signal, timeoutMs: 30_000 },
    )
    return toSiteControlData(parseControlData(stdout))
  })
}

/** Returns true if the cluster shut down cleanly before `lsn`, so that it has no WAL after that position. */
export const isShutDownBefore = (control: SiteControlData, lsn: string): boolean =>
  control.state === 'shut down' && parseLsn(control.checkpointLsn) < parseLsn(lsn)

/**
 * Calls `use` with a directory that contains `global/pg_control`, for programs that require this path. Normally this is
 * the data directory. If fencing has renamed the control file, a temporary directory with a copy of the file is used.
 *
 * @throws NOT_FOUND if the data directory has no control file under either name.
 */
export async function withControlFileDir<T>(site: { dataDir: string }, use: (dir: string) => Promise<T>): Promise<T> {
  if (await pathExists(controlFile(site))) return use(site.dataDir)
  if (!(await pathExists(blockedControlFile(site)))) {
    throw errors.notFound(`${site.dataDir} has no PostgreSQL control file`, {
      object: site.dataDir,
      next: 'correct dataDir in holdfast.yaml, or mount its disk',
    })
  }
  const view = await createProcessTempDir('control')
  try {
    await mkdir(join(view, 'global'))
    await copyFile(blockedControlFile(site), controlFile({ dataDir: view }))
    // The programs that read the copy run as the owner of the cluster.
    const { uid, gid } = await stat(site.dataDir)
    if (process.getuid?.() === 0)
      for (const path of [view, join(view, 'global'), controlFile({ dataDir: view })]) await chown(path, uid, gid)
    return await use(view)
  } finally {
    await rm(view, { recursive: true, force: true })
  }
}
