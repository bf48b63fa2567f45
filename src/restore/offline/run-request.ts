/**
 * Runs a restore request without Temporal: finds its repositories, keys and destination, and restores a recovery point
 * there.
 */
import { resolve } from 'node:path'
import { findEventsConfig, getSourceConfig } from '../../config/lookup.ts'
import type { Config } from '../../config/schema.ts'
import {
  resolveServerConnection,
  resolveServerDestination,
  selectDestinationServer,
} from '../../config/server-destination.ts'
import { isDump } from '../../config/sections/sources.ts'
import type { PitrTarget } from '../../contract/inputs.ts'
import { getTraits } from '../../drivers/registry.ts'
import type { RestoreInput } from '../../contract/restore-request.ts'
import { type HoldfastError, errors } from '../../core/errors.ts'
import type { DriverContext } from '../../core/progress.ts'
import type { SqlFormat } from '../../core/points/sql-formats.ts'
import { toWarnings } from '../../core/warnings.ts'
import { toOtherDatabase } from '../../postgres/restore/restore-target.ts'
import { queryValue } from '../../postgres/connection/client.ts'
import { parseConnection } from '../../postgres/connection/conninfo.ts'
import { formatAddress } from '../../postgres/privileges/login-rights.ts'
import { readKeyFile } from '../../repository/key-files.ts'
import { resolveArgumentSecret } from '../../util/settings/secrets.ts'
import type { OpenedServices } from '../../history/opened-services.ts'
import { recordRepair, toRepair } from '../record-repair.ts'
import { includeIfRetired } from '../../config/discovery/retired-sources.ts'
import { findWalConfig, restoreFromWal, warnIfServerIgnoresWal } from './from-wal.ts'
import { type OpenedPoint, type ServerRequest, createServerSteps, createUnpackSteps } from './destinations.ts'
import {
  type OfflineAccess,
  type OfflineRepositories,
  isRepositoryUrl,
  openOfflineRepositories,
} from './repositories.ts'
import { chooseOfflinePoint, restoreDirectly, restoreFromAnyCopy } from './restore.ts'
import { removeOrphanedDirs } from '../../driver-kit/orphaned-dirs.ts'

/**
 * The settings of an offline restore that a worker would take from its configuration. The keys default to the
 * configured keys.
 */
export interface OfflineOptions
  extends DriverContext,
    Partial<Pick<OfflineAccess, 'identityFile' | 'publicKeys' | 'engineSettings'>> {
  /** Writes a dump as an SQL script. */
  format?: SqlFormat
  hasConfig: boolean
  /** Loads the configuration. It may be lost or broken, so this is called only for what the request leaves open. */
  withServices<T>(use: (services: OpenedServices, config: Config) => Promise<T>): Promise<T>
  openServices(config: Config): Promise<OpenedServices>
  /** Receives each limit of the restore before the load begins. */
  onLimit(limit: string): void
}

/** A name cannot contain the characters of a connection string, a URL or a secret reference. */
export const isConnectionString = (server = ''): boolean => /[=:]/.test(server)

/** Returns the INPUT_INVALID error for an offline restore that lacks its source, its repository or its keys. */
export const incompleteOfflineError = (source = 'orders', repository = 'folder:/backups'): HoldfastError =>
  errors.inputInvalid('--offline needs a source, --repository, --identity, --public-key and --into', {
    object: '--offline',
    next: `holdfast restore --offline --repository ${repository} --identity identity.txt --public-key <id=base64> --into /srv/restored ${source}`,
  })

/**
 * Restores a whole recovery point, or a moment of the WAL, in place, to a server, or into the new folder `into`. Here, `repository` can also be
 * a URL, and `server` a connection string. Takes no safety backup, stops no application, and writes no audit record.
 *
 * @returns The ID of the recovery point, the written files, notes, warnings, and in `next` the commands to run, in
 *   order.
 * @throws INPUT_INVALID if the request is incomplete, and the errors of `chooseOfflinePoint` and `restoreDirectly`.
 */
export async function restoreOffline(request: RestoreInput, options: OfflineOptions) {
  const { source, into = '' } = request
  const { format, withServices, signal, onProgress } = options
  const access = await resolveAccess(request, options)
  const database = await resolveDatabase(request, options)
  if (!database && !into)
    throw errors.inputInvalid('--offline needs --into', {
      object: '--offline',
      next: 'add --into with a new folder, or with the database for --server',
    })
  await readKeyFile('identity', access.identityFile)

  // The machine of an offline restore may have no worker that removes what a killed restore has left.
  await removeOrphanedDirs(Object.values(access.config?.sources ?? {}))

  // A replay can take hours, and is of no use if its result cannot be loaded.
  if (database) await queryValue(database.connection, 'select')

  const restore = async (point: OpenedPoint, target?: PitrTarget) => {
    const steps = database
      ? await createServerSteps(database)
      : createUnpackSteps({ into: resolve(into), format, target })
    const restored = { ...(await restoreDirectly(point, steps)), id: point.manifest.id }
    if (steps.destination.kind !== 'in-place') return restored

    // The backups since this recovery point have the data that was just replaced.
    const repair = toRepair(point.manifest, {})
    restored.warnings.push(
      ...(await withServices(({ catalog }, config) => recordRepair({ config, catalog }, source, repair))),
    )
    restored.next.push(`holdfast backup ${source}`)
    return restored
  }

  const repositories = openOfflineRepositories(access)
  const restoreStored = async (isLinked: boolean) => {
    // The end of the WAL of a database is only reached by a replay.
    const target = isLinked && request.target?.endOfLog ? undefined : request.target
    const choice = await chooseOfflinePoint(repositories, { ...request, target })
    const context = { signal, onProgress }
    const restored = await restoreFromAnyCopy(repositories, choice, context, (point) => restore(point, choice.target))
    return { ...restored, notes: choice.note ? [choice.note, ...restored.notes] : restored.notes }
  }
  try {
    const wal = await tryWal(request, { ...options, access, repositories }, restore)
    const { id, files, notes, next, warnings } = wal.restored ?? (await restoreStored(wal.isLinked))
    return { id, files, notes: [...wal.notes, ...notes], next, warnings: [...wal.warnings, ...warnings] }
  } finally {
    repositories.close()
  }
}

