/**
 * Finds the lenses that must change together. A watermark belongs to a projector, and stands for all lenses that the
 * projector fills. If it moves for only one of them, the others get events twice or never.
 */
import { formatRestoreCommand, type RestoreInput } from '../../contract/restore-request.ts'
import { errors } from '../../core/errors.ts'
import type { EventsConfig } from '../dump-config.ts'
import { formatNames, type Lens, listLenses } from './lenses.ts'

const listLensesOf = (events: EventsConfig, projectors: readonly string[]): Lens[] =>
  listLenses(events).filter((lens) => lens.projectors.some((projector) => projectors.includes(projector)))

/** Returns the names of the projectors of some lenses, each once. */
export const listLensProjectors = (lenses: readonly Lens[]): string[] => [
  ...new Set(lenses.flatMap(({ projectors }) => projectors)),
]

/** Returns the lenses, and all that share a projector with them, directly or through another lens. */
export function addSharingLenses(events: EventsConfig, lenses: readonly Lens[]): Lens[] {
  const found = listLensesOf(events, listLensProjectors(lenses))
  return found.length > lenses.length ? addSharingLenses(events, found) : found
}

/** Formats the command that restores lenses in place. */
export const formatLensRestoreCommand = (
  { source, id }: { source: string; id: string },
  lenses: readonly Lens[],
  mode: RestoreInput['mode'] = 'replace',
): string =>
  formatRestoreCommand({ source, recoveryPoint: id, inPlace: true, parts: lenses.map(({ name }) => name), mode })

/**
 * Lists the lenses whose watermark a rebuild of `projection` resets, although they do not name that projection.
 *
 * @param projector - The projector that performs the rebuild. By default, it follows from the lenses.
 */
function listMissedLenses(events: EventsConfig, projection: string, projector?: string): Lens[] {
  const isRebuilt = ({ projections }: Lens) => projections.includes(projection)
  const certain = listLenses(events).filter((lens) => isRebuilt(lens) && lens.projectors.length === 1)
  const filled = listLensesOf(events, projector === undefined ? listLensProjectors(certain) : [projector])
  return filled.length > 1 ? filled.filter((lens) => !isRebuilt(lens)) : []
}

/** Throws SOURCE_UNFIT if a rebuild of `projection` would reset the watermark of a lens that it does not clear. */
export function requireCompleteRebuild(
  { source, events }: { source: string; events: EventsConfig },
  projection: string,
  projector?: string,
): void {
  const missed = listMissedLenses(events, projection, projector)
  if (missed.length === 0) return
  const names = formatNames(missed.map(({ name }) => name))
  const restore = formatLensRestoreCommand({ source, id: 'latest' }, addSharingLenses(events, missed))
  throw errors.sourceUnfit(
    `Cannot rebuild ${projection}: its projector also fills ${names}, which would get every event twice`,
    {
      object: projection,
      next: `if the rebuild also clears ${names}, add ${projection} to "projection" there, in sources.${source}.events.lenses. Otherwise restore the lenses together: ${restore}`,
    },
  )
}

/** Formats the commands that rebuild live lenses. Returns undefined if no projection rebuilds them safely. */
export function formatRebuildCommands(events: EventsConfig, lenses: readonly Lens[]): string | undefined {
  const projections = [...new Set(lenses.flatMap((lens) => lens.projections))]
  if (projections.length === 0 || projections.some((name) => listMissedLenses(events, name).length > 0))
    return undefined
  return projections.map((name) => `holdfast projection rebuild ${name}`).join(' && ')
}
