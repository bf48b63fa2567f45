/** Driver that backs up a PostgreSQL database with pg_dump from one snapshot, and verifies a restore table by table. */
import { rejectPointInTimeTarget } from '../kit/manifest.ts'
import type { LogicalSourceConfig } from './config.ts'
import type { DriverDependencies, SourceDriver } from '../legacy.ts'
import { destroyInstance } from '../../postgres/instance.ts'
import { markWalPosition } from '../../postgres/restore-point.ts'
import { createDumpImporter } from './import.ts'
import { backUpDatabase } from './backup.ts'
import type { SplitSizes } from './dump/split-archive.ts'
import { createLogicalInPlaceRestore } from './in-place.ts'
import { preflightDatabase } from './preflight.ts'
import { resolveRestorePrograms } from './programs.ts'
import { resolveDumpPrograms } from '../../postgres/programs.ts'
import { restoreScratch } from './restore.ts'
import { verifyDatabase } from './verify.ts'

export interface LogicalDriverOptions {
  /** Name of the source. It distinguishes sources with identical settings that are backed up in the same second. */
  name?: string
  /** How long to wait for a locked table. Defaults to 60 seconds. */
  lockWaitMs?: number
  /** Overrides the default sizes for splitting a dump into objects. */
  cutSizes?: SplitSizes
}

export const createDriver = async (config: LogicalSourceConfig, wiring: DriverDependencies): Promise<SourceDriver> =>
  createPostgresLogical(config, await wiring.connection(), { name: wiring.source })

export function createPostgresLogical(config: LogicalSourceConfig, connection: string, tuning: LogicalDriverOptions = {}): SourceDriver {
  const { name = '', lockWaitMs = 60_000, cutSizes } = tuning
  return {
    kind: 'postgres-logical',
    capabilities: { pointInTime: false, incremental: false, hostBound: false, parts: true, sharesObjects: true },
    mark: (_, label) => markWalPosition(connection, label),
    preflight: async (context) => preflightDatabase(await resolveDumpPrograms(config, connection), connection, context),
    async backup(context, request, sink) {
      return backUpDatabase(
        { name, config: await resolveDumpPrograms(config, connection), connection, lockWaitMs, cutSizes },
        context,
        request,
        sink,
      )
    },
    async restore(context, manifest, source, { dir, to, choice }) {
      rejectPointInTimeTarget('a dump', manifest, to, 'choose the recovery point by its id, or use a physical source')
      return restoreScratch(await resolveRestorePrograms(config, manifest), context, manifest, source, { dir, tables: choice?.tables })
    },
    verify: async (context, manifest, target, options) =>
      verifyDatabase(await resolveRestorePrograms(config, manifest), context, manifest, target, options),
    destroy: ({ dir }) => destroyInstance(dir),
    importer: createDumpImporter(config, connection),
    inPlace: createLogicalInPlaceRestore(config, connection),
  }
}
