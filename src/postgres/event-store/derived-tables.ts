/** Tells the changes that rebuilds and restores make to lenses from accidents, for the comparison of backups. */
import type { Manifest } from '../../core/records/schemas.ts'
import type { EventsConfig } from '../dump-config.ts'
import { readRecordedWatermarks } from './event-log.ts'
import { type Lens, listLenses } from './lenses.ts'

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
