/** Lists the activities in a workflow history, which are the possible crash targets. */
import { readFileSync } from 'node:fs'

/** A history as printed by `temporal workflow show -o json` or returned by `handle.fetchHistory()`. */
export interface History {
  events?:
    | {
        activityTaskScheduledEventAttributes?: {
          activityId?: string | null
          activityType?: { name?: string | null } | null
        } | null
        markerRecordedEventAttributes?: {
          markerName?: string | null
          details?: Record<string, { payloads?: { data?: unknown }[] | null }> | null
        } | null
      }[]
    | null
}

export interface ScheduledActivity {
  type: string
  id: string
  /** True for a local activity, which appears in the history only as a marker. */
  local: boolean
  /** The name used in a crash plan: `type`, or `type#id` if the run has several activities of that type. */
  name: string
}

/** Returns the activities in scheduling order. Local activities are ordered by completion. */
export function listActivities(history: History): ScheduledActivity[] {
  const found = (history.events ?? []).flatMap((event) => {
    const scheduled = event.activityTaskScheduledEventAttributes
    if (scheduled) return [{ type: scheduled.activityType?.name ?? '', id: scheduled.activityId ?? '', local: false }]
    const marker = event.markerRecordedEventAttributes
    if (marker?.markerName !== 'core_local_activity') return []
    const { activity_type: type, activity_id: id } = decode(marker.details?.data?.payloads?.[0]?.data)
    return [{ type: type ?? '', id: id ?? '', local: true }]
  })
  const isUnique = (type: string) => found.filter((other) => other.type === type).length === 1
  return found.map((activity) => ({
    ...activity,
    name: isUnique(activity.type) ? activity.type : `${activity.type}#${activity.id}`,
  }))
}

/** Reads a history from a JSON file. */
export function readHistory(file: string): History {
  return JSON.parse(readFileSync(file, 'utf8')) as History
}

/** Decodes a marker payload, which is base64 in a JSON history and bytes in a fetched history. */
function decode(data: unknown): { activity_type?: string; activity_id?: string } {
  const bytes =
    typeof data === 'string' ? Buffer.from(data, 'base64') : Buffer.from((data as Uint8Array | undefined) ?? [])
  return bytes.length ? (JSON.parse(bytes.toString()) as { activity_type?: string; activity_id?: string }) : {}
}
