/** Driver that backs up a PostgreSQL database with pg_dump from one snapshot, and verifies a restore table by table. */
import { requireOneMoment } from '../common/one-moment.ts'
import type { LogicalSourceConfig } from './config.ts'
import type { DriverWiring, SourceDriver } from '../driver.ts'
import { destroyInstance } from '../postgres-common/instance.ts'
import { mark } from '../postgres-common/mark.ts'
import { createAdoption } from './adopt.ts'
import { capture } from './capture.ts'
import type { CutSizes } from './cut.ts'
import { createLive } from './live.ts'
import { preflight } from './preflight.ts'
import { readyToDump, readyToRestore } from './programs.ts'
import { restoreScratch } from './restore.ts'
import { verify } from './verify.ts'

export interface LogicalTuning {
  /** Name of the source. It distinguishes sources with identical settings that are backed up in the same second. */
  name?: string
  /** How long to wait for a locked table. Defaults to 60 seconds. */
  lockWaitMs?: number
  /** Overrides the default sizes for splitting a dump into objects. */
  cutSizes?: CutSizes
}

export const createDriver = async (config: LogicalSourceConfig, wiring: DriverWiring): Promise<SourceDriver> =>
  createPostgresLogical(config, await wiring.connection(), { name: wiring.source })

export function createPostgresLogical(config: LogicalSourceConfig, connection: string, tuning: LogicalTuning = {}): SourceDriver {
  const { name = '', lockWaitMs = 60_000, cutSizes } = tuning
  return {
    kind: 'postgres-logical',
    capabilities: { pointInTime: false, incremental: false, hostBound: false, parts: true, sharesObjects: true },
    mark: (_, label) => mark(connection, label),
    preflight: async (context) => preflight(await readyToDump(config, connection), connection, context),
    async capture(context, request, sink) {
      return capture({ name, config: await readyToDump(config, connection), connection, lockWaitMs, cutSizes }, context, request, sink)
    },
    async restore(context, manifest, source, { dir, to, choice }) {
      requireOneMoment('a dump', manifest, to, 'choose the recovery point by its id, or use a physical source')
      return restoreScratch(await readyToRestore(config, manifest), context, manifest, source, { dir, tables: choice?.tables })
    },
    verify: async (context, manifest, target, options) =>
      verify(await readyToRestore(config, manifest), context, manifest, target, options),
    destroy: ({ dir }) => destroyInstance(dir),
    adoption: createAdoption(config, connection),
    live: createLive(config, connection),
  }
}
