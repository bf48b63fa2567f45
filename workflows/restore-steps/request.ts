/** The request that the steps of a restore share, and its conversion to the input of their activities. */
import type { ResolvedSource } from '../../activities/backup/backup.ts'
import type { ReplayRequest } from '../../activities/restore/new-instance.ts'
import type { ItemsAtRisk } from '../../src/contract/decisions.ts'
import type { ParsedInput } from '../../src/contract/inputs.ts'
import type { RestoreDestination } from '../../src/contract/restore-sequence.ts'
import { control } from '../lib/activity-options.ts'
import { type Run, unlessEmpty } from '../lib/run-state.ts'

/** A restore whose destination is known. */
export interface RestoreRequest extends Partial<Omit<ParsedInput<'restore'>, 'target'>> {
  source: string
  recoveryPoint: string
  destination: RestoreDestination
  /** True if the restore backs up the live data before it replaces that data. */
  safetyBackup: boolean
  /** Set for a point-in-time recovery. Its target selects the recovery point. */
  replay?: ReplayRequest & { switchWal?: boolean }
  /** The requested time (ISO 8601), if it only selects the backup. */
  notAfter?: string
  /** Set if a person has confirmed a preview. `atRisk` has the items that it showed. */
  confirmedPreview?: { atRisk?: ItemsAtRisk }
}

/** A request, with the run that executes it and the hosts and repositories of its source. */
export interface RestoreJob extends ResolvedSource {
  run: Run
  request: RestoreRequest
}

/** Locates the source. Only a restore in place needs the live source, so every other restore also works while the source is down. */
export async function resolveRestoreJob(run: Run, request: RestoreRequest): Promise<RestoreJob> {
  const { source, scenario, destination } = request
  const inPlace = destination.kind === 'in-place'
  const server = destination.kind === 'server' ? destination.server.name : undefined
  const resolved = await control.resolveSource({ source, scenario, inPlace, repositoryOnly: !inPlace, server })
  return { ...resolved, run, request: resolved.lacksReplay ? withoutReplay(request) : request }
}

/** Converts a restore to a time into a restore of the last backup before that time. */
function withoutReplay(request: RestoreRequest): RestoreRequest {
  const { time, replay, ...rest } = request
  const notAfter = time ?? replay?.target.time
  return notAfter === undefined ? request : { ...rest, notAfter, tables: rest.tables ?? (replay && unlessEmpty(replay.tables)) }
}

/** Returns the input that all activities of a restore take. `options` is undefined if the request sets none. */
export function toActivityInput(request: RestoreRequest, { id, repository }: { id: string; repository?: string }) {
  const { source, destination, credentials, parts, tables, mode, time, sequence, endOfLog, skipDamaged } = request
  const { roles, createRoles, skipUnrestorable, acceptDifferences } = request
  // With a server, `into` is the name of the database, which the destination has.
  const into = request.server === undefined ? request.into : undefined
  const serverOptions = { roles, createRoles, skipUnrestorable, acceptDifferences }
  const options = { parts, tables, into, mode, time, sequence, endOfLog, skipDamaged, ...serverOptions }
  const hasOptions = Object.values(options).some((value) => value !== undefined)
  return { source, id, repository, destination, credentials, options: hasOptions ? options : undefined }
}

/** Returns true if a restore replaces the live data of its source. With `into`, a driver restores next to that data. */
export const replacesSourceData = ({ destination, server, into }: RestoreRequest): boolean =>
  destination.kind === 'in-place' && (server !== undefined || into === undefined)
