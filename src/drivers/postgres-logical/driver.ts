/** Driver that backs up a PostgreSQL database with pg_dump from one snapshot, and verifies a restore table by table. */
import { join } from 'node:path'
import { markWalPosition } from '../../postgres/backup/backup-sessions.ts'
import { destroyInstance } from '../../postgres/instance/isolated-instance.ts'
import type { Driver } from '../../driver-kit/driver.ts'
import { backUpDatabase } from './backup.ts'
import type { EventsConfig, EventStoreConfig, LogicalSourceConfig } from '../../postgres/dump-config.ts'
import { backUpEventStore } from './event-store/backup.ts'
import { eventStoreInPlace } from './event-store/in-place.ts'
import { preflightEventStore } from './event-store/preflight.ts'
import { planEventRecovery, restoreEventStore } from './event-store/restore.ts'
import { verifyEventStore } from './event-store/verify.ts'
import { createDumpImporter } from './import.ts'
import { databaseInPlace } from '../../postgres/restore/dump-in-place.ts'
import { preflightDatabase } from './preflight.ts'
import { restoreDatabase } from '../../postgres/restore/restore-dump.ts'
import { verifyDatabase } from '../../postgres/verify/verify-dump.ts'

const PROGRAMS = [
  'postgres',
  'pg_ctl',
  'pg_amcheck',
  'pg_dump',
  'pg_dumpall',
  'pg_restore',
  'psql',
  'initdb',
  'vacuumdb',
]

const common = {
  increments: 'deltas',
  // Without `binDir`, the programs depend on the version of the server.
  programs: ({ binDir }) =>
    binDir ? PROGRAMS.map((name) => ({ program: join(binDir, name), purpose: 'backs up and verifies' })) : [],
  mark: ({ connection }, label) => markWalPosition(connection, label),
  cleanup: ({ dir }) => destroyInstance(dir),
} satisfies Partial<Driver<LogicalSourceConfig>>

const databaseDriver: Driver<LogicalSourceConfig> = {
  ...common,
  restoreOptions: ['tables', 'jobs'],
  preflight: preflightDatabase,
  backup: backUpDatabase,
  restore: restoreDatabase,
  verify: verifyDatabase,
  inPlace: databaseInPlace,
  importer: createDumpImporter(),
}

const createEventStoreDriver = ({ table, outbox, watermarks }: EventsConfig): Driver<EventStoreConfig> => ({
  ...common,
  restoreOptions: ['sequence', 'jobs'],
  partsHint: 'lenses',
  preflight: preflightEventStore,
  backup: backUpEventStore,
  restore: restoreEventStore,
  verify: verifyEventStore,
  inPlace: eventStoreInPlace,
  pointInTime: { plan: async ({ config }, target, manifests) => planEventRecovery(config.events, target, manifests) },
  importer: createDumpImporter({
    tables: [table, outbox.table, watermarks.table],
    warnings: ['the dump does not record how far its event log is complete, so it can be restored only as a whole'],
  }),
})

/**
 * Returns the driver for a postgres-logical source. A source with an `events` section gets the event store driver,
 * which can also restore up to an event number, or restore individual read-model schemas.
 */
export const driver = ({ events }: LogicalSourceConfig): Driver<LogicalSourceConfig> =>
  events ? createEventStoreDriver(events) : databaseDriver
