/** The steps that write a recovery point to a server or a folder, for restores that run without Temporal. */
import { mkdir, rm } from 'node:fs/promises'
import type { ServerDestination } from '../../contract/instances.ts'
import { type RestoreDestination, type RestoreSteps, toServerDestination } from '../../contract/restore-sequence.ts'
import { amendError, errors, hasErrorCode } from '../../core/errors.ts'
import { findUnacceptedLoss } from '../../contract/wal-recovery.ts'
import { findEmptiedTables, omissionWarnings } from '../../core/points/omissions.ts'
import { createSilentContext, type DriverContext } from '../../core/progress.ts'
import { quoteShellArg } from '../../core/shell.ts'
import { attributeWarnings, type Warning } from '../../core/warnings.ts'
import { restoreFiles, type OfflineTarget } from '../download/plain-files.ts'
import { formatCondition } from '../../driver-kit/confirm-in-place.ts'
import type { DriverRestoreOptions, ReplayStopTarget } from '../../driver-kit/job.ts'
import { type EventsConfig, logicalSource } from '../../postgres/dump-config.ts'
import { warnAboutMissingConfiguration } from '../../drivers/postgres-physical/external-configuration.ts'
import { openSource, type Source } from '../../drivers/source.ts'
import { resolveSecret } from '../../util/settings/secrets.ts'
import { restoreCluster, type OfflinePoint } from './pgbackrest-cluster.ts'
import { loadDriver } from '../../drivers/registry.ts'
import { nameProcessTempDir } from '../../util/filesystem/process-temp-dir.ts'

/** A selected recovery point, ready to be read. */
export interface OpenedPoint extends OfflinePoint {
  context: DriverContext
}

/** The result of a step that writes data. */
interface WrittenData {
  /** The files or the database that were written. */
  files?: string[]
  /** The commands to run afterwards, in order. */
  next?: string[]
  notes?: string[]
  warnings?: Warning[]
  /** The value by which the driver recognizes the staged data. */
  staged?: unknown
}

/** A destination, and the steps of the restore sequence that depend on it. */
export interface DestinationSteps
  extends Pick<RestoreSteps<OpenedPoint, WrittenData, WrittenData>, 'check' | 'stage' | 'commit' | 'rollBack'> {
  destination: RestoreDestination
}

/** A database on a PostgreSQL server, and the options of its restore. */
export interface ServerRequest
  extends Pick<DriverRestoreOptions, 'roles' | 'createRoles' | 'skipUnrestorable' | 'acceptDifferences' | 'jobs'> {
  source: string
  /** A libpq connection string to any database of the server, with its password. */
  connection: string
  server: ServerDestination
  /** The fingerprint of the database to replace, if it exists. */
  confirm?: string
  /** True if the database to replace is known to have no objects. */
  isEmpty?: boolean
  /** The settings of an event store, whose numbering must continue after that of the replaced database. */
  events?: EventsConfig
  /** Receives each limit of the restore before the load begins. */
  onLimit?(limit: string): void
}

/**
 * Returns the steps that load a dump into a database. They need no settings of the source, which may not fit this
 * machine. `check` throws CONFIRM_MISMATCH if the database exists and `confirm` is not its fingerprint, and
 * NOT_READY if the restore would empty unlogged tables that `acceptDifferences` does not name.
 */
