/** Driver for an event store on PostgreSQL. It restores the whole store, the store up to an event number, or individual lenses. */
import type { DriverWiring, SourceDriver } from '../driver.ts'
import { destroyInstance } from '../postgres-common/instance.ts'
import { mark } from '../postgres-common/mark.ts'
import { readyToDump, readyToRestore } from '../postgres-logical/programs.ts'
import { createEventsAdoption } from './adopt.ts'
import { capture } from './capture.ts'
import type { EventsSourceConfig } from './config.ts'
import { createEventsLive } from './live.ts'
import { preflight } from './preflight.ts'
import { plan, restore } from './restore.ts'
import { verify } from './verify.ts'

export interface EventsTuning {
  /** Name of the source. It distinguishes sources with identical settings that are backed up in the same second. */
  name?: string
  /** How long to wait for a locked table. Defaults to 60 seconds. */
  lockWaitMs?: number
  /** How long a backup waits for transactions that may hold an uncommitted event number. Defaults to 5 seconds. */
  settleMs?: number
}

export const createDriver = async (config: EventsSourceConfig, wiring: DriverWiring): Promise<SourceDriver> =>
  createPostgresEvents(config, await wiring.connection(), { name: wiring.source })

export function createPostgresEvents(config: EventsSourceConfig, connection: string, tuning: EventsTuning = {}): SourceDriver {
  const { name = '', lockWaitMs = 60_000, settleMs = 5_000 } = tuning
  return {
    kind: 'postgres-events',
    capabilities: { pointInTime: true, incremental: false, hostBound: false, parts: true, choices: ['parts', 'mode', 'toSequence'] },
    mark: (_, label) => mark(connection, label),
    preflight: async (context) => preflight(await readyToDump(config, connection), connection, context),
    async capture(context, request, sink) {
      const ready = await readyToDump(config, connection)
      return capture({ name, config: ready, connection, lockWaitMs, settleMs }, context, request, sink)
    },
    restore: async (context, manifest, source, options) =>
      restore(await readyToRestore(config, manifest), context, manifest, source, options),
    plan: async (target, manifests) => plan(target, manifests),
    verify: async (context, manifest, target, options) =>
      verify(await readyToRestore(config, manifest), context, manifest, target, options),
    destroy: ({ dir }) => destroyInstance(dir),
    adoption: createEventsAdoption(config, connection),
    live: createEventsLive(config, connection),
  }
}
