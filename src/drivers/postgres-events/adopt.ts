import type { BackupImporter } from '../driver.ts'
import { createDumpImporter } from '../postgres-logical/adopt.ts'
import { type EventsSourceConfig, toLogicalConfig } from './config.ts'

/**
 * Imports existing dumps of the whole event store. They have no record of the settled event number, so they can be restored only in full.
 */
export function createEventsImporter(config: EventsSourceConfig, connection: string): BackupImporter {
  const { table, outbox, watermarks } = config.events
  return createDumpImporter(toLogicalConfig(config), connection, {
    tables: [table, outbox.table, watermarks.table],
    warnings: ['it does not say up to which event its log is complete, so it can be restored only as a whole'],
  })
}
