import type { Adoption } from '../driver.ts'
import { createAdoption } from '../postgres-logical/adopt.ts'
import { type EventsSourceConfig, logicalOf } from './config.ts'

/**
 * Imports existing dumps of the whole event store. They have no record of the settled event number, so they can be restored only in full.
 */
export function createEventsAdoption(config: EventsSourceConfig, connection: string): Adoption {
  const { table, outbox, watermarks } = config.events
  return createAdoption(logicalOf(config), connection, {
    tables: [table, outbox.table, watermarks.table],
    warnings: ['it does not say up to which event its log is complete, so it can be restored only as a whole'],
  })
}
