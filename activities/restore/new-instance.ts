/**
 * Restores a recovery point to a new instance or into a folder, and records the instance so that it can be listed and
 * can expire.
 */
import { hostname } from 'node:os'
import { resolveRestorePath } from '../../src/config/allowed-paths.ts'
import type { PitrTarget } from '../../src/contract/inputs.ts'
import type { RestoreReport } from '../../src/contract/results.ts'
import { hasPreview } from '../../src/contract/table-preview.ts'
import { amendError, errors, hasErrorCode } from '../../src/core/errors.ts'
import type { Manifest } from '../../src/core/records/schemas.ts'
import type { DriverRestoreOptions } from '../../src/driver-kit/job.ts'
import { type InPlaceRequest, requireRevertSupport } from '../../src/drivers/source.ts'
import { nameTransactions } from '../../src/contract/undo.ts'
import type { AttemptContext } from '../runtime/heartbeat-context.ts'
import { getSourceConfig, type RecoveryPointRef, type Services } from '../runtime/services.ts'
import { listRelatedTables, prepareCopyBack } from './copy-back.ts'
import { withAttemptInstance } from './instance-dirs.ts'
import { recordInstance, recordUnfinishedInstance } from './instance-records.ts'
import { type CapturedMistake, limitRestoredRows, type RowRequest, saveLaterChanges } from './table-rows.ts'
import { getTraits } from '../../src/drivers/registry.ts'

/** Requests that a restore replays the WAL after its recovery point, up to a target. */
export interface ReplayRequest {
  target: PitrTarget
  /** The timeline to follow if the target names none. */
  timeline?: number
  /** If false, the instance stays paused at the target. */
  promote: boolean
  /** The tables to compare with the live database. An empty list selects all tables. */
  tables: string[]
}

/** The fields of a restore's input that concern a new instance. */
export interface NewInstanceInput extends RecoveryPointRef, RowRequest {
  instance: string
  /** If false, the tables that refer to the requested tables are not restored. */
  relatedTables?: boolean
  /** The person who requested the restore. */
  owner?: string
  replay?: ReplayRequest
  /** Set if the recovery point has the definitions from just before a mistake, which is to be undone. */
  mistake?: CapturedMistake
}

/**
 * Restores a recovery point to a new instance. Its server keeps running until it expires or is discarded, unless the
 * restore ends in a preview and `allRows` is not set.
 *
 * @throws TARGET_NOT_REACHED if the instance does not report where a requested replay has stopped.
 */
