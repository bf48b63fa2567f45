/** Restores one source for `recover`, and points its configuration at the restored data. */
import { mkdir, readdir } from 'node:fs/promises'
import { dirname, join, resolve } from 'node:path'
import { getSourceConfig } from '../../config/lookup.ts'
import { type Config, type SourceConfig, isDump, isFolder } from '../../config/schema.ts'
import { resolveArgumentSecret } from '../../schema/secrets.ts'
import { errors, FALLBACK_ERROR_CODES, HoldfastError, ignoreErrno, messageOf } from '../../core/errors.ts'
import type { DriverContext } from '../../core/progress.ts'
import type { Manifest } from '../../core/records.ts'
import { toWarnings, type Warning } from '../../core/warnings.ts'
import { readRecordedSource } from '../../drivers/postgres-logical/database-info.ts'
import { hasTable } from '../../drivers/postgres-logical/require-complete.ts'
import { formatMissingPassword } from '../../drivers/postgres-logical/load/roles-and-database.ts'
import { identifyDatabase } from '../../drivers/postgres-logical/restore-target.ts'
import { loadDriver } from '../../drivers/registry.ts'
import { formatConnection, parseConnection, queryColumn, queryValue, selectServer, withDatabase } from '../../postgres/client.ts'
import { formatAddress } from '../../postgres/login-rights.ts'
import { type ArtifactSource, createArtifactSource } from '../../repository/stream/artifact-source.ts'
import { tryRepositories } from '../../repository/try-repositories.ts'
import type { OpenedServices } from '../../status/opened-services.ts'
import { readOfflineDefaults, restoreDirectly } from '../offline/restore.ts'
import { createDriverFolderSteps, createServerSteps, createUnpackSteps, type DestinationSteps } from '../offline/destinations.ts'
import { resumeSchedules } from './recover-databases.ts'
import { recoverLogins } from './recover-logins.ts'
import type { RecoveredConfig } from './unpack.ts'

interface SourceRecovery extends DriverContext {
  name: string
  /** The ID of the recovery point, if the user or a set has named one. */
  id?: string
  point?: { id: string }
  /** The repositories that have `point`, in the order to try them. */
  repositories: string[]
  warnings: Warning[]
  /** A connection string, a folder, `keep` or `skip`. */
  target?: string
  /** The targets of all sources, by name. */
  targets: ReadonlyMap<string, string>
  skipUnrestorable?: boolean
  /** The tables whose rows may differ from the backup. They may belong to any source. */
  acceptDifferences?: readonly string[]
  /** A source that must be restored first, and was not. */
  blocker?: string
  config: Config
  services: OpenedServices
  recovered: RecoveredConfig
}

/** The outcome of `recover` for one source. `unpacked` means that the data is in a folder, and the user must load it. */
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
  const { name: source, point, target, recovered } = job
  const end = (state: SourceOutcome['state'], summary: string, next?: string): SourceOutcome => {
    return { source, state, summary, warnings: [], notes: next ? [`next: ${next}`] : [], isBlocking: state !== 'kept' }
  }
  if (target === 'keep') return resumeSchedules(recovered, job.config, source).then(() => end('kept', 'kept as it is'))
  if (target === 'skip') return end('skipped', 'skipped')
  if (!point) {
    const next = job.id && `list its recovery points in the recovered folder: holdfast point list ${source}`
    return end('failed', `FAILED: no readable repository has ${job.id ?? 'a recovery point of it'}`, next)
  }
  if (job.blocker) return end('skipped', `skipped, because ${job.blocker} must be restored first`)
  if (target === undefined && isDump(getSourceConfig(job.config, source)))
    return end('skipped', 'skipped, because no server was named', "add --server 'host=HOST user=ADMIN', with the password in PGPASSWORD")
  try {
    const { found, failures } = await tryRepositories(
      job.repositories,
      async (repository) => ({ repository, ...(await restoreFrom(job, repository, point.id)) }),
      ({ code }) => FALLBACK_ERROR_CODES.includes(code),
    )
    if (!found) throw failures[0]?.error
    const { state, location, repository, notes, isLive } = found
    if (isLive) await resumeSchedules(recovered, job.config, source)
    const fallbacks = toWarnings('replica-used', ...failures.map(({ repository, error }) => `${repository}: ${error.message}`))
    const warnings = [...job.warnings, ...fallbacks, ...found.warnings]
    return { source, state, summary: `${state} ${point.id} from ${repository} into ${location}`, warnings, notes }
  } catch (error) {
    if (job.signal.aborted) throw error
    return end('failed', `FAILED: ${messageOf(error)}`, error instanceof HoldfastError ? error.next : undefined)
  }
}