export async function createServerSteps({
  source,
  connection,
  confirm: given,
  onLimit,
  isEmpty,
  events,
  ...options
}: ServerRequest): Promise<DestinationSteps> {
  // The load reads only settings that have defaults. The schema requires the other two.
  const config = logicalSource.parse({
    driver: 'postgres-logical',
    connection: options.server.name,
    repository: 'offline',
    events,
  })
  const inPlace = openSource(await loadDriver(config), { source, config, connection, secret: resolveSecret })
    .inPlace as NonNullable<Source['inPlace']>
  const dir = nameProcessTempDir('offline')
  let confirm = given ?? ''
  let name = ''
  return {
    destination: toServerDestination(options.server),
    async check(point) {
      if (point.manifest.driver !== config.driver)
        throw errors.inputInvalid(`Cannot restore ${source} to a server: it is not a PostgreSQL dump`, {
          object: source,
          next: 'leave --server out',
        })
      const { target, limits = [] } = await inPlace.preview({ ...point, options })
      for (const limit of limits) onLimit?.(limit)
      name = target.name

      // A missing database has no data to lose, and so needs no confirmation.
      if (given === undefined && target.isMissing) confirm = target.fingerprint
      await inPlace.check({ ...point, options }, confirm).catch((error: unknown) => {
        if (!hasErrorCode(error, 'CONFIRM_MISMATCH')) throw error
        const message = `Nothing was changed. ${given ? 'The confirmation is wrong for' : 'This restore would replace'} ${name}`
        throw amendError(error, {
          message,
          next: `if ${formatCondition(target)}, add --confirm ${quoteShellArg(target.fingerprint)}`,
        })
      })

      const isReplaced = options.server.isSource && !target.isMissing && !isEmpty
      const loss = findUnacceptedLoss(isReplaced ? findEmptiedTables(point.manifest) : undefined, options, (tables) =>
        ['repeat the command with', ...tables.map((table) => `--accept-difference ${quoteShellArg(table)}`)].join(' '),
      )
      if (loss) throw errors.notReady(loss.message, { object: point.manifest.id, next: loss.next })
      return point
    },
    stage: async (point) => ({ ...(await inPlace.stage({ ...point, options, dir })), files: [`into ${name}`] }),
    commit: (point, { staged }) => inPlace.commit({ ...point, options, dir }, confirm, staged),
    // The rollback must also run after an interrupt.
    rollBack: (point) => inPlace.rollback({ ...point, options, dir, context: createSilentContext() }),
  }
}

/**
 * Returns the steps with which a driver restores a lost source into a new or empty folder. The driver removes its own
 * partial data.
 */
export function createDriverFolderSteps(driver: Source, path: string): DestinationSteps {
  const dir = nameProcessTempDir('offline')
  return {
    destination: { kind: 'folder', path },
    async stage({ context, manifest, artifacts }) {
      const request = { dir, options: { into: path }, isSourceLost: true }
      const { notes, warnings = [] } = await driver.restore(context, manifest, artifacts, request)
      await driver.destroy({ dir })
      return {
        notes,
        warnings: [...warnings, ...attributeWarnings('from the backup', omissionWarnings(manifest.omissions))],
      }
    },
    rollBack: () => driver.destroy({ dir }),
  }
}

/** A new folder, and the options of the files that it receives. */
interface UnpackRequest extends Pick<OfflineTarget, 'into' | 'format'> {
  /** The position at which a cluster stops its replay. */
  target?: ReplayStopTarget
}

/**
 * Returns the steps that write the decrypted files of a recovery point to a new folder. `next` has the commands that
 * load them.
 */
export function createUnpackSteps(request: UnpackRequest): DestinationSteps {
  const { into } = request
  let isCreated = false
  return {
    destination: { kind: 'folder', path: into },
    async stage(point) {
      await mkdir(into, { mode: 0o700 }).catch((cause: NodeJS.ErrnoException) => {
        const reason = cause.code === 'EEXIST' ? 'it already exists' : cause.message
        throw errors.inputInvalid(`Cannot create ${into}: ${reason}`, {
          object: into,
          next: 'name a new folder with --into',
          cause,
        })
      })
      isCreated = true
      return unpackPoint(point, request).catch((error: unknown) => {
        if (!hasErrorCode(error, 'NOT_FOUND')) throw error
        const { source, id } = point.manifest
        throw errors.integrity(`Cannot restore ${source} ${id}: ${error.message}`, {
          object: error.object,
          cause: error,
        })
      })
    },
    // A folder that existed before belongs to the user.
    rollBack: async () => isCreated && rm(into, { recursive: true, force: true, maxRetries: 5 }),
  }
}

async function unpackPoint(point: OpenedPoint, request: UnpackRequest): Promise<WrittenData> {
  const { manifest, artifacts } = point
  const options = { ...request, ...point.context }
  // The data of a pgBackRest backup is not in Holdfast's repository.
  const written: WrittenData = await (manifest.reference && !request.format
    ? restoreCluster(point, options)
    : restoreFiles(manifest, artifacts, options))
  const ofBackup = attributeWarnings('from the backup', [
    ...manifest.warnings,
    ...omissionWarnings(manifest.omissions),
    ...warnAboutMissingConfiguration(manifest),
  ])
  return { ...written, warnings: [...(written.warnings ?? []), ...ofBackup] }
}
