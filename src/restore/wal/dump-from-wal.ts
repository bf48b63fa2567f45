/**
 * Recovers databases to a moment: replays the WAL of their server in a temporary instance, and dumps them from there.
 * Every kind of restore can load such a dump.
 */
import { getSourceConfig, listSourceRepositories } from '../../config/lookup.ts'
import { readWithReplicaFallback } from '../../config/select-readable-replica.ts'
import { findLastIntactMoment, type ReplayPlan } from '../../contract/wal-recovery.ts'
import { errors, FALLBACK_ERROR_CODES, ignoreErrorCodes } from '../../core/errors.ts'
import { createOmissions } from '../../core/points/omissions.ts'
import type { DriverContext } from '../../core/progress.ts'
import type { Manifest } from '../../core/records/schemas.ts'
import { roundUpToMillisecond } from '../../core/time/round-up.ts'
import type { Warning } from '../../core/warnings.ts'
import { readRecordedSource } from '../../postgres/dump/database-info.ts'
import { getTraits, loadDriver } from '../../drivers/registry.ts'
import { openSource } from '../../drivers/source.ts'
import type { RepositoryDriver } from '../../history/opened-services.ts'
import { UNLOGGED_TABLES_SQL } from '../../postgres/backup/table-selection.ts'
import { parseConnection, withDatabase } from '../../postgres/connection/conninfo.ts'
import { withRestoredSession } from '../../postgres/restore/restore-sessions.ts'
import { queryColumn, queryRows } from '../../postgres/restore/session-queries.ts'
import { resolveConnection } from '../../postgres/connection/configured-connection.ts'
import { quoteIdentifier } from '../../postgres/sql/quote.ts'
import type { StagedBackup } from '../../repository/catalog/pending-backup.ts'
import type { ArtifactSink } from '../../repository/stream/artifact-sink.ts'
import { type ArtifactSource, createArtifactSource } from '../../repository/stream/artifact-source.ts'
import { tryRepositories } from '../../repository/try-repositories.ts'
import { resolveSecret } from '../../util/settings/secrets.ts'
import type { WalRecoveryContext } from './plan-replay.ts'
import { copyUnloggedRows } from './unlogged-rows.ts'
import { omitUnsafeExtensionTables } from './extension-tables.ts'

/** The means of a replay, and the directory of its instance. `host` is the database host, if the caller runs there. */
export type ReplayJob = WalRecoveryContext & DriverContext & { dir: string; host?: string; onCreated?(): Promise<void> }

/** A stored recovery point, ready to be read. */
export type StoredPoint = { manifest: Manifest; artifacts: ArtifactSource }

/** A promoted instance of a server. */
export interface ReplayedServer {
  connection: string
  base: StoredPoint
  /** The time (ISO 8601) of the last replayed transaction, if the replay has stopped before the requested time. */
  endedAt?: string
  endsAtDrop: boolean
  /** Set if stored commits from before the requested time were not replayed. */
  skipped?: Warning[]
}

/** Opens a recovery point. Without `repository`, a replica serves if the source's own repository fails. */
export async function openPoint(job: ReplayJob, { source, id, repository }: ReplayPlan['base']): Promise<StoredPoint> {
  const { services, config, signal } = job
  const { found } = await readWithReplicaFallback(services, config, { source, repository }, async (from) => ({
    manifest: (await from.catalog.readManifest(source, id)).manifest,
    artifacts: createArtifactSource({
      store: await services.store(from.repository),
      identityFile: config.encryption.identityFile,
      findHeaders: from.catalog.headers(),
      signal,
    }),
  }))
  return found
}

const END_OF_TIME = '9999-01-01T00:00:00Z'

/**
 * Restores the base backup of a plan into `job.dir`, and replays its WAL. Replaces an earlier instance there. If the
 * base backup is damaged, uses its replicas. Remove the instance with {@link removeServer}.
 */
export function replayServer(job: ReplayJob, plan: ReplayPlan): Promise<ReplayedServer> {
  const { dir, onCreated } = job
  const to = { time: plan.replaysAll ? END_OF_TIME : plan.stopTime, timeline: plan.timeline, acceptsEarlierEnd: true }
  return withBaseBackup(job, plan.base, async (base, driver) => {
    // A paused instance would keep the locks of the transactions that were open at the target.
    const request = {
      dir,
      onCreated,
      to: { ...to, beforeDropOf: plan.isDropped ? plan.oid : undefined },
      promote: true,
    }
    const { target, stoppedAt, stoppedEarly, warnings } = await driver.restore(
      job,
      base.manifest,
      base.artifacts,
      request,
    )
    const times = [stoppedAt?.time && roundUpToMillisecond(stoppedAt.time), base.manifest.createdAt].map(
      (time) => Date.parse(time ?? '') || 0,
    )
    const endedAt = stoppedEarly && new Date(Math.max(...times)).toISOString()
    const skipped = stoppedEarly === 'clock-jump' ? warnings?.filter(({ id }) => id === 'wal-missing') : undefined
    return { connection: target.connection, base, endedAt, endsAtDrop: stoppedEarly === 'drop', skipped }
  })
}

