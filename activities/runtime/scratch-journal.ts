/**
 * Records what the activities of a data worker write to its scratch directories, and removes the files that a run has
 * left there. A workflow cannot remove them itself if the worker was dead, or if it never learned which worker ran a
 * failed attempt.
 */
import { readdir, readFile, rm, utimes, writeFile } from 'node:fs/promises'
import { join } from 'node:path'
import { Context } from '@temporalio/activity'
import { type Client, WorkflowNotFoundError } from '@temporalio/client'
import type { ListedInstance } from '../../src/contract/instances.ts'
import { hostOfQueue } from '../../src/contract/queues-and-roles.ts'
import { messageOf } from '../../src/core/errors.ts'
import { isMarkedDir } from '../../src/driver-kit/scratch-dir.ts'
import { removeServerDir } from '../../src/driver-kit/scratch-server.ts'
import { requireResponsive } from '../../src/util/filesystem/mounts.ts'
import { logger } from '../../src/util/logging/logger.ts'
import { writeDurably } from '../../src/util/filesystem/durable-files.ts'
import { ifMissing } from '../../src/util/filesystem/missing-files.ts'
import { readInstanceRecord } from '../restore/instance-records.ts'
import { ensureStateDir, hasStateDir, type ScratchDisk } from './scratch-disk.ts'
import type { Services } from './services.ts'

const log = logger('worker')

/** The activities whose result gets the worker's name as `host`, because later steps need the same machine. */
const LOCATED_ACTIVITIES = [
  'snapshot',
  'dumpFromWal',
  'undoTransaction',
  'stageRestore',
  'findInstance',
  'findBackups',
  'planMigration',
]
const BACKUP_ACTIVITIES = ['snapshot', 'dump', 'removeSnapshot']
const JOURNALED_ACTIVITIES = [
  ...BACKUP_ACTIVITIES,
  'verifyPoint',
  'replayWal',
  'searchBackups',
  'undoTransaction',
  'findEarlierMistake',
  'dumpFromWal',
  'stageRestore',
  'commitRestore',
]

interface JournalEntry {
  /** The address and namespace of Temporal. Several installations can share /tmp. */
  temporal: string
  workflowId: string
  runId: string
  source: string
  /** The recovery point, if the run is a backup. */
  backupId?: string
  /** The directory of a restore in place whose commit has begun. It may hold the only copy of the replaced data. */
  committed?: string
}

const identifyTemporal = ({ config: { temporal } }: Services) => `${temporal.address}/${temporal.namespace}`

/** Runs an activity of a data worker. `disks` has the scratch directory of each source. */
export async function runOnScratchDisk(
  services: Services,
  disks: ReadonlyMap<string, ScratchDisk>,
  input: { source?: string; id?: string; instance?: string } | undefined,
  activity: () => Promise<unknown>,
): Promise<unknown> {
  const { activityType, taskQueue, workflowExecution } = Context.current().info
  if (activityType === 'listHostInstances') {
    const listed = ((await activity()) as ListedInstance[]).map((instance) => ({
      ...instance,
      host: disks.get(instance.source)?.name,
    }))
    return listed.filter(({ host }) => host === undefined || host === (hostOfQueue(taskQueue) ?? host))
  }
  const { source = '', id, instance } = input ?? {}
  const disk = disks.get(source)
  if (!disk || !workflowExecution) return activity()
  await requireResponsive(disk.root, 'STALLED')
  const backupId = BACKUP_ACTIVITIES.includes(activityType) ? id : undefined
  const committed = activityType === 'commitRestore' ? instance : undefined
  const entry = { temporal: identifyTemporal(services), ...workflowExecution, source, backupId, committed }
  const file = join(disk.stateDir, `${workflowExecution.runId}${backupId ?? ''}.json`)
  const isJournaled = JOURNALED_ACTIVITIES.includes(activityType)
  if (isJournaled) await writeEntry(disk, file, entry)
  const result = await activity()
  // The timer removes the entry later if this fails.
  if (isJournaled) await removeEntryIfUnused(disk, file, entry).catch(() => {})
  return LOCATED_ACTIVITIES.includes(activityType) ? { ...(result as object), host: disk.name } : result
}

/**
 * Only the loss of a commit's entry could destroy data. Other entries are best effort, so that a full disk does not
 * stop a streamed backup.
 */
