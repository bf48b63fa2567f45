/** Restores one source for `recover`, and points its configuration at the restored data. */
import { mkdir, readdir } from 'node:fs/promises'
import { dirname, join, resolve } from 'node:path'
import { findEventsConfig, getSourceConfig } from '../../config/lookup.ts'
import { type Config, type SourceConfig, isDump, isFolder } from '../../config/schema.ts'
import { selectDestinationServer } from '../../config/server-destination.ts'
import type { PointSummary } from '../../core/records/schemas.ts'
import { resolveArgumentSecret } from '../../util/settings/secrets.ts'
import { errors, HoldfastError, hasErrorCode, ignoreErrno, messageOf } from '../../core/errors.ts'
import type { DriverContext } from '../../core/progress.ts'
import type { Warning } from '../../core/warnings.ts'
import { readRecordedSource } from '../../postgres/dump/database-info.ts'
import { hasTable } from '../../postgres/restore/require-complete.ts'
import { describeMissingPasswords, formatMissingPassword } from '../../postgres/load/roles-and-database.ts'
import { identifyDatabase } from '../../postgres/restore/restore-target.ts'
import { loadDriver } from '../../drivers/registry.ts'
import { queryValue, withDatabase } from '../../postgres/connection/client.ts'
import { formatAddress, readLoginRights } from '../../postgres/privileges/login-rights.ts'
import type { OpenedServices } from '../../history/opened-services.ts'
import type { ReplayPlan } from '../../contract/wal-recovery.ts'
import type { ResolvedPoint } from '../choose-point.ts'
import type { RecoveredPoint } from '../offline/from-wal.ts'
import type { OfflineRepositories } from '../offline/repositories.ts'
import { restoreDirectly, restoreFromAnyCopy, type chooseOfflinePoint } from '../offline/restore.ts'
import {
  createDriverFolderSteps,
  createServerSteps,
  createUnpackSteps,
  type OpenedPoint,
} from '../offline/destinations.ts'
import { withCreatedRoles } from './created-roles.ts'
import { resumeSchedules } from './recover-databases.ts'
import { recoverLogins } from './recover-logins.ts'
import type { RecoveredConfig } from './unpack.ts'

/** The installation that a kit was unpacked to. `config` is its state before this run of `recover`. */
export interface RecoveredInstallation {
  config: Config
  services: OpenedServices
  recovered: RecoveredConfig
}

/** A source, and the recovery point that was chosen for it. */
export interface PlannedSource {
  name: string
  /** The sources that must be restored first. */
  after: string[]
  /** The ID of the recovery point, if the user or a set has named one. */
  id?: string
  repositories: OfflineRepositories
  /** Absent if no readable repository has a recovery point, or if the choice has failed with `error`. */
  choice?: Awaited<ReturnType<typeof chooseOfflinePoint>>
  error?: unknown
  point?: PointSummary
  /** The names of the repositories that have `point`. */
  holders: string[]
  /** Set if the database is recovered from the WAL of its server. `point` is then the dump before that moment. */
  replay?: ReplayPlan
  /** With `replay`: true if a verification has replayed that WAL. */
  isVerified?: boolean
  /** Set if all its dumps are from discarded writes: the ID of the newest one. */
  discardedDumpId?: string
  /** The warnings about its route. */
  warnings?: Warning[]
  /** True if the source streams the WAL of other sources, and needs no restore once they are back. */
  followsDatabases?: boolean
}

/** The user's choices for all sources. */
export interface RecoveryOptions extends DriverContext {
  /** A connection string, a folder, `keep` or `skip`, by source. */
  targets: ReadonlyMap<string, string>
  /** The connection string of the server for the databases that only a replay finds. */
  server?: string
  skipUnrestorable?: boolean
  /** Maps roles of the backups to the roles of the server that get their objects. */
  roles?: Record<string, string>
  /** The tables whose rows may differ from the backup. They may belong to any source. */
  acceptDifferences?: readonly string[]
}

/** Returns true if a target names a place for the data. */
export const isLoaded = (target: string | undefined): boolean => ![undefined, 'keep', 'skip'].includes(target)

interface SourceRecovery extends RecoveredInstallation, PlannedSource, RecoveryOptions {
  /** The entry of `targets` for this source. */
  target?: string
  /** A source that must be restored first, and was not. */
  blocker?: string
  /** The dump that was recovered for `replay`. */
  fromWal?: RecoveredPoint
}

