/**
 * The part of a restore's input that its title shows. Lists of runs and audit records have no input, so they carry this
 * summary.
 */
import type { RestoreInput } from './restore-request.ts'

/** The scope and the destination of a restore. */
export interface RestoreScope {
  /** `new-instance`, `in-place` or `server`. Absent if it is unknown. */
  target?: string
  server?: string
  /** The first requested table, and the number of all requested tables. */
  tables?: { first: string; count: number }
  /** The time up to which WAL is replayed (ISO 8601). */
  time?: string
}

/** Summarizes the input of a restore or a point-in-time recovery. Returns undefined for other workflows. */
export function toRestoreScope(type: string, input: object = {}): RestoreScope | undefined {
  if (type !== 'restore' && type !== 'pointInTimeRecovery') return undefined
  const { inPlace, server, tables: names, target } = input as Partial<RestoreInput>
  const tables = names?.[0] ? { first: names[0], count: names.length } : undefined
  if (type === 'pointInTimeRecovery') return { tables, time: target?.time }
  return { target: server ? 'server' : inPlace ? 'in-place' : 'new-instance', server, tables, time: target?.time }
}
