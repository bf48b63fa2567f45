/** The messages of Temporal's API that this driver reads and writes; the package is CommonJS and has them in one object. */
import proto, { type temporal } from '@temporalio/proto'

/** The protobuf package is CommonJS and exports all message types in one object. */
const api = proto.temporal.api
export const { History } = api.history.v1
export const { Schedule } = api.schedule.v1
export const { Memo, SearchAttributes } = api.common.v1
export const { GetWorkflowExecutionHistoryRequest } = api.workflowservice.v1
export const { EventType, IndexedValueType } = api.enums.v1

export type HistoryEvent = temporal.api.history.v1.IHistoryEvent
export type ExecutionInfo = temporal.api.workflow.v1.IWorkflowExecutionInfo
export type Timestamp = { seconds?: unknown; nanos?: number | null }

/** Creates a protobuf duration from a decimal number of seconds. Undefined means zero. */
export const toProtoDuration = (seconds: string | undefined) => proto.google.protobuf.Duration.fromObject({ seconds: seconds ?? '0' })

/** Formats a protobuf timestamp as ISO 8601 in UTC, with nanosecond precision. */
export function formatProtoTimestamp(time: Timestamp | null | undefined): string | undefined {
  if (!time) return undefined
  const fraction = String(time.nanos ?? 0).padStart(9, '0')
  return new Date(Number(time.seconds ?? 0) * 1000).toISOString().replace('.000Z', `.${fraction}Z`)
}
