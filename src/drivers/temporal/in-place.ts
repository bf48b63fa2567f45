/** Restores the settings, search attributes and schedules of a live namespace in place, after checking for conflicts. */
import { tmpdir } from 'node:os'
import { join } from 'node:path'
import { errors } from '../../core/errors.ts'
import type { Manifest } from '../../core/records.ts'
import { until } from '../../process/wait.ts'
import { connectionSettings } from '../../temporal/connection.ts'
import { type NamespaceEndpoint, type NamespaceSession, withNamespaceSession } from '../../temporal/namespace-session.ts'
import { requireConfirmed } from '../kit/confirm.ts'
import type { InPlaceCommitResult } from '../driver.ts'
import type { DriverDependencies, InPlaceCommitContext, InPlaceRestore } from '../legacy.ts'
import type { DriverRestoreOptions } from '../job.ts'
import type { TemporalSourceConfig } from './config.ts'
import {
  addMissingSearchAttributes,
  describeArchival,
  findConflictingAttributes,
  findNamespace,
  readSearchAttributes,
  registerNamespace,
  updateNamespace,
} from './namespace.ts'
import {
  createScheduleIfMissing,
  describeOpenRuns,
  type NamespaceRestoreSelection,
  type NamespaceSettings,
  readNamespaceSettings,
  resolveSelection,
  restoreToScratch,
} from './restore.ts'
import { buildRestoredState, findSchedule, findSchedules, isPaused, isRestoredFrom, updateSchedule } from './schedules.ts'
import { destroyScratch } from './scratch.ts'
import { verifyNamespace } from './verify.ts'

type OrchestratorWiring = Pick<DriverDependencies, 'orchestrator'>

export function createInPlaceRestore(config: TemporalSourceConfig, place: NamespaceEndpoint, wiring: OrchestratorWiring): InPlaceRestore {
  const defaultScratchDir = (manifest: Manifest) =>
    join(config.scratchDir ?? tmpdir(), `holdfast-restore-${manifest.source}-${manifest.id}`)
  return {
    fingerprint: () => withNamespaceSession(place, undefined, readNamespaceFingerprint),
    check: (manifest, confirm, choice = {}, inspection) =>
      withNamespaceSession(place, inspection?.context.signal, async (session) => {
        const wanted = resolveSelection(manifest, choice)
        await rejectOwnNamespace(session, wiring)
        await requireConfirmedNamespace(session, manifest, confirm)
        if (inspection)
          await requireNoConflicts(session, manifest, await readNamespaceSettings(manifest, inspection.source, wanted), choice)
      }),
    async stage(context, manifest, source, { dir, choice } = { dir: defaultScratchDir(manifest), choice: {} }) {
      try {
        const { mode: _, ...parts } = choice
        const { target, bytes } = await restoreToScratch(config, context, manifest, source, { dir, choice: parts })
        const failedChecks = (await verifyNamespace(config, context, manifest, target, { depth: 'full', checks: [] })).filter(
          ({ ok }) => !ok,
        )
        if (failedChecks.length === 0) return { database: place.namespace, bytes }
        const found = failedChecks.slice(0, 5).map(({ name, expected, actual }) => `${name}: expected ${expected}, found ${actual}`)
        throw errors.verifyFailed(`the restored namespace differs from the manifest: ${found.join('; ')}`, {
          object: `${manifest.source}/${manifest.id}`,
        })
      } finally {
        // The commit reads from the repository again, so the verified scratch instance is no longer needed.
        await destroyScratch(dir)
      }
    },
    async commit(manifest, confirm, _oid, filling): Promise<InPlaceCommitResult> {
      if (!filling) throw errors.unexpected('a restore of a namespace needs the repository', { object: manifest.id })
      return withNamespaceSession(place, filling.context.signal, (session) =>
        commitRestore({ config, session, wiring, manifest, confirm, filling }),
      )
    },
    rollback: (manifest, { dir } = { dir: defaultScratchDir(manifest), choice: {} }) => destroyScratch(dir),
  }
}

