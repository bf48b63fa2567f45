/** Fetches the history of a workflow run as raw protobuf bytes and checks that it is complete. */
import { Reader } from 'protobufjs'
import { errors, messageOf } from '../../core/errors.ts'
import {
  EventType,
  type ExecutionInfo,
  GetWorkflowExecutionHistoryRequest,
  History,
  type HistoryEvent,
  ifNotFound,
  type NamespaceSession,
  paginate,
} from './source-namespace.ts'

export interface FetchedHistory {
  info: ExecutionInfo
  /** An encoded `temporal.api.history.v1.History`. */
  bytes: Buffer
  events: number
  /**
   * Status of the run, such as `Running` or `Completed`. Derived from the last event, because a run can close after it
   * was listed.
   */
  status: string
}

const EVENTS_PER_PAGE = 1000

/**
 * Fetches the complete history of a workflow run. Returns undefined if the namespace's retention has deleted the run.
 * Throws INTEGRITY if the server returns an incomplete history.
 */
export async function fetchHistory(
  session: NamespaceSession,
  info: ExecutionInfo,
): Promise<FetchedHistory | undefined> {
  const readPage = async (nextPageToken: Uint8Array) => {
    const request = {
      namespace: session.namespace,
      execution: info.execution ?? {},
      maximumPageSize: EVENTS_PER_PAGE,
      nextPageToken,
    }
    const encoded = GetWorkflowExecutionHistoryRequest.encode(request).finish()
    return parseHistoryPage(await session.callRaw('GetWorkflowExecutionHistory', encoded))
  }
  const pages: Buffer[] = []
  try {
    for await (const page of paginate(readPage)) pages.push(...page.histories)
  } catch (error) {
    return ifNotFound(error)
  }
  // Concatenated protobuf messages decode as one merged message.
  const bytes = Buffer.concat(pages)
  const { events, problem } = inspectHistory(bytes)
  const object = `${info.execution?.workflowId}/${info.execution?.runId}`
  if (problem !== undefined)
    throw errors.integrity(`${session.address} returned a damaged history of ${object}: ${problem}`, {
      object,
      next: 'start the backup again; if it happens again, inspect the run: temporal workflow show',
    })
  return { info, bytes, events: events.length, status: getRunStatus(events.at(-1)) }
}

/**
 * Extracts fields 1 (history) and 3 (next page token) of a `GetWorkflowExecutionHistoryResponse` without decoding the
 * events.
 */
function parseHistoryPage(response: Buffer): { histories: Buffer[]; nextPageToken: Uint8Array } {
  const reader = Reader.create(response)
  const histories: Buffer[] = []
  let nextPageToken: Uint8Array = new Uint8Array()
  while (reader.pos < reader.len) {
    const tag = reader.uint32()
    if (tag >>> 3 === 1) histories.push(Buffer.from(reader.bytes()))
    else if (tag >>> 3 === 3) nextPageToken = reader.bytes()
    else reader.skipType(tag & 7)
  }
  return { histories, nextPageToken }
}

/**
 * Decodes a workflow history and checks it. The result has a `problem` if the history cannot be decoded, lacks the
 * start event or has a gap in its event IDs.
 */
export function inspectHistory(bytes: Uint8Array): { events: HistoryEvent[]; problem?: string } {
  try {
    const { events } = History.decode(bytes)
    return { events, ...checkEvents(events) }
  } catch (error) {
    return { events: [], problem: `it cannot be decoded: ${messageOf(error)}` }
  }
}

function checkEvents(events: HistoryEvent[]): { problem?: string } {
  if (events.length === 0) return { problem: 'it has no events' }
  const gap = events.findIndex(({ eventId }, index) => String(eventId) !== String(index + 1))
  if (gap >= 0) return { problem: `event ${gap + 1} has the ID ${events[gap]?.eventId}` }
  return events[0]?.eventType === EventType.EVENT_TYPE_WORKFLOW_EXECUTION_STARTED
    ? {}
    : { problem: 'it has no start event' }
}

/** Maps each closing event type to its status name in Temporal's visibility queries. */
const STATUS_BY_CLOSING_EVENT = new Map<unknown, string>([
  [EventType.EVENT_TYPE_WORKFLOW_EXECUTION_COMPLETED, 'Completed'],
  [EventType.EVENT_TYPE_WORKFLOW_EXECUTION_FAILED, 'Failed'],
  [EventType.EVENT_TYPE_WORKFLOW_EXECUTION_CANCELED, 'Canceled'],
  [EventType.EVENT_TYPE_WORKFLOW_EXECUTION_TERMINATED, 'Terminated'],
  [EventType.EVENT_TYPE_WORKFLOW_EXECUTION_CONTINUED_AS_NEW, 'ContinuedAsNew'],
  [EventType.EVENT_TYPE_WORKFLOW_EXECUTION_TIMED_OUT, 'TimedOut'],
])
export const CLOSED_STATUSES: readonly string[] = [...STATUS_BY_CLOSING_EVENT.values()]
export const getRunStatus = (last: HistoryEvent | undefined): string =>
  STATUS_BY_CLOSING_EVENT.get(last?.eventType) ?? 'Running'
