/** The request that the steps of a restore share, and its conversion to the input of their activities. */
import type { ResolvedSource } from '../../activities/backup/backup.ts'
import type { ReplayRequest } from '../../activities/restore/new-instance.ts'
import type { ItemsAtRisk } from '../../src/contract/decisions.ts'
import {
  formatRestoreCommand,
  type RestoreInput,
  selectsBaseBackup,
  toDriverOptions,
} from '../../src/contract/restore-request.ts'
import type { RestoreDestination } from '../../src/contract/restore-sequence.ts'
import { control } from '../lib/activity-options.ts'
import type { Run } from '../lib/run-state.ts'

/** A restore whose destination is known. */
export interface RestoreRequest extends RestoreInput {
  destination: RestoreDestination
  /** Set for a point-in-time recovery. Its target selects the recovery point. */
  replay?: ReplayRequest
  /** The requested time (ISO 8601), if it only selects the backup. */
  notAfter?: string
  /** True if the request asks for the end of the WAL of a database. */
  isLastCommit?: boolean
  /** The requested timeline, for a dump that is recovered from WAL. */
  timeline?: number
  /** Set if a person has confirmed a preview. `atRisk` has the items that it showed. */
  confirmedPreview?: { atRisk?: ItemsAtRisk }
}

/** A request, with the run that executes it and the hosts and repositories of its source. */
export interface RestoreJob extends ResolvedSource {
  run: Run
  request: RestoreRequest
}

/**
 * Locates the source. Only a restore in place needs the live source, so every other restore also works while the source
 * is down.
 */
export async function resolveRestoreJob(run: Run, request: RestoreRequest): Promise<RestoreJob> {
  const { source, scenario, destination } = request
  const inPlace = destination.kind === 'in-place'
  const server = destination.kind === 'server' ? destination.server.name : undefined
  const resolved = await control.resolveSource({ source, scenario, inPlace, repositoryOnly: !inPlace, server })
  return { ...resolved, run, request: applyTarget(request, resolved) }
}

/** Decides what the target of a request means. Without WAL, a time selects the last backup before it. */
function applyTarget(request: RestoreRequest, { lacksReplay, walSource }: ResolvedSource): RestoreRequest {
  const { target, ...rest } = request
  if (lacksReplay && target?.time !== undefined)
    return { ...rest, notAfter: target.time, timeline: target.timeline, replay: undefined }
  if (walSource && target?.endOfLog && request.recoveryPoint === 'latest')
    return { ...rest, isLastCommit: true, timeline: target.timeline, replay: undefined }
  // A point-in-time recovery restores all tables, and passes its target in `replay`.
  return request.replay ? { ...rest, tables: undefined } : request
}

/** Returns the number of the event that selects the recovery point of an event store, if the request names none. */
export const getTargetEvent = ({ hasEvents, request }: RestoreJob): number | undefined =>
  hasEvents && request.recoveryPoint === 'latest' ? (request.replay ?? request).target?.sequence : undefined

/** Formats the command that repeats a request. `latest` also repeats its time, which an ID makes unnecessary. */
export function formatRequestCommand(request: RestoreRequest, recoveryPoint: string): string {
  const { notAfter: time, isLastCommit, timeline } = request
  const moment = time === undefined ? isLastCommit && { endOfLog: true as const } : { time }
  const target = recoveryPoint === 'latest' && moment ? { ...moment, timeline } : request.target
  return formatRestoreCommand({ ...request, recoveryPoint, target })
}

/** Returns the request for a restore to a new instance. */
export function toNewInstanceRequest(input: RestoreInput): RestoreRequest {
  const { target, tables = [], promote = true } = input
  const replay = target && selectsBaseBackup(input) ? { target, tables, promote } : undefined
  return { ...input, destination: { kind: 'new-instance' }, safetyBackup: false, replay }
}

/** Returns the input that all activities of a restore take. `options` is undefined if the request sets none. */
export function toActivityInput(request: RestoreRequest, { id, repository }: { id: string; repository?: string }) {
  const { source, destination, credentials } = request
  const options = toDriverOptions(request)
  const hasOptions = Object.values(options).some((value) => value !== undefined)
  return { source, id, repository, destination, credentials, options: hasOptions ? options : undefined }
}

/** Returns true if a restore replaces the live data of its source. With `into`, a driver restores next to that data. */
export const replacesSourceData = ({ destination, server, into }: RestoreRequest): boolean =>
  destination.kind === 'in-place' && (server !== undefined || into === undefined)