/** Returns `<cluster id>/<namespace id>`, which does not depend on the address. The namespace ID is `-` if the namespace is missing. */
export async function readNamespaceFingerprint(session: NamespaceSession): Promise<string> {
  const { clusterId } = await session.ask(({ workflowService }) => workflowService.getClusterInfo({}))
  return `${clusterId}/${(await findNamespace(session))?.namespaceInfo.id ?? '-'}`
}

async function requireConfirmedNamespace(session: NamespaceSession, manifest: Manifest, confirm: string): Promise<void> {
  const target = `the namespace ${session.namespace} at ${session.address}`
  const meaning = 'this is the namespace to restore into'
  requireConfirmed(manifest, confirm, { fingerprint: await readNamespaceFingerprint(session), name: target, meaning })
}

interface CommitJob {
  config: TemporalSourceConfig
  session: NamespaceSession
  wiring: OrchestratorWiring
  manifest: Manifest
  confirm: string
  filling: InPlaceCommitContext
}

/**
 * Applies the recovery point to the live namespace. Idempotent: schedules from an earlier attempt are recognized by their note or request
 * ID.
 */
async function commitRestore({ session, wiring, manifest, confirm, filling }: CommitJob): Promise<InPlaceCommitResult> {
  const { choice, source } = filling
  const wanted = resolveSelection(manifest, choice)
  await rejectOwnNamespace(session, wiring)
  // The user confirmed a missing namespace, which an earlier attempt may have created since. It must then have no conflicting schedules.
  const isConfirmedAsMissing = confirm.endsWith('/-') && (await readNamespaceFingerprint(session)).startsWith(confirm.slice(0, -1))
  if (!isConfirmedAsMissing) await requireConfirmedNamespace(session, manifest, confirm)
  const settings = await readNamespaceSettings(manifest, source, wanted)
  const chosen: DriverRestoreOptions = isConfirmedAsMissing ? { ...choice, mode: 'empty' } : choice
  await requireNoConflicts(session, manifest, settings, chosen)
  return applySettings({ session, manifest, settings, wanted, filling: { ...filling, choice: chosen } })
}

export interface ApplySettingsJob {
  session: NamespaceSession
  manifest: Manifest
  settings: NamespaceSettings
  wanted: NamespaceRestoreSelection
  filling: InPlaceCommitContext
}

/** Creates the missing namespace, search attributes and schedules, and returns follow-up notes for the operator. */
async function applySettings(job: ApplySettingsJob): Promise<InPlaceCommitResult> {
  const { session, settings, filling } = job
  const { signal } = filling.context
  if (!(await findNamespace(session))) await registerNamespace(session, settings.namespace, signal)
  else if (filling.choice.mode === 'replace') await updateNamespace(session, settings.namespace)
  await addMissingSearchAttributes(session, settings.attributes, signal)
  const left = await applySchedules(job)
  return { database: session.namespace, notes: buildOperatorNotes(job, left) }
}

/** Creates or replaces the schedules. Returns the IDs of existing schedules that were left unchanged. */
async function applySchedules({
  session,
  manifest,
  settings,
  wanted,
  filling: { choice, context, dir },
}: ApplySettingsJob): Promise<string[]> {
  const point = `${manifest.source}/${manifest.id}`
  const how = { point, running: wanted.running, dir }
  const left: string[] = []
  for (const [parts, record] of settings.schedules.entries()) {
    if (parts % 50 === 0) context.onProgress({ phase: 'schedules', parts })
    if (await createScheduleIfMissing(session, record, how)) continue
    if (choice.mode === 'replace') {
      await updateSchedule(session, record, point, wanted.running)
      // The server acknowledges an update before the schedule's workflow applies it.
      const { notes, paused = false } = buildRestoredState(record, point, wanted.running)
      const isApplied = async () => {
        const found = await findSchedule(session, record.id)
        return found !== undefined && found.schedule.state?.notes === notes && isPaused(found) === paused
      }
      await until(isApplied, { timeoutMs: 60_000, what: `the schedule ${record.id} to show its restored state`, signal: context.signal })
    } else {
      const found = await findSchedule(session, record.id)
      if (found && !isRestoredFrom(found, point)) left.push(record.id)
    }
  }
  return left
}

