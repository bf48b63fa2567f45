/**
 * Reads and recreates schedules through the raw gRPC API, because the SDK's schedule objects drop fields that they do
 * not know.
 */
import { randomUUID } from 'node:crypto'
import type { Manifest } from '../../core/records/schemas.ts'
import { mapConcurrently, mapOrdered } from '../../util/concurrency/parallel.ts'
import { until } from '../../util/concurrency/wait.ts'
import { blake3Hex, canonicalBytes } from '../../repository/catalog/signing.ts'
import {
  GRPC,
  getGrpcStatusCode,
  ifNotFound,
  Memo,
  type NamespaceSession,
  paginate,
  Schedule,
  SearchAttributes,
} from './source-namespace.ts'
import type { RestoreJob } from '../../driver-kit/job.ts'

/** A schedule in protobufjs JSON. Only the fields that the driver reads are declared. */
export interface ScheduleRecord {
  id: string
  schedule: { state?: { paused?: boolean; notes?: string } }
  memo?: Record<string, unknown>
  searchAttributes?: Record<string, unknown>
}

const FETCH_CONCURRENCY = 16

/** Yields all schedules in list order, skipping any that are deleted during the iteration. */
export async function* readSchedules(session: NamespaceSession): AsyncGenerator<ScheduleRecord> {
  const limits = { concurrency: FETCH_CONCURRENCY, weight: () => 1, maxWeight: FETCH_CONCURRENCY }
  for await (const record of mapOrdered(listSchedules(session), limits, ({ id }) => findSchedule(session, id)))
    if (record) yield record
}

/**
 * Fetches the current definitions of the given schedules from the server, and omits missing schedules. Each is fetched
 * by ID, because the schedule list is only eventually consistent.
 */
export async function findSchedules(
  session: NamespaceSession,
  records: readonly ScheduleRecord[],
): Promise<ScheduleRecord[]> {
  const live = await mapConcurrently(records, ({ id }) => findSchedule(session, id), FETCH_CONCURRENCY)
  return live.filter((record) => record !== undefined)
}

export async function* listSchedules({ call, namespace }: NamespaceSession): AsyncGenerator<{ id: string }> {
  const readPage = (nextPageToken: Uint8Array) =>
    call(({ workflowService }) => workflowService.listSchedules({ namespace, maximumPageSize: 1000, nextPageToken }))
  for await (const page of paginate(readPage))
    for (const { scheduleId } of page.schedules) if (scheduleId) yield { id: scheduleId }
}

export async function findSchedule(
  { call, namespace }: NamespaceSession,
  id: string,
): Promise<ScheduleRecord | undefined> {
  const response = await call(({ workflowService }) =>
    workflowService.describeSchedule({ namespace, scheduleId: id }),
  ).catch(ifNotFound)
  if (!response) return undefined
  const { schedule, memo, searchAttributes } = response.toJSON() as ScheduleRecord
  return { id, schedule, memo, searchAttributes }
}

export const isPaused = ({ schedule }: ScheduleRecord): boolean => schedule.state?.paused === true

/** Returns a digest of the schedule without its paused flag and note, which a restore changes. */
export function hashSchedule({ id, schedule, memo = {}, searchAttributes = {} }: ScheduleRecord): string {
  const { paused: _, notes: __, ...state } = schedule.state ?? {}
  return blake3Hex(canonicalBytes({ id, schedule: { ...schedule, state }, memo, searchAttributes }))
}

/** Builds the inventory entry for a namespace's schedules: their number, how many are paused, and a combined digest. */
export const summarizeSchedules = (digests: string[], paused: number) => ({
  schedules: digests.length,
  paused,
  digest: blake3Hex(canonicalBytes(digests.toSorted())),
})

/**
 * Returns the text that a restore puts at the start of a schedule's note, to record which recovery point the schedule
 * came from.
 */
const formatRestoreMarker = ({ source, id }: Manifest): string => `restored by Holdfast from ${source}/${id};`

/**
 * Returns true if the schedule's note says that it was restored from this recovery point, for example by an earlier
 * attempt.
 */
export const isRestoredFrom = ({ schedule }: ScheduleRecord, manifest: Manifest): boolean =>
  schedule.state?.notes?.startsWith(formatRestoreMarker(manifest)) === true

/**
 * Recreates backed-up schedules in a namespace. By default, each schedule is created paused, with a note that records
 * its original state.
 *
 * @param unpause - If true, schedules that were active at backup time are not paused.
 * @param replace - If true, existing schedules are overwritten.
 * @returns The IDs of existing schedules that were left unchanged. A schedule is not listed if an earlier restore of
 *   the same recovery point created it.
 */
export async function restoreSchedules(
  job: RestoreJob<unknown>,
  session: NamespaceSession,
  records: readonly ScheduleRecord[],
  { unpause, replace }: { unpause: boolean; replace: boolean },
): Promise<string[]> {
  const unchanged: string[] = []
  for (const [index, original] of records.entries()) {
    job.onProgress({ phase: `schedule ${original.id}`, parts: index })
    const { paused = false, notes, ...rest } = original.schedule.state ?? {}
    const description = `${paused ? 'paused' : 'running'} at backup time${notes ? `, with the note: ${notes}` : ''}`
    const state = { ...rest, paused: paused || !unpause, notes: `${formatRestoreMarker(job.manifest)} ${description}` }
    const record = { ...original, schedule: { ...original.schedule, state } }
    if (await createScheduleIfMissing(session, record, job.dir)) continue
    if (replace) await updateSchedule(job, session, record)
    else {
      const live = await findSchedule(session, record.id)
      if (live && !isRestoredFrom(live, job.manifest)) unchanged.push(record.id)
    }
  }
  return unchanged
}

/** Creates a schedule. Returns false and changes nothing if the ID is already in use. */
async function createScheduleIfMissing(
  { call, namespace }: NamespaceSession,
  record: ScheduleRecord,
  dir: string,
): Promise<boolean> {
  const request = {
    namespace,
    scheduleId: record.id,
    schedule: Schedule.fromObject(record.schedule),
    memo: record.memo && Memo.fromObject(record.memo),
    searchAttributes: record.searchAttributes && SearchAttributes.fromObject(record.searchAttributes),
    // The server ignores a repeated request ID, even if the schedule was deleted in the meantime. The restore's
    // directory is the same for all attempts, and differs between restores.
    requestId: blake3Hex(Buffer.from(`${dir} ${record.id}`)),
  }
  try {
    await call(({ workflowService }) => workflowService.createSchedule(request))
    return true
  } catch (error) {
    if (getGrpcStatusCode(error) === GRPC.alreadyExists) return false
    throw error
  }
}

/** Replaces the definition of an existing schedule. The memo is unchanged, because the API does not update it. */
async function updateSchedule(
  { signal }: RestoreJob<unknown>,
  session: NamespaceSession,
  record: ScheduleRecord,
): Promise<void> {
  const request = {
    namespace: session.namespace,
    scheduleId: record.id,
    schedule: Schedule.fromObject(record.schedule),
    searchAttributes: SearchAttributes.fromObject(record.searchAttributes ?? {}),
    requestId: randomUUID(),
  }
  await session.call(({ workflowService }) => workflowService.updateSchedule(request))
  // The server acknowledges an update before the schedule's workflow applies it.
  const isApplied = async () => {
    const live = await findSchedule(session, record.id)
    return (
      live !== undefined &&
      live.schedule.state?.notes === record.schedule.state?.notes &&
      isPaused(live) === isPaused(record)
    )
  }
  await until(isApplied, { timeoutMs: 60_000, label: `the schedule ${record.id} to show its restored state`, signal })
}
