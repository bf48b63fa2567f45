/**
 * Takes a backup with pgBackRest, and removes orphans: backups whose run failed or was cancelled before it published a
 * recovery point.
 *
 * An orphan would otherwise never expire, its WAL would be retained, and later incremental backups would depend on it.
 */
import { hash } from 'node:crypto'
import { readdir } from 'node:fs/promises'
import { tmpdir } from 'node:os'
import { join } from 'node:path'
import { hasErrorCode } from '../../../core/errors.ts'
import type { DriverContext } from '../../../core/progress.ts'
import type { Artifact } from '../../../core/records/schemas.ts'
import { parseConnection, withClient } from '../../../postgres/connection/client.ts'
import { makeScratchFolder, resolvePostgresUser } from '../../../postgres/instance/isolated-instance.ts'
import { buildNoTimeoutOptions, watchSessions } from '../../../postgres/connection/session-settings.ts'
import { until } from '../../../util/concurrency/wait.ts'
import type { ArtifactSink } from '../../../repository/stream/artifact-sink.ts'
import type { Job } from '../../../driver-kit/job.ts'
import type { BackupOutput } from '../../../core/records/driver-results.ts'
import { removeMarkedDir } from '../../../driver-kit/scratch-dir.ts'
import { listSegmentsToRestorePoint, storeBundledWal } from '../bundled-wal.ts'
import type { PgbackrestConfig } from '../config.ts'
import type { PhysicalBackupJob } from '../engine.ts'
import { markBackupEnd } from '../backup-end-barrier.ts'
import type { BackupType, StanzaBackup } from './client.ts'
import { getPublicRepoOptions } from './config-file.ts'
import { openStanza, type Stanza } from './stanza.ts'
import { getRequestedMethod } from '../../../core/points/ids.ts'
import { isInHistory } from '../../../core/points/forked-history.ts'
import { toWarnings, type Warning } from '../../../core/warnings.ts'

type PgbackrestJob = PhysicalBackupJob<PgbackrestConfig>

/** How long a retry waits for the pgBackRest process of an earlier attempt to exit. */
const EARLIER_ATTEMPT_TIMEOUT_MS = 600_000
/**
 * How long the clean-up of a failed backup waits for pgBackRest to exit. Shorter than the timeout of the clean-up
 * activity.
 */
const DISCARD_TIMEOUT_MS = 240_000

/** Takes the backup, writes a restore point after it, and describes both for the manifest. */
export async function backup(job: PgbackrestJob): Promise<BackupOutput> {
  const stanza = openStanza(job.config)
  // pgBackRest is silent while the server runs the checkpoint at the start of a backup.
  const { taken, isReused, warnings } = await watchSessions(
    job.connection,
    'pgBackRest [backup]',
    takeOrReuseBackup(job, stanza),
  )
  // pgBackRest never expires its last full backup. After this backup, an orphaned full backup may have become
  // removable.
  for (const { label, isOrphan } of (await stanza.info()).backups)
    if (isOrphan && !(await tryExpire(stanza, label)))
      warnings.push({
        id: 'leftover',
        message: `the backup ${label} belongs to no recovery point, but pgBackRest still needs it`,
      })
  const mark = await markBackupEnd(job, stanza, isReused || job.request.attempt > 1)
  job.onProgress({ phase: 'describe' })
  const output = await describeBackup(job, stanza, taken, job.sink)
  // pgBackRest itself retains the WAL up to the end of the backup.
  const { restorePoint, lsn } = mark.position
  const segments = restorePoint ? listSegmentsToRestorePoint(taken.walStop, lsn, await stanza.segmentBytes()) : []
  const wal = await storeWal(job, stanza, segments)
  return {
    ...output,
    artifacts: [...output.artifacts, ...wal],
    consistency: { ...output.consistency, ...mark.position },
    content: mark.content,
    storedBytes: wal.reduce((sum, { storedBytes }) => sum + storedBytes, taken.addedBytes),
    warnings: [...warnings, ...mark.warnings, ...listPageWarnings(taken)],
  }
}

/**
 * Takes the pgBackRest backup for a recovery point. If an earlier attempt already took a backup annotated with the same
 * recovery point ID, reuses that backup.
 */
async function takeOrReuseBackup(job: PgbackrestJob, stanza: Stanza) {
  const { id, kind, attempt, recordedLabels } = job.request
  if (attempt > 1) await awaitIdle(stanza, job, EARLIER_ATTEMPT_TIMEOUT_MS)
  const { backups } = await stanza.info()
  const requested: BackupType = getRequestedMethod(kind) ?? 'full'
  const earlier = backups.find(({ pointId, isOrphan }) => pointId === id && !isOrphan)
  const unprotected = earlier ? undefined : findUnprotectedBase(backups, requested, recordedLabels)
  const abandoned = earlier ? undefined : findAbandonedBase(backups, requested, job)
  const sessionOptions = await withClient(job.connection, {}, buildNoTimeoutOptions)
  const taken =
    earlier ??
    (await stanza.backup((unprotected ?? abandoned) === undefined ? requested : 'full', id, job, sessionOptions))
  const reason =
    unprotected === undefined
      ? abandoned === undefined
        ? 'because there was no full backup to build on'
        : `which would depend on ${abandoned}, a backup on an abandoned timeline`
      : `which would depend on ${unprotected}, a backup without a recovery point of this source`
  const warnings =
    taken.type === requested
      ? []
      : toWarnings('base-unusable', `a ${taken.type} backup was taken instead of ${requested}, ${reason}`)
  return { taken, isReused: earlier !== undefined, warnings }
}

