/** Activities that check a staged backup and then publish or discard it. The manifest is always written last. */
import { describeShortLock, extendLocks, LOCK_EXTENSION_VALID_MS } from '../../src/repository/catalog/extend-locks.ts'
import { listOwnerIds, parsePointKey } from '../../src/repository/catalog/layout.ts'
import { readStagedBackup } from '../../src/repository/catalog/pending-backup.ts'
import { findBackupInterval, findVerificationInterval } from '../../src/config/merge-retention-settings.ts'
import { findEventsConfig } from '../../src/config/lookup.ts'
import { advanceGap } from '../../src/core/retention/backup-gap.ts'
import { errors } from '../../src/core/errors.ts'
import { isRegularBackup, type PointKind } from '../../src/core/points/ids.ts'
import { listStoredObjects, type Manifest, type PointSummary, type Shrink } from '../../src/core/records/schemas.ts'
import { listRepairsToCarry } from '../../src/core/points/repairs.ts'
import {
  describeTableShrinks,
  findUnacceptedShrink,
  listOtherTableShrinks,
  parseShrinkThreshold,
} from '../../src/core/retention/shrink.ts'
import { hasSearchableWal } from '../../src/drivers/registry.ts'
import { checkSize } from '../../src/drivers/check-size.ts'
import { describeStagedBackup } from '../../src/drivers/staged-backup.ts'
import { SAME_CONFIG_ADVICE } from '../../src/temporal/applied-config.ts'
import { readTakeoverNumber } from '../../src/temporal/notices.ts'
import { isRetentionDue } from '../retention/prune-and-hold-points.ts'
import { openSourceRepository, type RecoveryPointRef, type Services, getSourceConfig } from '../runtime/services.ts'
import { isActivityAbandoned, requireCurrentAttempt } from '../runtime/stale-attempt.ts'
import { recordPageViolation } from '../verify/record-result.ts'
import { describeFork } from '../../src/core/points/forked-history.ts'
import { toWarnings, type Warning } from '../../src/core/warnings.ts'
import { adviseOnTableChange, listTableChanges } from '../../src/core/retention/table-changes.ts'

/**
 * Identifies a staging record, which describes an uploaded but unpublished backup. `digest` is the record's hash, and
 * reveals if another client of the repository has altered the record.
 */
interface StagingRecordRef extends RecoveryPointRef {
  attempt: number
  digest: string
}

interface PublishInput extends StagingRecordRef {
  kind: PointKind
  tags: string[]
  description?: string
  schemaVersion?: string | number
  preflightWarnings?: Warning[]
  workflowId: string
  runId: string
}

interface Publication {
  id: string
  /** The recovery points that the new one builds on. */
  parents?: string[]
  /** A sudden drop in the source's size that no operator has accepted yet. */
  shrink?: Shrink
  /** Sentences about the tables and large objects that have shrunk or changed unusually in this backup without an alarm. */
  shrinkNotes?: string[]
  /** True if a repair of tables can search the WAL of the source. */
  hasWal?: boolean
  /** False if retention would have nothing to do now. */
  isRetentionDue?: boolean
  /**
   * True if a schedule took the first backup of a source, which would otherwise be unverified until the next scheduled
   * verification.
   */
  isVerificationDue?: boolean
  lockWarning?: string
  /** Set if the new recovery point is, or may be, outside the current history of its source. */
  forkWarning?: string
  /** Set instead if the worker's configuration was not the applied one. */
  configWarning?: string
}