/**
 * The outcome of `recover` for one source. `unpacked` means that the data is in a folder, and the user must load it.
 */
export interface SourceOutcome {
  source: string
  state: 'restored' | 'unpacked' | 'kept' | 'skipped' | 'failed'
  summary: string
  warnings: Warning[]
  notes: string[]
  /** True if the sources that depend on this one must wait. */
  isBlocking?: boolean
}

/** `isLive` is true if the configuration now names the restored data, so that schedules may back it up. */
type RestoredSource = Pick<SourceOutcome, 'state' | 'warnings' | 'notes'> & { location: string; isLive: boolean }

/** Restores a source without replacing any data. A failure is returned, not thrown. */
export async function recoverSource(job: SourceRecovery): Promise<SourceOutcome> {
  const { name: source, choice, target, recovered } = job
  const end = (state: SourceOutcome['state'], summary: string, next?: string): SourceOutcome => {
    const warnings = state === 'failed' ? (job.warnings ?? []) : []
    return { source, state, summary, warnings, notes: next ? [`next: ${next}`] : [], isBlocking: state !== 'kept' }
  }
  const fail = (error: unknown) =>
    end(
      'failed',
      `FAILED: ${messageOf(error)}`,
      error instanceof HoldfastError ? error.next : 'fix that, and repeat this command',
    )
  if (target === 'keep') return resumeSchedules(recovered, job.config, source).then(() => end('kept', 'kept as it is'))
  if (target === 'skip')
    return end('skipped', 'skipped', `to restore it, repeat this command without --to ${source}=skip`)
  if (hasErrorCode(job.error, 'NOT_FOUND') && job.error.details['isAbsent'])
    return end('skipped', `skipped, because ${job.error.message}`, job.error.next)
  if (job.error) return fail(job.error)
  if (!choice && !job.replay) {
    const next = job.id
      ? `list its recovery points in the recovered folder: holdfast point list ${source}`
      : `if you have another copy of the repository, add --repository ${job.repositories.own}=FOLDER. To go on without its data, add --to ${source}=keep`
    return end('failed', `FAILED: no readable repository has ${job.id ?? 'a recovery point of it'}`, next)
  }
  if (job.blocker)
    return end('skipped', `skipped, because ${job.blocker} must be restored first`, 'then repeat this command')
  if (target === undefined && isDump(getSourceConfig(job.config, source)))
    return end(
      'skipped',
      'skipped, because no server was named',
      "add --server 'host=HOST user=ADMIN', with the password in PGPASSWORD",
    )
  try {
    const context = { signal: job.signal, onProgress: job.onProgress }
    const { fromWal } = job
    const restored = fromWal
      ? { ...(await restoreFrom(job, { ...fromWal.point, context })), repository: undefined }
      : await restoreFromAnyCopy(job.repositories, choice as ResolvedPoint, context, (point) => restoreFrom(job, point))
    const { state, location, repository, isLive } = restored
    if (isLive) await resumeSchedules(recovered, job.config, source)

    const origin = fromWal ? `the state of ${fromWal.outcome.dataTime}` : `${choice?.id} from ${repository}`
    const warnings = [...(job.warnings ?? []), ...(fromWal?.warnings ?? []), ...restored.warnings]
    const notes = [(fromWal ?? choice)?.note ?? [], restored.notes].flat()
    return { source, state, summary: `${state} ${origin} into ${location}`, warnings, notes }
  } catch (error) {
    if (job.signal.aborted) throw error
    return fail(error)
  }
}

async function restoreFrom(job: SourceRecovery, point: OpenedPoint): Promise<RestoredSource> {
  const { name, config } = job
  const source = getSourceConfig(config, name)
  if (isDump(source)) return restoreDatabase(job, point)
  const into = resolve(job.target ?? join(dirname(job.recovered.file), 'restored-data', name))
  await mkdir(dirname(into), { recursive: true })
  if (isFolder(source)) return restoreFolder(job, point, source, into)

  // Any other source is only unpacked.
  const { warnings, next } = await restoreDirectly(point, createUnpackSteps({ into, target: job.choice?.target }))
  const inPlace = `Or start Holdfast, and restore into an empty system: holdfast restore ${name} ${point.manifest.id} --in-place --no-safety-backup`
  const notes = (await loadDriver(source)).inPlace ? [...next, `# ${inPlace}`] : next
  return { state: 'unpacked', location: into, warnings, notes, isLive: false }
}