async function writeEntry(disk: ScratchDisk, file: string, entry: JournalEntry): Promise<void> {
  try {
    await ensureStateDir(disk)
    await (entry.committed ? writeDurably : writeFile)(file, JSON.stringify(entry))
  } catch (error) {
    if (entry.committed) throw error
    log.warn({ file, error: messageOf(error) }, 'cannot write the journal, so a crash may leave temporary files')
  }
}

async function removeEntryIfUnused(disk: ScratchDisk, file: string, entry: JournalEntry): Promise<void> {
  if ((await listRunFiles(disk, entry)).length === 0) await rm(file, { force: true })
}

/**
 * Drivers name the temporary files of a backup `holdfast-<purpose>-<source>-<id>`, and instances are named after the
 * end of the run ID.
 */
async function listRunFiles(
  { root }: ScratchDisk,
  { source, backupId, runId, committed }: JournalEntry,
): Promise<string[]> {
  const pattern = backupId
    ? `^holdfast-[a-z]+-${source}-${backupId}($|[-.])`
    : `^(pitr|replay|restore|verify)-${runId.slice(-12)}`
  return (await readdir(root)).filter((name) => name !== committed && name.match(pattern))
}

/**
 * Removes the files and scratch servers of the runs that have ended, except the instances that they returned. Logs
 * failures.
 */
export async function removeLeftovers(services: Services, disks: ReadonlyMap<string, ScratchDisk>): Promise<void> {
  for (const disk of new Set(disks.values())) {
    if (!(await hasStateDir(disk))) continue
    // Keeps systemd-tmpfiles from deleting the name as an old file.
    await utimes(join(disk.stateDir, 'name'), new Date(), new Date()).catch(ifMissing(undefined))
    const remove = (name: string) =>
      removeRunFiles(services, disk, join(disk.stateDir, name))
        .catch(ifMissing(undefined))
        .catch((error: unknown) =>
          log.warn({ entry: name, error: messageOf(error) }, 'cannot remove the files that a run has left'),
        )
    // In parallel, so that a silent Temporal server delays a shutdown by one timeout and not by one for each entry.
    await Promise.all((await readdir(disk.stateDir)).filter((name) => name.endsWith('.json')).map(remove))
  }
}

async function removeRunFiles(services: Services, disk: ScratchDisk, file: string): Promise<void> {
  const { client } = services
  // The file is empty while it is being written.
  const readEntry = async () => JSON.parse((await readFile(file, 'utf8')) || '{}') as JournalEntry
  const entry = await readEntry()
  if (entry.temporal !== identifyTemporal(services)) return
  const isWanted = await client.connection.withDeadline(Date.now() + 10_000, () => findWantedInstances(client, entry))
  if (!isWanted) return
  // Read again, because a commit may have begun before the run ended.
  for (const name of await listRunFiles(disk, await readEntry())) {
    const dir = join(disk.root, name)
    const record = await readInstanceRecord(dir)
    if (record && !record.unfinishedRunId && isWanted(name)) continue
    if (!entry.backupId) await (await services.repositoryDriver(entry.source)).destroy({ dir })
    else await ((await isMarkedDir(dir)) ? removeServerDir(dir) : rm(dir, { recursive: true, force: true }))
    log.info({ dir }, 'removed the leftovers of an ended run')
  }
  await rm(file, { force: true })
}

/**
 * Returns a test for whether a user may know a finished instance of the run, or undefined while the run still needs its
 * files.
 */
async function findWantedInstances(client: Client, { workflowId, runId }: JournalEntry) {
  try {
    const handle = client.workflow.getHandle(workflowId, runId)
    const { status, parentExecution } = await handle.describe()
    const parent =
      parentExecution &&
      (await client.workflow.getHandle(parentExecution.workflowId ?? '', parentExecution.runId ?? '').describe())
    const isDrill = parent?.type === 'drill'
    if (status.name === 'RUNNING' || (isDrill && parent.status.name === 'RUNNING')) return undefined
    if (isDrill || status.name !== 'COMPLETED') return () => !isDrill && status.name !== 'CANCELLED'
    const { instance } = (await handle.result()) as { instance?: string }
    return (name: string) => name === instance
  } catch (error) {
    if (error instanceof WorkflowNotFoundError) return () => true
    throw error
  }
}
