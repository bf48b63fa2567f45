/** Driver for an event store on PostgreSQL. It restores the whole store, the store up to an event number, or individual lenses. */
import type { BackupImporter, DriverDependencies, SourceDriver } from '../../legacy.ts'
import { destroyInstance } from '../../../postgres/instance.ts'
import { markWalPosition } from '../../../postgres/restore-point.ts'
import { createDumpImporter } from '../import.ts'
import { resolveRestorePrograms } from '../programs.ts'
import { resolveDumpPrograms } from '../../../postgres/programs.ts'
import { backUpEventStore } from './backup.ts'
import { type EventsSourceConfig, toLogicalConfig } from './config.ts'
import { createEventsInPlaceRestore } from './in-place.ts'
import { preflight } from './preflight.ts'
import { planEventRecovery, restore } from './restore.ts'
import { verifyEventStore } from './verify.ts'

export interface EventsDriverOptions {
  /** Name of the source. It distinguishes sources with identical settings that are backed up in the same second. */
  name?: string
  /** How long to wait for a locked table. Defaults to 60 seconds. */
  lockWaitMs?: number
  /** How long a backup waits for transactions that may hold an uncommitted event number. Defaults to 5 seconds. */
  settleMs?: number
}

export const createDriver = async (config: EventsSourceConfig, wiring: DriverDependencies): Promise<SourceDriver> =>
  createPostgresEvents(config, await wiring.connection(), { name: wiring.source })

export function createPostgresEvents(config: EventsSourceConfig, connection: string, tuning: EventsDriverOptions = {}): SourceDriver {
  const { name = '', lockWaitMs = 60_000, settleMs = 5_000 } = tuning
  return {
    kind: 'postgres-events',
    capabilities: { pointInTime: true, incremental: false, hostBound: false, parts: true, restoreOptions: ['parts', 'mode', 'toSequence'] },
    mark: (_, label) => markWalPosition(connection, label),
    preflight: async (context) => preflight(await resolveDumpPrograms(config, connection), connection, context),
    async backup(context, request, sink) {
      const ready = await resolveDumpPrograms(config, connection)
      return backUpEventStore({ name, config: ready, connection, lockWaitMs, settleMs }, context, request, sink)
    },
    restore: async (context, manifest, source, options) =>
      restore(await resolveRestorePrograms(config, manifest), context, manifest, source, options),
    plan: async (target, manifests) => planEventRecovery(target, manifests),
    verify: async (context, manifest, target, options) =>
      verifyEventStore(await resolveRestorePrograms(config, manifest), context, manifest, target, options),
    destroy: ({ dir }) => destroyInstance(dir),
    importer: createEventsImporter(config, connection),
    inPlace: createEventsInPlaceRestore(config, connection),
  }
}

/**
 * Imports existing dumps of the whole event store. They have no record of the settled event number, so they can be restored only in full.
 */
function createEventsImporter(config: EventsSourceConfig, connection: string): BackupImporter {
  const { table, outbox, watermarks } = config.events
  return createDumpImporter(toLogicalConfig(config), connection, {
    tables: [table, outbox.table, watermarks.table],
    warnings: ['it does not say up to which event its log is complete, so it can be restored only as a whole'],
  })
}
