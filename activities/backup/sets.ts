/** Activities that plan, record and find recovery sets, which are groups of sources that are backed up together. */
import { createHash } from 'node:crypto'
import { formatSetId } from '../../src/repository/catalog/set-records.ts'
import { getConfigEntry } from '../../src/config/lookup.ts'
import type { Config } from '../../src/config/schema.ts'
import type { Manifest } from '../../src/core/records/schemas.ts'
import { NEW_INSTANCE_FINGERPRINT } from '../../src/core/points/ids.ts'
import { evaluateSetCheck, type SetMember, type SetRecord } from '../../src/core/points/sets.ts'
import { chooseRecoverySet, listSetMembers } from '../../src/restore/choose-set.ts'
import { withContext } from '../runtime/heartbeat-context.ts'
import { resolveLiveHost, resolveRestoreHost } from './source-host.ts'
import { openSourceRepository, type Services, getSourceConfig, getSourceRepositories } from '../runtime/services.ts'
import type { BackupResult } from '../../src/contract/results.ts'
import { resolveObjectives } from '../../src/config/objectives.ts'
import type { RecoveryObjectives } from '../../src/core/measurement.ts'
import type { Warning } from '../../src/core/warnings.ts'
import { listSourceDependents, type SourceDependents } from '../restore/applications.ts'
import { getTraits } from '../../src/drivers/registry.ts'

/** A source in a recovery set. `after` names the members that must be restored before it. */
export interface PlannedSetMember {
  name: string
  required: boolean
  after: string[]
  host?: string
  /** Set if a restore of the set replays all archived WAL after the recovery point. */
  endOfLog?: true
  /** The applications that a restore in place stops. */
  applications?: SourceDependents['applications']
}

interface SetPlan {
  /** The sources of the set, in restore order. */
  members: PlannedSetMember[]
  parallel: number
  objectives: RecoveryObjectives
}

/**
 * The result of backing up one source of a recovery set (a group of sources backed up together).
 *
 * - `barrier`: the source's write position, such as a WAL position, before the set's backups started.
 * - `id`: the ID of the new backup.
 * - `storedIn`: the repositories that have the backup, as in its result.
 * - `problem`: the error message, if the backup failed.
 */
export type SetMemberBackup = Pick<SetMember, 'source' | 'barrier' | 'id' | 'problem'> &
  Partial<Pick<BackupResult, 'storedIn'>>

interface SetBackupResults {
  set: string
  /**
   * The ISO time of the recovery set (a group of sources backed up together). It is taken before any of the backups
   * start.
   */
  at: string
  taken: SetMemberBackup[]
  workflowId: string
  runId: string
}

/**
 * The result of looking up a recovery set (a group of sources backed up together). `warnings` lists unreadable
 * repositories and records, which may hold a newer recovery set.
 */
export type SetLookupResult = SetRecord & { warnings?: Warning[] }