/**
 * Calls `replay` with a base backup and its driver. If that copy is damaged or unreachable, falls back to its replicas.
 */
export async function withBaseBackup<T extends object>(
  job: ReplayJob,
  { source, id, repository: chosen }: ReplayPlan['base'],
  replay: (base: StoredPoint, driver: RepositoryDriver) => Promise<T>,
): Promise<T> {
  const { services, config, host } = job
  const settings = getSourceConfig(config, source)
  const first = chosen ?? settings.repository
  const copies = getTraits(settings).engineRepositories ? [] : listSourceRepositories(settings)
  const replayFrom = async (repository: string) =>
    replay(await openPoint(job, { source, id, repository }), await services.repositoryDriver(source, host, repository))
  const { found, failures } = await tryRepositories([...new Set([first, ...copies])], replayFrom, ({ code }) =>
    FALLBACK_ERROR_CODES.includes(code),
  )
  // A copy of the base backup that has led up to damaged WAL tells more than an unusable one.
  if (!found) throw (failures.find(({ error }) => findLastIntactMoment(error)) ?? failures[0])?.error
  return found
}

/** Stops and removes the instance in `job.dir`. Idempotent. */
export async function removeServer({ services, host, dir }: ReplayJob, { base }: ReplayPlan): Promise<void> {
  await (await services.repositoryDriver(base.source, host, base.repository)).destroy({ dir })
}

async function resolveDatabaseName({ config }: ReplayJob, { source, name }: ReplayPlan): Promise<string> {
  if (name !== undefined) return name
  const { user = 'postgres', dbname = user } = parseConnection(
    await resolveConnection(getTraits(getSourceConfig(config, source))),
  )
  return dbname
}

const FIND_DATABASE_SQL = `select d.datname::text as name, d.oid, d.datconnlimit = -2 as "isInvalid"
  from pg_database d where d.datname = $1 or d.oid = $2 order by d.datname = $1 desc`

/** Returns the database of a plan in a replayed server, also if it has another name there, or is being dropped. */
async function findDatabase({ signal }: ReplayJob, { connection }: ReplayedServer, name: string, { oid }: ReplayPlan) {
  const [found] = await withRestoredSession(connection, signal, (restored) =>
    queryRows<{ name: string; oid: number; isInvalid: boolean }>(restored, FIND_DATABASE_SQL, name, oid),
  )
  return found
}

/** Returns true if a replayed server has the database of a plan under its name, and no drop of it has begun. */
export async function hasDatabase(job: ReplayJob, server: ReplayedServer, plan: ReplayPlan): Promise<boolean> {
  const name = await resolveDatabaseName(job, plan)
  const found = await findDatabase(job, server, name, plan)
  return found?.name === name && !found.isInvalid
}

/** Returns the name that the database of a plan has in a replayed server, or undefined if that server lacks it. */
export const findReplayedName = async (job: ReplayJob, server: ReplayedServer, plan: ReplayPlan) =>
  (await findDatabase(job, server, await resolveDatabaseName(job, plan), plan))?.name

/** Like {@link replayServer}, but replays a second time, up to the drop, if the database turns out to be gone. */
export async function replayDatabase(job: ReplayJob, plan: ReplayPlan): Promise<ReplayedServer> {
  const server = await replayServer(job, plan)
  if (plan.isDropped || plan.oid === undefined) return server
  const exists = (await findReplayedName(job, server, plan)) !== undefined
  return exists ? server : replayServer(job, { ...plan, isDropped: true })
}

/** Identifies the new dump. With `fillsUnlogged`, its unlogged tables get their rows from the dump `plan.dumpId`. */
interface DumpRequest {
  id: string
  attempt: number
  sink: ArtifactSink
  fillsUnlogged?: boolean
  /** As in a `BackupRequest`. */
  rowsOf?: readonly number[]
}

/**
 * Dumps a database from a replayed server with the driver of its source, so that its exclusions apply. The result's
 * `consistency` has the fields of a `ReplayOutcome`.
 *
 * @throws NOT_FOUND if the server lacks the database.
 */