const existsError = (name: string, location: string) =>
  errors.inputInvalid(`Cannot restore into ${location}: it is not empty, and nothing was changed`, {
    object: location,
    next: `choose another target with --to ${name}=TARGET. If the source is intact, add --to ${name}=keep`,
  })

async function restoreFolder(
  { name, target, recovered, services }: SourceRecovery,
  point: OpenedPoint,
  source: Extract<SourceConfig, { driver: 'files' }>,
  into: string,
): Promise<RestoredSource> {
  if ((await readdir(into).catch(ignoreErrno('ENOENT')))?.length) throw existsError(name, into)
  const { warnings, notes } = await restoreDirectly(point, createDriverFolderSteps(await services.driver(name), into))

  // The source that backs up Holdfast's own folder continues with the new folder.
  const isOwnFolder = source.root === dirname(recovered.file)
  const isLive = isOwnFolder || target !== undefined
  if (isLive && !isOwnFolder) await recovered.set(['sources', name, 'root'], into)
  if (!isLive) notes.push(`next: move the files to ${source.root}, and repeat this command with --to ${name}=keep`)
  return { state: 'restored', location: into, warnings, notes, isLive }
}

/**
 * Returns the connection string of the server that is to get a database.
 *
 * @throws SOURCE_UNREACHABLE if the login fails.
 */
export async function connectToTarget(target = ''): Promise<string> {
  const connection = await selectDestinationServer(await resolveArgumentSecret(target))
  await queryValue(connection, 'select')
  return connection
}

const HAS_OBJECTS_SQL =
  'select exists (select from pg_class where oid >= 16384) or exists (select from pg_largeobject_metadata)'

/**
 * Restores a dump under its original name, with its roles. An existing database must be empty; it is kept under another
 * name.
 */
async function restoreDatabase(job: SourceRecovery, point: OpenedPoint): Promise<RestoredSource> {
  const { name: source, skipUnrestorable } = job
  const { manifest, artifacts } = point
  const connection = await connectToTarget(job.target)
  const { name: database, roles } = readRecordedSource(manifest).database
  const server = { name: formatAddress(connection), database, isSource: true }
  const location = `${server.name}/${database}`

  // An empty database needs no person's confirmation. Many providers create one with the server.
  const existing = await identifyDatabase({ connection, options: { server } })
  if (!existing.isMissing && (await queryValue<boolean>(withDatabase(connection, database), HAS_OBJECTS_SQL)))
    throw existsError(source, location)

  const acceptDifferences = job.acceptDifferences?.filter((table) => hasTable(manifest, table))
  const request = { source, connection, server, confirm: existing.fingerprint, skipUnrestorable, acceptDifferences }
  const events = findEventsConfig(job.config, source)
  const { restored, logins, passwordNotes } = await withCreatedRoles(
    { folder: dirname(job.recovered.file), connection, wanted: roles },
    async (existingRoles) => ({
      restored: await restoreDirectly(
        point,
        await createServerSteps({ ...request, events, roles: job.roles, isEmpty: true }),
      ),
      logins: await recoverLogins({ ...job, server: connection, existingRoles, manifest, artifacts }),
      // The restore knows only the roles that it has created itself, and not the roles that an earlier attempt created.
      passwordNotes: await describeMissingPasswords(
        point,
        (await readLoginRights(connection)).roles.filter((role) => !existingRoles.includes(role)),
      ),
    }),
  )

  // A role that gets its password from the configuration needs no advice about a missing one.
  const obsolete = logins.rolesWithPassword.map(formatMissingPassword)
  const notes = [
    ...[...new Set([...restored.notes, ...passwordNotes]), ...restored.next].filter((note) => !obsolete.includes(note)),
    ...logins.rolesWithPassword.map(
      (role) => `the role ${role} got the password that Holdfast's configuration has for it`,
    ),
  ]
  return {
    state: 'restored',
    location,
    warnings: [...restored.warnings, ...logins.warnings],
    notes,
    isLive: logins.isReconnected,
  }
}
