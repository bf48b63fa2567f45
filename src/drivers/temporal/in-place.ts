/**
 * Restores the settings, search attributes and schedules of a live namespace in place, after checking for conflicts.
 */
import { errors } from '../../core/errors.ts'
import { connectionSettings } from '../../util/network/temporal-connection.ts'
import { type NamespaceSession, withNamespaceSession } from './source-namespace.ts'
import type { ConfirmedJob, InPlace, InPlaceCommitResult, LiveTarget } from '../../driver-kit/driver.ts'
import { requireChecksPassed } from '../../driver-kit/checks.ts'
import { withServerDir } from '../../driver-kit/scratch-server.ts'
import type { TemporalSourceConfig } from './config.ts'
import {
  addMissingSearchAttributes,
  describeArchival,
  findMissingSearchAttributes,
  findNamespace,
  registerNamespace,
  type TemporalJob,
  updateNamespace,
  withLiveNamespace,
} from './namespace.ts'
import { describeOpenRuns, type NamespaceContents, readSelectedContents, restore } from './restore.ts'
import { findSchedules, isPaused, isRestoredFrom, restoreSchedules } from './schedules.ts'
import { verify } from './verify.ts'
import { formatTruncatedList } from '../../core/format.ts'

type CommitJob = ConfirmedJob<TemporalSourceConfig>

export const inPlace: InPlace<TemporalSourceConfig, null> = {
  restoreOptions: ['parts', 'mode'],
  identify: (job) => withLiveNamespace(job, identifyNamespace),
  check: (job) =>
    withLiveNamespace(job, async (session) => {
      await rejectOwnNamespace(job, session)
      await requireNoConflicts(job, session, await readSelectedContents(job), job.options.mode)
    }),
  // The commit reads from the repository again, so the scratch instance is needed only for the verification.
  stage: (job) =>
    withServerDir(job.dir, async () => {
      const { bytes } = await restore(job)
      requireChecksPassed(job.manifest, await verify({ ...job, depth: 'full', checks: [] }))
      return { database: job.config.namespace, bytes, staged: null }
    }),
  commit: (job) => withLiveNamespace(job, (session) => commit(job, session)),
}

/**
 * Identifies the live namespace, so that the operator can confirm a restore in place. The fingerprint is
 * `<cluster id>/<namespace id>`, independent of the address. The namespace ID is `-` if the namespace is missing.
 */
async function identifyNamespace(session: NamespaceSession): Promise<LiveTarget> {
  const { clusterId } = await session.call(({ workflowService }) => workflowService.getClusterInfo({}))
  return {
    fingerprint: `${clusterId}/${(await findNamespace(session))?.namespaceInfo.id ?? '-'}`,
    name: `the namespace ${session.namespace} at ${session.address}`,
    condition: 'this is the namespace to restore into',
  }
}

/**
 * Creates the missing namespace, search attributes and schedules. Idempotent: schedules from an earlier attempt are
 * recognized by their note or request ID.
 */
async function commit(job: CommitJob, session: NamespaceSession): Promise<InPlaceCommitResult> {
  const { confirm, signal } = job
  await rejectOwnNamespace(job, session)
  const target = await identifyNamespace(session)
  // The user confirmed a missing namespace, which an earlier attempt may have created since. It must then have no
  // conflicting schedules.
  const isConfirmedAsMissing = confirm === target.fingerprint.replace(/[^/]+$/, '-')
  if (!isConfirmedAsMissing) await job.requireConfirmed(target)
  const mode = isConfirmedAsMissing ? 'empty' : job.options.mode
  const contents = await readSelectedContents(job)
  await requireNoConflicts(job, session, contents, mode)

  job.onProgress({ phase: 'namespace' })
  if (!(await findNamespace(session))) await registerNamespace(session, contents.namespace, signal)
  else if (mode === 'replace') await updateNamespace(session, contents.namespace)
  job.onProgress({ phase: 'search attributes' })
  await addMissingSearchAttributes(session, contents.attributes, signal)
  const schedules = contents.schedules ?? []
  const unchanged = await restoreSchedules(job, session, schedules, {
    unpause: contents.unpause,
    replace: mode === 'replace',
  })

  const notes: string[] = []
  const paused = contents.unpause ? 0 : schedules.filter((record) => !isPaused(record)).length
  const toggle = `temporal schedule toggle --address ${session.address} --namespace ${session.namespace} --unpause --schedule-id <id>`
  if (paused > 0) notes.push(`${paused} schedules are now paused. To unpause a schedule: ${toggle}`)
  if (unchanged.length > 0)
    notes.push(`${unchanged.length} existing schedules were not changed: ${unchanged.slice(0, 10).join(', ')}`)
  const archival = describeArchival(contents.namespace)
  if (archival) notes.push(`archival was enabled, and must be set up again: ${archival}`)
  notes.push(...describeOpenRuns(job.manifest))
  notes.push(
    'closed runs cannot be restored to a namespace. Their histories are in the recovery point, where you can read and replay them',
  )
  return { database: session.namespace, notes }
}

/**
 * Throws SOURCE_UNFIT if the restore would overwrite the Temporal namespace in which Holdfast itself runs. Compares
 * namespace IDs, because one namespace can be reachable at several addresses.
 */
async function rejectOwnNamespace({ orchestrator, signal }: TemporalJob, session: NamespaceSession): Promise<void> {
  if (!orchestrator) return
  const endpoint = {
    ...orchestrator,
    options: async () => connectionSettings(orchestrator.address, orchestrator.standby),
  }
  const own = await withNamespaceSession(endpoint, signal, findNamespace)
  const live = await findNamespace(session)
  if (!live || own?.namespaceInfo.id !== live.namespaceInfo.id) return
  throw errors.sourceUnfit(
    `Cannot restore ${session.namespace} at ${session.address} in place: Holdfast itself runs in it`,
    {
      object: session.namespace,
      next: 'restore to a new namespace, and copy what you need manually; or run Holdfast in another namespace. To restore the Temporal database, see docs/drivers/temporal.md',
    },
  )
}

/**
 * Checks that a restore does not conflict with the live namespace.
 *
 * @throws SOURCE_UNFIT if a search attribute exists with a different type. In mode `empty` (the default), also throws
 * if a backed-up schedule already exists, unless it was restored from the same recovery point.
 */
async function requireNoConflicts(
  { manifest }: Pick<CommitJob, 'manifest'>,
  session: NamespaceSession,
  { attributes, schedules = [] }: NamespaceContents,
  mode = 'empty',
): Promise<void> {
  if (!(await findNamespace(session))) return
  await findMissingSearchAttributes(session, attributes)
  if (mode !== 'empty') return
  const conflicts = (await findSchedules(session, schedules)).filter((record) => !isRestoredFrom(record, manifest))
  if (conflicts.length === 0) return
  const ids = conflicts.map(({ id }) => id).sort()
  const shown = formatTruncatedList(ids, ', ', 5)
  throw errors.sourceUnfit(`Cannot restore into ${session.namespace}: it already has these schedules: ${shown}`, {
    object: ids[0],
    next: 'use --mode upsert to add only missing schedules, or --mode replace to overwrite existing schedules',
  })
}