/**
 * Checks the chain of backups that a new incremental or differential backup would depend on. Returns the first label in
 * the chain that is missing from `known`, Holdfast's list of backups. Holdfast does not protect unknown backups from
 * deletion.
 */
function findUnprotectedBase(
  backups: readonly StanzaBackup[],
  requested: BackupType,
  known: readonly string[] | undefined,
) {
  const base = findBase(backups, requested)
  return known && base && [...base.needs, base.label].find((label) => !known.includes(label))
}

/**
 * Returns the label of the backup that pgBackRest would build on, if it is abandoned or outside the history of this
 * server.
 */
function findAbandonedBase(
  backups: readonly StanzaBackup[],
  requested: BackupType,
  { request, position }: PgbackrestJob,
) {
  const base = findBase(backups, requested)
  if (!base) return undefined
  const isForeign =
    position?.systemId === base.systemId && !isInHistory({ timeline: base.timeline, lsn: base.lsnStop }, position)
  return isForeign || request.abandonedLabels?.includes(base.label) ? base.label : undefined
}

const findBase = (backups: readonly StanzaBackup[], requested: BackupType) =>
  requested === 'full' ? undefined : backups.findLast(({ type }) => requested === 'incremental' || type === 'full')

async function awaitIdle(stanza: Stanza, { signal, onProgress }: DriverContext, timeoutMs: number): Promise<void> {
  const isIdle = async () => {
    onProgress({ phase: 'wait for pgBackRest' })
    return !(await stanza.info()).busy
  }
  await until(isIdle, { timeoutMs, everyMs: 500, label: `the running backup of the stanza ${stanza.name}`, signal })
}

/** Returns a warning if pgBackRest found pages with a wrong checksum. */
export const listPageWarnings = ({ pageErrors, label }: StanzaBackup): Warning[] =>
  pageErrors
    ? toWarnings(
        'source-damaged',
        `some pages of the database are damaged. To list them: pgbackrest info --set=${label}`,
      )
    : []

/**
 * Returns the manifest fields for a pgBackRest backup. Also stores the passphrase of an encrypted repository, so that a
 * new host can restore the backup.
 */
export async function describeBackup(
  job: Job<PgbackrestConfig>,
  stanza: Stanza,
  taken: StanzaBackup,
  sink: ArtifactSink,
) {
  const { label, type, walStart, walStop, needs, lsnStop, stoppedAt, timeline, systemId } = taken
  const settings = await stanza.settings()
  const passphrase = settings['repo1-cipher-pass']
  const artifact = { part: 'passphrase', role: 'passphrase', required: true }
  const repository = getPublicRepoOptions(settings)
  const { user: role = 'postgres', dbname: database = role } = parseConnection(job.connection)
  const location = { engine: 'pgbackrest' as const, stanza: stanza.name, repoPath: repository['repo1-path'] ?? '' }
  // The manifest format does not require these fields. They allow a restore on a host that has no configuration for the
  // source.
  const standalone = { lsnStop, stoppedAt, segmentBytes: await stanza.segmentBytes(), repository, role, database }
  const manifestDigest = await stanza.manifestDigest(label)
  return {
    artifacts: passphrase === undefined ? [] : [await sink.storeBytes({ ...artifact, bytes: Buffer.from(passphrase) })],
    reference: { ...location, label, type, walStart, walStop, dependsOn: needs, manifestDigest, ...standalone },
    consistency: { time: stoppedAt, lsn: lsnStop, timeline, systemId },
    sizeBytes: taken.sizeBytes,
    storedBytes: taken.addedBytes,
    fileCount: await stanza.fileCount(label),
  }
}

const walDirPrefix = ({ stanza, pgbackrestConfig }: PgbackrestConfig, id: string) =>
  // Two sources on one host can have the same stanza name, and start in the same second.
  `holdfast-wal-${stanza}-${id}-${hash('sha256', pgbackrestConfig).slice(0, 8)}-`

async function storeWal(job: PgbackrestJob, stanza: Stanza, segments: string[]): Promise<Artifact[]> {
  const { config, request } = job
  if (segments.length === 0) return []
  await removeWalDirs(config, request.id)
  const dir = join(config.scratchDir ?? tmpdir(), `${walDirPrefix(config, request.id)}${request.attempt}`)
  await makeScratchFolder(dir, config.osUser)
  return storeBundledWal(job, stanza, segments, { dir, user: resolvePostgresUser(config.osUser) }).finally(() =>
    removeMarkedDir(dir),
  )
}

/** Removes the scratch directories that killed attempts left behind. */
async function removeWalDirs(config: PgbackrestConfig, id: string): Promise<void> {
  const root = config.scratchDir ?? tmpdir()
  for (const name of await readdir(root).catch(() => []))
    if (name.startsWith(walDirPrefix(config, id))) await removeMarkedDir(join(root, name))
}

/**
 * Removes the pgBackRest backups that were taken for the recovery point `id`. A backup that cannot be removed yet is
 * marked for removal by a later run.
 *
 * @param published - The pgBackRest labels of the backups to keep.
 */
export async function discardBackups(
  job: Job<PgbackrestConfig>,
  id: string,
  published: readonly string[],
): Promise<void> {
  const stanza = openStanza(job.config)
  await removeWalDirs(job.config, id)
  await awaitIdle(stanza, job, DISCARD_TIMEOUT_MS)
  for (const { label, pointId } of (await stanza.info()).backups)
    if (pointId === id && !published.includes(label) && !(await tryExpire(stanza, label)))
      await stanza.markOrphan(label)
}

async function tryExpire(stanza: Stanza, label: string): Promise<boolean> {
  try {
    await stanza.expire(label)
    return true
  } catch (error) {
    if (hasErrorCode(error, 'POINT_PROTECTED')) return false
    throw error
  }
}