/** Restores from the WAL of the source's server, if the request and the state of the database call for that. */
async function tryWal<T>(
  request: RestoreInput,
  options: OfflineOptions & { access: OfflineAccess; repositories: OfflineRepositories },
  restore: (point: OpenedPoint) => Promise<T>,
) {
  const { access, signal, onProgress } = options
  const { config, problem } =
    request.recoveryPoint === 'latest' ? await findWalConfig(access, options.repositories) : {}
  if (!config) {
    const warnings = access.config ? warnIfServerIgnoresWal(access.config, request) : []
    if (request.target) warnings.push(...toWarnings('wal-missing', problem))
    const notes = problem && !request.target ? [problem] : []
    return { restored: undefined, isLinked: problem !== undefined, notes, warnings }
  }

  const services = await options.openServices(config)
  const context = { config, services, signal, onProgress, knowsServer: !isRepositoryUrl(request.repository) }
  const isLinked = getTraits(getSourceConfig(config, request.source)).walSource !== undefined
  return { ...(await restoreFromWal(context, request, restore).finally(() => services.close())), isLinked }
}

async function resolveAccess(
  { source, repository, asOf }: RestoreInput,
  options: OfflineOptions,
): Promise<OfflineAccess> {
  const isUrl = isRepositoryUrl(repository)
  const isComplete = isUrl && options.identityFile && options.publicKeys
  const usesConfig = (repository !== undefined && !isUrl) || (!isComplete && options.hasConfig)
  const config = usesConfig
    ? await options.withServices(async (services, loaded) =>
        isUrl ? loaded : includeIfRetired(services, loaded, source),
      )
    : undefined

  const {
    identityFile = config?.encryption.identityFile,
    publicKeys = config?.signing.publicKeys,
    engineSettings,
  } = options
  if (!(config || isUrl) || !identityFile || !publicKeys)
    throw incompleteOfflineError(source, repository ?? config?.sources[source]?.repository)
  return { source, config, repository, asOf, identityFile, publicKeys, engineSettings }
}

/** Returns the database that a request restores into, or undefined for a folder. */
async function resolveDatabase(
  request: RestoreInput,
  { withServices, onLimit }: OfflineOptions,
): Promise<ServerRequest | undefined> {
  const {
    source,
    server,
    into = '',
    inPlace,
    credentials,
    confirm,
    roles,
    createRoles,
    skipUnrestorable,
    acceptDifferences,
    jobs,
  } = request
  const shared = { source, confirm, onLimit, roles, createRoles, skipUnrestorable, acceptDifferences, jobs }

  // The source's own database is reached with the login for restores.
  if (inPlace)
    return withServices(async ({ liveConnection }, config) => {
      if (!isDump(getSourceConfig(config, source)))
        throw errors.inputInvalid(
          `--in-place and --offline cannot be combined: ${source} is not backed up as a PostgreSQL dump`,
          {
            object: '--in-place',
            next: 'use --offline to restore into a folder, or --in-place to replace live data',
          },
        )
      const live = await liveConnection(source, { credentials })
      const { user = '', dbname: database = user } = parseConnection(live)
      onLimit('an offline restore takes no safety backup, and stops no application')
      return {
        ...shared,
        server: { name: formatAddress(live), database, isSource: true },
        connection: toOtherDatabase(live, database),
        events: findEventsConfig(config, source),
      }
    })
  if (server === undefined) return undefined

  // A connection string always gets a copy.
  if (isConnectionString(server)) {
    const connection = await selectDestinationServer(await resolveArgumentSecret(server))
    return { ...shared, connection, server: { name: formatAddress(connection), database: into, isSource: false } }
  }

  // A configured name means the same as in a workflow.
  return withServices(async ({ liveConnection }, config) => {
    const { destination, roles: configured } = await resolveServerDestination(
      { config, liveConnection },
      { source, server, into },
    )
    if (destination.isSource)
      onLimit(
        `${into} on ${server} is the live database of ${source}, so this is a restore in place, without a safety backup`,
      )
    return {
      ...shared,
      connection: await resolveServerConnection(config, server),
      server: destination,
      events: findEventsConfig(config, source),
      roles: { ...configured, ...roles },
    }
  })
}