/** Creates the activities that back up and recover sets. */
export function createSetActivities(services: Services) {
  const { config } = services
  return {
    /**
     * Lists the sources of a recovery set (a group of sources backed up together), each with a host. The host is where
     * the source is backed up or, if `restored` is true, where the source is restored.
     */
    async planSet({
      set,
      restored,
      scenario,
    }: {
      set: string
      restored?: boolean
      scenario?: string
    }): Promise<SetPlan> {
      const members = listSetMembers(config, set)
      const objectives = resolveSetObjectives(config, members, scenario)
      const planned = members.map(async ({ name, required, after }) => {
        const host = await (restored ? resolveRestoreHost : resolveLiveHost)(config, name)
        // Replays all archived WAL, because after a total loss the archive is the only source of writes newer than the
        // set.
        const archived = getTraits(getSourceConfig(config, name)).archivesWal
        const applications = listSourceDependents(config, name)?.applications
        return { name, required, after, host, applications, endOfLog: archived ? (true as const) : undefined }
      })
      return { members: await Promise.all(planned), parallel: getSetConfig(config, set).parallel, objectives }
    },

    /**
     * Returns the current time and a driver-specific position in a source's write history, such as a WAL position. A
     * backup that starts later contains all writes up to this position.
     */
    markBarrier: withContext(
      async ({ source, label }: { source: string; label: string }, context): Promise<Record<string, string>> => {
        const driver = await services.driver(source)
        return { time: new Date().toISOString(), ...(await driver.mark(context, label)) }
      },
    ),

    /**
     * Completes the backup of a recovery set (a group of sources backed up together). Evaluates the set's configured
     * checks against the new backups, and writes a record that lists those backups to each repository that has one of
     * them.
     */
    async recordSet({ set, at, taken, workflowId, runId }: SetBackupResults) {
      const points = new Map<string, Manifest>()
      for (const { source, id, storedIn } of taken) {
        if (id === undefined) continue
        const { catalog } = await openSourceRepository(services, source, storedIn?.[0]?.repository)
        points.set(source, (await catalog.readManifest(source, id)).manifest)
      }
      const members = listSetMembers(config, set).map(({ name, required, after }): SetMember => {
        const { storedIn = [], ...found }: Partial<SetMemberBackup> = taken.find(({ source }) => source === name) ?? {}
        const { repository } = storedIn[0] ?? getSourceConfig(config, name)
        const ids = storedIn.flatMap(({ id }) => (id === found.id ? [] : id))
        return {
          barrier: {},
          ...found,
          ...(ids.length > 0 && { alternatives: ids }),
          source: name,
          repository,
          required,
          after,
        }
      })
      const record: SetRecord = {
        format: 'holdfast/v1',
        type: 'set',
        set,
        id: formatSetId(set, new Date(at)),
        createdAt: at,
        completedAt: new Date().toISOString(),
        complete: members.every(({ required, id }) => !required || id !== undefined),
        members,
        checks: getSetConfig(config, set).checks.map((check) => evaluateSetCheck(check, points)),
        workflowId,
        runId,
      }
      // The repository of a failed member may be unreachable, so it gets the record only if no member was backed up.
      const stored = taken.flatMap(({ storedIn = [] }) => storedIn)
      for (const repository of new Set((stored.length > 0 ? stored : members).map((location) => location.repository)))
        await (await services.catalog(repository)).publishSet(record)
      return { id: record.id, complete: record.complete, checks: record.checks }
    },

    /**
     * Returns an identifier (fingerprint) of the live system that a restore of this source would overwrite. Returns
     * `NEW_INSTANCE_FINGERPRINT` if the source's driver can only restore to a new instance, and so overwrites nothing.
     */
    readTargetFingerprint: withContext(async ({ source }: { source: string }, context) => {
      const { inPlace } = await services.driver(source, context.host)
      return inPlace?.fingerprint(context) ?? NEW_INSTANCE_FINGERPRINT
    }),

    /**
     * Returns the code that an operator must enter to confirm the restore of a recovery set (a group of sources backed
     * up together). The code is valid only for this recovery set and these target systems.
     */
    async computeConfirmationDigest({
      recoverySet,
      targets,
    }: {
      recoverySet: string
      targets: { source: string; fingerprint: string }[]
    }) {
      const serialized = JSON.stringify([recoverySet, targets.map(({ source, fingerprint }) => [source, fingerprint])])
      return { digest: createHash('sha256').update(serialized).digest('hex').slice(0, 16) }
    },

    /**
     * Returns the set with the id `recoverySet`, or by default the newest complete set. Searches replica repositories
     * too.
     *
     * @throws NOT_FOUND if no repository has the set.
     */
    async findSet(query: { set: string; recoverySet?: string }): Promise<SetLookupResult> {
      return chooseRecoverySet(services, (source) => getSourceRepositories(services, source), query)
    },
  }
}
/** The activities that back up and recover sets. */
export type SetActivities = ReturnType<typeof createSetActivities>

const getSetConfig = (config: Config, set: string) => getConfigEntry('set', config.sets, set)

/**
 * Returns the objectives of a scenario. Unless the scenario sets an RTO, a set must be restored within the longest RTO
 * of its sources.
 */
export function resolveSetObjectives(
  config: Config,
  members: readonly { name: string }[],
  scenario?: string,
): RecoveryObjectives {
  const limits = members.flatMap(
    ({ name }) => resolveObjectives(config, getSourceConfig(config, name).objectives, scenario).rtoSeconds ?? [],
  )
  return {
    ...resolveObjectives(config, undefined, scenario),
    rtoSeconds: limits.length > 0 ? Math.max(...limits) : undefined,
  }
}