/** Creates the activities that publish or discard the uploaded data of a backup or import. */
export function createPublishActivities(services: Services) {
  const { config } = services
  const open = ({ source, repository }: RecoveryPointRef) => openSourceRepository(services, source, repository)
  return {
    /**
     * Publishes a recovery point: compares the stored objects with their sizes and checksums, and then writes the
     * manifest. Idempotent.
     *
     * @throws INTEGRITY if an object is missing or differs.
     */
    async publish(input: PublishInput): Promise<Publication> {
      const { source, id, attempt, digest, kind } = input
      const { store, catalog } = await open(input)
      const staged = await readStagedBackup(store, { source, id, attempt, digest }).catch(async (error) => {
        // An earlier attempt may have published the manifest and removed the staging record before it was killed.
        if (await catalog.hasManifest(source, id)) return undefined
        throw error
      })
      if (!staged) {
        await catalog.deleteAttemptLeftovers(source, id)
        const points = await catalog.listPoints(source)
        return describePublished(points, id, hasSearchableWal(config, source))
      }
      const configured = getSourceConfig(config, source)
      const { driver, shrinkThreshold } = configured
      const dependsOn = staged.reference?.dependsOn ?? []
      // Another worker may have deleted a parent since the cached listing, and no later check covers pgBackRest
      // backups.
      const points = await (dependsOn.length > 0 ? catalog.listPoints(source) : catalog.listEarlierPoints(source, id))
      const described = describeStagedBackup(id, staged)
      // An imported backup says nothing about the current size of the source, nor does one of another server.
      const threshold = staged.imported || staged.unappliedConfig ? undefined : parseShrinkThreshold(shrinkThreshold)
      const measured = { ...described, source, kind, driver, label: staged.reference?.label }
      const backup = { ...measured, counters: staged.consistency.counters }
      const events = findEventsConfig(config, source)
      const { largeObjectNote, ...guard } = await checkSize(catalog, backup, points, threshold, events)
      const keys = listStoredObjects(staged).flatMap(({ key }) => (parsePointKey(key)?.id === id ? [] : key))
      const parents = staged.delta?.parents ?? [...resolveParentIds(source, dependsOn, points), ...listOwnerIds(keys)]
      // The locks were first extended when the base was selected.
      const isLong = Date.now() - Date.parse(staged.startedAt) > LOCK_EXTENSION_VALID_MS
      const refusal = isLong ? await extendLocks(store, { source, keys }) : undefined
      const lockWarning = refusal && describeShortLock(id, refusal)
      const discovered = config.discovered?.get(source)
      const manifest: Manifest = {
        ...described,
        source,
        driver,
        kind,
        description: input.description,
        schemaVersion: input.schemaVersion,
        tags: input.tags,
        ...guard,
        repairs: listRepairsToCarry(points),
        gap:
          staged.imported || kind === 'recovered'
            ? undefined
            : advanceGap(points, staged.startedAt, findBackupInterval(configured, input.repository)),
        encryption: { recipients: staged.recipients },
        parents,
        discovered: discovered && { server: discovered.server, database: discovered.database },
        takeover: await readTakeoverNumber(services.client),
        warnings: [...(input.preflightWarnings ?? []), ...staged.warnings, ...toWarnings('object-lock', lockWarning)],
        workflowId: input.workflowId,
        runId: input.runId,
      }
      // The marks come first, because an attempt that finds the manifest does nothing more.
      const violation = staged.consistency.pages?.violation
      if (violation?.foundBy === id)
        await recordPageViolation(catalog, violation, points, { workflowId: input.workflowId, runId: input.runId })
      const options = { requireCurrent: () => requireCurrentAttempt(), isAbandoned: () => isActivityAbandoned() }
      const all = await catalog.publishBackup(manifest, options)
      const isVerificationDue =
        all.length === 1 && all[0]?.isScheduled && findVerificationInterval(configured) !== undefined
      return {
        ...describePublished(all, id, hasSearchableWal(config, source), largeObjectNote),
        parents,
        shrink: guard.shrink,
        isRetentionDue: isRetentionDue(config, source, all),
        isVerificationDue,
        lockWarning,
      }
    },

    /** Deletes the objects and incomplete uploads of an unpublished recovery point. Does nothing if it is published. */
    async discard(point: RecoveryPointRef): Promise<void> {
      const { catalog } = await open(point)
      await catalog.discard(point.source, point.id)
    },
  }
}

/** Describes the published recovery point `id`, given all recovery points of its source. */
function describePublished(
  points: readonly PointSummary[],
  id: string,
  hasWal: boolean,
  largeObjectNote?: string,
): Publication {
  const point = points.find((candidate) => candidate.id === id)
  if (point?.unappliedConfig)
    return { id, parents: point.parents, configWarning: `${describeFork(point)}. Next: ${SAME_CONFIG_ADVICE}` }
  const fork = point && isRegularBackup(point) ? describeFork(point) : undefined
  const forkWarning =
    fork && `${fork}. Check that the source connects to the current primary: holdfast point list ${point?.source}`
  const shrunken = listOtherTableShrinks(points).filter((shrink) => shrink.id === id)
  const changes = listTableChanges(points).filter((change) => change.id === id)
  const shrinkNotes = point && [
    ...describeTableShrinks(point.source, shrunken, hasWal),
    ...changes.map((change) => adviseOnTableChange(point.source, change, hasWal)),
    ...(largeObjectNote ? [largeObjectNote] : []),
  ]
  return { id, parents: point?.parents, shrink: findUnacceptedShrink(points), shrinkNotes, hasWal, forkWarning }
}

/**
 * Returns the recovery point IDs of the pgBackRest backups that a new backup depends on. `needs` lists the labels of
 * those backups.
 *
 * @throws INTEGRITY if one of those backups has no recovery point, because nothing would protect that backup from
 *   retention.
 */
function resolveParentIds(source: string, needs: readonly string[], points: readonly PointSummary[]): string[] {
  return needs.map((label) => {
    const point = points.find((candidate) => candidate.label === label)
    if (point) return point.id
    throw errors.integrity(
      `Cannot publish this backup: it depends on the backup ${label}, which has no recovery point of ${source}`,
      {
        object: label,
        next: `holdfast backup ${source} --kind full`,
      },
    )
  })
}