export async function dumpDatabase(
  job: ReplayJob,
  server: ReplayedServer,
  plan: ReplayPlan,
  { id, attempt, sink, fillsUnlogged, rowsOf }: DumpRequest,
): Promise<StagedBackup> {
  const { source, dumpId } = plan
  const config = getSourceConfig(job.config, source)
  const dump =
    dumpId === undefined ? undefined : await openPoint(job, { source, id: dumpId }).catch(ignoreErrorCodes('NOT_FOUND'))
  const name =
    plan.name ?? (dump ? readRecordedSource(dump.manifest).database.name : await resolveDatabaseName(job, plan))

  return withOpenDatabase(job, server, name, plan, async (connection, endsAtDrop) => {
    const outcome = { dataTime: findDataTime(server, plan), endsAtDrop: endsAtDrop || undefined }
    const driver = openSource(await loadDriver(config), { source, config, connection, secret: resolveSecret })
    const unsafe = await withRestoredSession(connection, job.signal, omitUnsafeExtensionTables)
    const { versions } = await driver.preflight(job)
    const unlogged = await withRestoredSession(connection, job.signal, (restored) =>
      queryColumn(restored, UNLOGGED_TABLES_SQL),
    )
    const copied =
      fillsUnlogged && dump ? await copyUnloggedRows({ dump, connection, signal: job.signal }, unlogged) : undefined

    // The instance runs with other settings than the server did. The newer of the two backups has recorded those.
    const isDumpNewer = dump && Date.parse(dump.manifest.createdAt) > Date.parse(server.base.manifest.createdAt)
    const startedAt = new Date().toISOString()
    const request = { id, kind: 'recovered', attempt, rowsOf, original: isDumpNewer ? dump : server.base } as const
    const output = await driver.backup(job, request, sink)

    const emptied = createOmissions()
    const next = dumpId && `For their rows at an earlier time, use the dump: holdfast restore ${source} ${dumpId}`
    const reason = "a query on this table of an extension could run its owner's code as a superuser"
    emptied.add({ id: 'extension-rows', cause: 'unavailable', reason, next }, unsafe)
    emptied.add(
      { id: 'unlogged-rows', cause: 'unavailable', reason: 'the WAL has no rows of unlogged tables', next },
      unlogged.filter((table) => output.content?.tables[table] && !copied?.tables.includes(table)),
    )
    return {
      ...{ ...output, versions, startedAt },
      // The instance's new timeline is not part of the source's history.
      consistency: { ...output.consistency, ...outcome, position: undefined, timeline: undefined },
      warnings: [...output.warnings, ...(server.skipped ?? []), ...(copied?.warnings ?? [])],
      omissions: [...emptied.list(), ...(output.omissions ?? [])],
    }
  })
}

/**
 * Returns the time (ISO 8601) up to which a replayed server has every write. WAL that ends early still leads to the
 * requested time, if the server is known to have been idle until then.
 */
export function findDataTime(
  { endedAt, endsAtDrop, skipped }: ReplayedServer,
  { stopTime, completeAt }: ReplayPlan,
): string {
  const known = [endedAt ?? stopTime, ...(completeAt && !endsAtDrop && !skipped ? [completeAt] : [])].map(Date.parse)
  return new Date(Math.min(Date.parse(stopTime), Math.max(...known))).toISOString()
}

/** Makes the database accept connections under `name` while `use` runs. `endsAtDrop` is true if its drop had begun. */
async function withOpenDatabase<T>(
  job: ReplayJob,
  server: ReplayedServer,
  name: string,
  plan: ReplayPlan,
  use: (connection: string, endsAtDrop: boolean) => Promise<T>,
): Promise<T> {
  const found = await findDatabase(job, server, name, plan)
  // A drop discards the changed pages on the server, but not in a replay. So the data is whole, unless the base backup
  // was taken after the drop began. The plan avoids such a backup only if that lists its databases.
  const isWhole = server.endsAtDrop || (plan.oid !== undefined && server.base.manifest.consistency.databaseOids)
  if (!found || (found.isInvalid && !isWhole))
    throw errors.notFound(`The server had no database ${name} at ${findDataTime(server, plan)}`, {
      object: name,
      next: 'choose a time at which it existed',
    })

  const run = (sql: string, ...values: unknown[]) =>
    withRestoredSession(withDatabase(server.connection, 'template1'), job.signal, (restored) =>
      restored.query(sql, values),
    )
  const rename = async (from: string, to: string) =>
    from === to || run(`alter database ${quoteIdentifier(from)} rename to ${quoteIdentifier(to)}`)
  if (found.isInvalid) await run('update pg_database set datconnlimit = -1 where oid = $1', found.oid)
  await rename(found.name, name)
  const result = await use(withDatabase(server.connection, name), server.endsAtDrop || found.isInvalid)
  await rename(name, found.name)
  return result
}