export async function restoreToNewInstance(
  services: Services,
  input: NewInstanceInput,
  {
    context,
    manifest,
    artifacts,
    options: requested,
    dir: baseDir,
  }: Required<InPlaceRequest> & { context: AttemptContext },
): Promise<RestoreReport> {
  const { source, id, replay, owner, where, revert, mistake } = input
  const { host, signal } = context
  const { tables, into } = requested
  const driver = await services.repositoryDriver(source, host, input.repository)
  if (revert) requireRevertSupport(source, getTraits(getSourceConfig(services.config, source)), replay !== undefined)

  // A copy-back also needs the tables that lost rows by cascade. The configuration must allow a requested folder.
  const options = { ...requested }
  const needsRelated = tables && !mistake && input.relatedTables !== false && !revert
  const relatedTables = mistake ? [...mistake.tables.map(({ name }) => name), ...mistake.wholeTables] : []
  if (needsRelated) relatedTables.push(...(await listRelatedTables(services, manifest, tables, signal)))
  if (tables) options.tables = [...new Set([...(mistake ? [] : tables), ...relatedTables])]
  if (into !== undefined && !driver.isIntoName) options.into = await resolveRestorePath(services.config, into)
  const limit =
    tables && !mistake ? limitRestoredRows(services, manifest, { ...input, tables, relatedTables }, signal) : undefined

  return withAttemptInstance(context, driver, { dir: baseDir, instance: input.instance }, async ({ dir, instance }) => {
    const onCreated = () => recordUnfinishedInstance(services, context, { source, recoveryPoint: id, dir })
    const to = replay && { timeline: replay.timeline, ...replay.target }
    const request = { dir, onCreated, options, to, promote: replay?.promote ?? true, filterRows: limit?.filterRows }
    const restored = await driver.restore(context, manifest, artifacts, request).catch((error: unknown) => {
      if (mistake || relatedTables.length === 0 || !hasErrorCode(error, 'SPACE_SHORT')) throw error
      throw amendError(error, {
        next: `${error.next}. To skip the tables that refer to the requested ones, add --no-related-tables`,
      })
    })
    const { target, bytes, warnings = [] } = restored
    const stoppedAt = replay && restored.stoppedAt
    if (replay && !stoppedAt) throw unknownStopError(source)

    // The report shows what a copy-back of the requested tables would change.
    const { connection, database, connect, isUntrusted } = target
    const compared = isUntrusted ? undefined : (replay?.tables ?? tables)
    const dataTime = replay
      ? ((restored.stoppedEarly ? undefined : replay.target.time) ?? stoppedAt?.time)
      : getRestoredDataTime(manifest, options, restored.stoppedAt?.time)
    const recoveryPoint = mistake ? `the state before ${nameTransactions(mistake.candidate)}` : id
    const origin = { source, recoveryPoint, dataTime }
    if (compared) context.onProgress({ phase: 'compare the rows' })
    const preview = await prepareCopyBack(services, {
      ...origin,
      instance,
      connection,
      isUntrusted,
      tables: compared,
      relatedTables,
      where,
      omittedRows: await limit?.countOmittedRows(connection),
      ...(tables && (await saveLaterChanges(services, { ...input, tables }, manifest, target, signal))),
      signal,
    })
    const notes = [...(restored.notes ?? []), ...(preview.notes ?? []), ...listPodNotes()]

    // The record makes the instance appear in listings, and starts its time to live.
    const destination = target.kind === 'new-instance' && into !== undefined ? connection : undefined
    const recoveredTo =
      stoppedAt?.sequence === undefined ? (stoppedAt?.time ?? stoppedAt?.lsn) : `event ${stoppedAt.sequence}`
    const named =
      compared?.length || mistake ? preview.tables.flatMap(({ name, lostWith }) => (lostWith ? [] : name)) : undefined
    const listed = { source, host, recoveryPoint, owner, destination, recoveredTo, tables: named }
    const state = mistake ? recoveryPoint : (dataTime ?? [id, options.sequence])
    const repair = [state, where, (preview.revert ?? revert)?.toSorted(), input.relatedTables !== false]
    const isPreview = !replay && preview.tables.some(hasPreview)
    const needsServer = input.allRows === true
    if (isPreview && !needsServer) context.onProgress({ phase: 'stop the temporary server' })
    const recorded = await recordInstance(services, target, listed, isPreview ? { repair, needsServer } : undefined)
    return {
      ...preview,
      ...recorded,
      ...{ source, id, instance, host, destination, connection, connect, database, bytes, stoppedAt },
      notes: notes.length > 0 ? notes : undefined,
      target: 'new-instance',
      dataTime,
      tables: compared && preview.tables,
      warnings: [...warnings, ...preview.warnings],
    }
  })
}

const unknownStopError = (source: string) =>
  errors.targetNotReached('Cannot confirm the recovery target: the database does not report where replay stopped', {
    object: source,
  })

/**
 * Returns the time up to which a restore contains the writes of the source, or undefined if the restore stops at an
 * unknown time.
 */
export function getRestoredDataTime(
  { consistency }: Manifest,
  options: DriverRestoreOptions,
  lastCommit?: string,
): string | undefined {
  if (options.sequence !== undefined) return undefined
  return options.endOfLog ? lastCommit : (options.time ?? consistency.dataTime ?? consistency.time)
}

/** Under the Helm chart, returns the command that reaches the instance. Kubernetes authenticates its user. */
function listPodNotes(): string[] {
  const namespace = process.env['HOLDFAST_POD_NAMESPACE']
  if (!namespace) return []
  const exec = `kubectl exec -it --namespace ${namespace} ${hostname()} -- <command>`
  return [`the instance stops with its pod. To run a command there: ${exec}`]
}