async function restoreFrom(job: SourceRecovery, repository: string, id: string): Promise<RestoredSource> {
  const { name, config, services, signal, onProgress } = job
  const opened = { store: await services.store(repository), catalog: await services.catalog(repository) }
  const { manifest } = await opened.catalog.readManifest(name, id)
  const { identityFile = '' } = config.encryption
  const request = { source: name, point: id, repository, identityFile, asOf: config.asOf, signal, onProgress }
  const restore: Restore = (steps) => restoreDirectly(opened, request, steps)

  const source = getSourceConfig(config, name)
  if (isDump(source)) {
    const artifacts = createArtifactSource({ store: opened.store, identityFile, findHeaders: opened.catalog.headers(), signal })
    return restoreDatabase(job, restore, manifest, artifacts)
  }
  const into = resolve(job.target ?? join(dirname(job.recovered.file), 'restored-data', name))
  await mkdir(dirname(into), { recursive: true })
  if (isFolder(source)) return restoreFolder(job, restore, source, into)

  // Any other source is only unpacked. Unless a recovery point was named, a cluster with pgBackRest also replays its WAL.
  const target = manifest.reference && job.id === undefined ? { endOfLog: true } : undefined
  const { engineSettings: settings } = await readOfflineDefaults(config, name, repository)
  const { warnings, next } = await restore(createUnpackSteps({ into, target, settings, asOf: config.asOf }))
  const inPlace = `Or start Holdfast, and restore into an empty system: holdfast restore ${name} ${id} --in-place --no-safety-backup`
  const notes = (await loadDriver(source)).inPlace ? [...next, `# ${inPlace}`] : next
  return { state: 'unpacked', location: into, warnings, notes, isLive: false }
}

/** Runs the restore sequence for the selected recovery point. */
type Restore = (steps: DestinationSteps) => ReturnType<typeof restoreDirectly>

const existsError = (name: string, location: string) =>
  errors.inputInvalid(`Cannot restore into ${location}: it is not empty, and nothing was changed`, {
    object: location,
    next: `choose another target with --to ${name}=TARGET. If the source is intact, add --to ${name}=keep`,
  })

async function restoreFolder(
  { name, target, recovered, services }: SourceRecovery,
  restore: Restore,
  source: Extract<SourceConfig, { driver: 'files' }>,
  into: string,
): Promise<RestoredSource> {
  if ((await readdir(into).catch(ignoreErrno('ENOENT')))?.length) throw existsError(name, into)
  const { warnings, notes } = await restore(createDriverFolderSteps(await services.driver(name), into))

  // The source that backs up Holdfast's own folder continues with the new folder.
  const isOwnFolder = source.root === dirname(recovered.file)
  const isLive = isOwnFolder || target !== undefined
  if (isLive && !isOwnFolder) await recovered.set(['sources', name, 'root'], into)
  if (!isLive) notes.push(`next: move the files to ${source.root}, and repeat this command with --to ${name}=keep`)
  return { state: 'restored', location: into, warnings, notes, isLive }
}

const HAS_OBJECTS_SQL = 'select exists (select from pg_class where oid >= 16384) or exists (select from pg_largeobject_metadata)'

/** Restores a dump under its original name, with its roles. An existing database must be empty; it is kept under another name. */
async function restoreDatabase(
  job: SourceRecovery,
  restore: Restore,
  manifest: Manifest,
  artifacts: ArtifactSource,
): Promise<RestoredSource> {
  const { name: source, skipUnrestorable } = job
  const target = formatConnection({ dbname: 'postgres', ...parseConnection(await resolveArgumentSecret(job.target ?? '')) })
  const connection = await selectServer(target, { role: 'primary' })
  const database = readRecordedSource(manifest).database.name
  const server = { name: formatAddress(connection), database, isSource: true }
  const location = `${server.name}/${database}`

  // An empty database needs no person's confirmation. Many providers create one with the server.
  const existing = await identifyDatabase({ connection, options: { server } })
  if (!existing.isMissing && (await queryValue<boolean>(withDatabase(connection, database), HAS_OBJECTS_SQL)))
    throw existsError(source, location)
  const existingRoles = await queryColumn(connection, 'select rolname::text from pg_roles')
  const acceptDifferences = job.acceptDifferences?.filter((table) => hasTable(manifest, table))
  const request = { source, connection, server, confirm: existing.fingerprint, skipUnrestorable, acceptDifferences }
  const restored = await restore(createServerSteps(request))

  // A role that gets its password from the configuration needs no advice about a missing one.
  const logins = await recoverLogins({ ...job, server: connection, existingRoles, manifest, artifacts })
  const obsolete = logins.rolesWithPassword.map(formatMissingPassword)
  const notes = [
    ...[...restored.notes, ...restored.next].filter((note) => !obsolete.includes(note)),
    ...logins.rolesWithPassword.map((role) => `the role ${role} got the password that Holdfast's configuration has for it`),
  ]
  return { state: 'restored', location, warnings: [...restored.warnings, ...logins.warnings], notes, isLive: logins.isReconnected }
}
