/** Reads and recreates schedules through the raw gRPC API, because the SDK's schedule objects drop fields that they do not know. */
import { canonicalBytes, blake3Hex } from '../../repository/catalog/signing.ts'
import { getGrpcStatusCode, GRPC, Memo, type NamespaceSession, Schedule, SearchAttributes } from '../../temporal/namespace-session.ts'
import { type MapOrderedLimits, mapOrdered } from '../../process/concurrency.ts'
import { messageToJson } from './namespace.ts'

/** A schedule in protobufjs JSON. */
export interface ScheduleRecord {
  id: string
  schedule: { state?: ScheduleState } & Record<string, unknown>
  memo?: Record<string, unknown>
  searchAttributes?: Record<string, unknown>
}
interface ScheduleState {
  paused?: boolean
  notes?: string
  [more: string]: unknown
}

const FETCH_CONCURRENCY = 16
const FETCH_LIMITS: MapOrderedLimits<{ id: string }> = { width: FETCH_CONCURRENCY, weight: () => 1, most: FETCH_CONCURRENCY }

/** Yields all schedules in list order, skipping any that are deleted during the iteration. */
export async function* readSchedules(session: NamespaceSession): AsyncGenerator<ScheduleRecord> {
  for await (const record of mapOrdered(listSchedules(session), FETCH_LIMITS, ({ id }) => findSchedule(session, id)))
    if (record) yield record
}

/** Fetches schedules by ID, because the list of schedules is only eventually consistent. Yields undefined for a missing schedule. */
export async function* findSchedules(
  session: NamespaceSession,
  wanted: readonly { id: string }[],
): AsyncGenerator<ScheduleRecord | undefined> {
  async function* all(): AsyncGenerator<{ id: string }> {
    yield* wanted
  }
  yield* mapOrdered(all(), FETCH_LIMITS, ({ id }) => findSchedule(session, id))
}

export async function* listSchedules(session: NamespaceSession): AsyncGenerator<{ id: string }> {
  let nextPageToken: Uint8Array = new Uint8Array()
  do {
    const page = await session.ask(({ workflowService }) =>
      workflowService.listSchedules({ namespace: session.namespace, maximumPageSize: 1000, nextPageToken }),
    )
    for (const { scheduleId } of page.schedules) if (scheduleId) yield { id: scheduleId }
    nextPageToken = page.nextPageToken
  } while (nextPageToken.length > 0)
}

export async function findSchedule(session: NamespaceSession, id: string): Promise<ScheduleRecord | undefined> {
  try {
    const described = await session.ask(({ workflowService }) =>
      workflowService.describeSchedule({ namespace: session.namespace, scheduleId: id }),
    )
    const { schedule, memo, searchAttributes } = messageToJson<Omit<ScheduleRecord, 'id'>>(described)
    return { id, schedule, ...(memo && { memo }), ...(searchAttributes && { searchAttributes }) }
  } catch (error) {
    if (getGrpcStatusCode(error) === GRPC.notFound) return undefined
    throw error
  }
}

export const isPaused = ({ schedule }: ScheduleRecord): boolean => schedule.state?.paused === true

/** Returns a digest of the schedule without its paused flag and note, which a restore changes. */
export function hashScheduleDefinition({
  schedule: { state = {}, ...schedule },
  memo = {},
  searchAttributes = {},
  id,
}: ScheduleRecord): string {
  const { paused: _, notes: __, ...rest } = state
  return blake3Hex(canonicalBytes({ id, schedule, state: rest, memo, searchAttributes }))
}

/** Returns the note prefix that marks a schedule as restored from the recovery point. */
const formatRestoreMarker = (point: string): string => `restored by Holdfast from ${point}`

/** Returns true if the schedule's note says that it was restored from this recovery point, for example by an earlier attempt. */
export const isRestoredFrom = ({ schedule }: ScheduleRecord, point: string): boolean =>
  schedule.state?.notes?.startsWith(`${formatRestoreMarker(point)};`) === true

/** Returns the state for a restored schedule. Its note records the original note and whether the original was paused. */
export function buildRestoredState(record: ScheduleRecord, point: string, running: boolean): ScheduleState {
  const { paused = false, notes = '', ...rest } = record.schedule.state ?? {}
  const was = `${paused ? 'paused' : 'running'} there${notes ? `, with the note: ${notes}` : ''}`
  return { ...rest, ...(!(running && !paused) && { paused: true }), notes: `${formatRestoreMarker(point)}; ${was}` }
}

export interface ScheduleRestoreOptions {
  /** `<source>/<id>`. */
  point: string
  /** If true, schedules that were active at backup time are restored unpaused. */
  running: boolean
  /** The restore's directory. It is the same for all attempts and differs between restores. */
  dir: string
}

/** The ID must differ between restores: the server ignores a repeated request ID, even if the schedule was deleted in the meantime. */
const buildRequestId = (dir: string, id: string): string => blake3Hex(Buffer.from(`${dir} ${id}`))

/** Creates the schedule. It is paused unless `running` is set and the original was active. */
export async function createSchedule(
  session: NamespaceSession,
  record: ScheduleRecord,
  { point, running, dir }: ScheduleRestoreOptions,
): Promise<void> {
  const { id: scheduleId, schedule, memo, searchAttributes } = record
  await session.ask(({ workflowService }) =>
    workflowService.createSchedule({
      namespace: session.namespace,
      scheduleId,
      schedule: Schedule.fromObject({ ...schedule, state: buildRestoredState(record, point, running) }),
      ...(memo && { memo: Memo.fromObject(memo) }),
      ...(searchAttributes && { searchAttributes: SearchAttributes.fromObject(searchAttributes) }),
      requestId: buildRequestId(dir, scheduleId),
    }),
  )
}

/** Replaces the definition of an existing schedule. The memo is unchanged, because the API does not update it. */
export async function updateSchedule(session: NamespaceSession, record: ScheduleRecord, point: string, running: boolean): Promise<void> {
  const { id: scheduleId, schedule, searchAttributes = {} } = record
  await session.ask(({ workflowService }) =>
    workflowService.updateSchedule({
      namespace: session.namespace,
      scheduleId,
      schedule: Schedule.fromObject({ ...schedule, state: buildRestoredState(record, point, running) }),
      searchAttributes: SearchAttributes.fromObject(searchAttributes),
      requestId: blake3Hex(Buffer.from(`${point} ${scheduleId} ${Date.now()}`)),
    }),
  )
}