function buildOperatorNotes({ session, manifest, settings, wanted }: ApplySettingsJob, unchangedIds: string[]): string[] {
  const on = `--address ${session.address} --namespace ${session.namespace}`
  const paused = settings.schedules.filter((record) => !isPaused(record)).length
  const archival = describeArchival(settings.namespace)
  const some = (ids: string[]) => ids.slice(0, 10).join(', ')
  return [
    ...(wanted.schedules && !wanted.running && paused > 0
      ? [`${paused} schedules are now paused. To start one: temporal schedule toggle ${on} --unpause --schedule-id <id>`]
      : []),
    ...(unchangedIds.length > 0 ? [`${unchangedIds.length} existing schedules were not changed: ${some(unchangedIds)}`] : []),
    ...(archival === undefined ? [] : [`archival was on, and must be set up again: ${archival}`]),
    ...describeOpenRuns(manifest),
    'closed runs cannot be restored to a namespace. Their histories are in the recovery point, where you can read and replay them',
  ]
}

/**
 * Throws SOURCE_UNFIT if the target is the namespace that runs Holdfast, because the restore would modify its own namespace midway.
 * Compares namespace IDs, which are the same at every address and in every replicated cluster.
 */
async function rejectOwnNamespace(session: NamespaceSession, { orchestrator }: Pick<DriverDependencies, 'orchestrator'>): Promise<void> {
  const { address, namespace } = orchestrator
  const place: NamespaceEndpoint = { address, namespace, options: async () => connectionSettings(address) }
  const [own, live] = [await withNamespaceSession(place, undefined, findNamespace), await findNamespace(session)]
  if (!live || own?.namespaceInfo.id !== live.namespaceInfo.id) return
  throw errors.sourceUnfit(`Cannot restore ${session.namespace} at ${session.address} in place: it runs this restore`, {
    object: session.namespace,
    next: 'restore to a new namespace, and copy what you need by hand; or run Holdfast in another namespace. For the database of Temporal itself see src/drivers/temporal/README.md',
  })
}

/**
 * Returns the IDs of the backed-up schedules that already exist, except those restored from the same recovery point. Fetches each by ID,
 * because the list of schedules is only eventually consistent.
 */
async function findConflictingSchedules(
  session: NamespaceSession,
  manifest: Manifest,
  { schedules }: NamespaceSettings,
): Promise<string[]> {
  const conflicts: string[] = []
  for await (const found of findSchedules(session, schedules))
    if (found && !isRestoredFrom(found, `${manifest.source}/${manifest.id}`)) conflicts.push(found.id)
  return conflicts.sort()
}

/**
 * Throws SOURCE_UNFIT if a search attribute has a different type, or if the mode is `empty` (the default) and a backed-up schedule already
 * exists.
 */
async function requireNoConflicts(
  session: NamespaceSession,
  manifest: Manifest,
  settings: NamespaceSettings,
  { mode = 'empty' }: DriverRestoreOptions,
): Promise<void> {
  if (!(await findNamespace(session))) return
  const [clash] = findConflictingAttributes(settings.attributes, await readSearchAttributes(session))
  if (clash !== undefined)
    throw errors.sourceUnfit(
      `Cannot restore into ${session.namespace}: its search attribute ${clash} has a different type than in the recovery point`,
      { object: clash, next: `if nobody uses it, remove it: temporal operator search-attribute remove --name ${clash}` },
    )
  if (mode !== 'empty') return
  const conflicts = await findConflictingSchedules(session, manifest, settings)
  if (conflicts.length === 0) return
  const shown = `${conflicts.slice(0, 5).join(', ')}${conflicts.length > 5 ? `, and ${conflicts.length - 5} more` : ''}`
  throw errors.sourceUnfit(`Cannot restore into ${session.namespace}: it already has these schedules: ${shown}`, {
    object: conflicts[0] ?? '',
    next: 'use --mode upsert to add only missing schedules, or --mode replace to replace the existing ones',
  })
}
