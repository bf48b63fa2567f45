/** Special rules for lenses and watermarks in comparisons of backups and in table repairs. */
import type { Manifest } from '../../core/records/schemas.ts'
import type { EventsConfig } from '../dump-config.ts'
import { readRecordedWatermarks } from './event-log.ts'
import { toWarnings, type Warning } from '../../core/warnings.ts'
import { formatNames, type Lens, listLenses, matchesTable } from './lenses.ts'
import { addSharingLenses, formatLensRestoreCommand, formatRebuildCommands } from './shared-projectors.ts'

type Recorded = Pick<Manifest, 'inventory'>

const listPatterns = (events: EventsConfig, lenses: readonly Lens[]): string[] =>
  lenses.length > 0 ? [events.watermarks.table, ...lenses.flatMap(({ patterns }) => patterns)] : []

/** Returns the `schema.table` patterns of the lenses and their watermarks. A rebuild deletes and rewrites their rows. */
export const listDerivedPatterns = (events: EventsConfig): string[] => listPatterns(events, listLenses(events))

/** Like {@link listDerivedPatterns}, but only for the lenses whose watermarks went back between two backups. */
export function listResetPatterns(events: EventsConfig, earlier: Recorded, later: Recorded): string[] {
  const wentBack = (projector: string) => {
    const before = readRecordedWatermarks(earlier, projector)
    const after = readRecordedWatermarks(later, projector)
    return before && (!after || after.least < before.least || after.total < before.total)
  }
  return listPatterns(
    events,
    listLenses(events).filter(({ projectors }) => projectors.some(wentBack)),
  )
}

/**
 * Returns a warning if some of the qualified table names belong to a lens or are the watermarks, because a copy-back
 * restores only one of the two.
 */
export function warnOfDerivedTables(events: EventsConfig, source: string, tables: readonly string[]): Warning[] {
  const isAffected = (lens: Lens) => tables.some((table) => matchesTable(listPatterns(events, [lens]), table))
  const affected = listLenses(events).filter(isAffected)
  if (affected.length === 0) return []
  const repair =
    formatRebuildCommands(events, affected) ??
    `choose a recovery point from before the loss for ${formatLensRestoreCommand({ source, id: 'latest' }, addSharingLenses(events, affected))}`
  return toWarnings(
    'dependents',
    `A copy-back does not replay events, so ${formatNames(affected.map(({ name }) => name))} can disagree with its watermarks. After it: ${repair}`,
  )
}
