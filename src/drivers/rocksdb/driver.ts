/** The RocksDB driver. It backs up checkpoints with deduplication by file content, and verifies a restored store by reading every key. */
import { rejectPointInTimeTarget } from '../kit/manifest.ts'
import type { DriverDependencies, SourceDriver } from '../legacy.ts'
import { createImporter } from './import.ts'
import { backUpCheckpoint } from './backup.ts'
import { makeCheckpoint, type RocksdbDriverOptions } from './checkpoint.ts'
import type { RocksdbSourceConfig } from './config.ts'
import { createInPlaceRestore } from './in-place.ts'
import { removeCheckpointDir } from './store-directory.ts'
import { preflight } from './preflight.ts'
import { destroyInstance, restore } from './restore.ts'
import { verify } from './verify.ts'

export const createDriver = async (config: RocksdbSourceConfig, { source }: Pick<DriverDependencies, 'source'>): Promise<SourceDriver> =>
  createRocksdbDriver({ config, source, steadyMs: 60_000 })

export function createRocksdbDriver(driverOptions: RocksdbDriverOptions): SourceDriver {
  const { config, source } = driverOptions
  return {
    kind: 'rocksdb',
    capabilities: { pointInTime: false, incremental: true, hostBound: true, parts: false, sharesObjects: true, restoreOptions: ['into'] },
    preflight: (context) => preflight(config, context),
    snapshot: (context, request) => makeCheckpoint(driverOptions, context, request),
    removeSnapshot: (_, id) => removeCheckpointDir(config, source, id),
    backup: (context, request, sink) => backUpCheckpoint(config, context, request, sink),
    async restore(context, manifest, artifacts, { dir, to, choice }) {
      rejectPointInTimeTarget('a checkpoint', manifest, to)
      return restore(config, context, manifest, artifacts, { dir, ...(choice && { choice }) })
    },
    verify: (context, manifest, target, options) => verify(config, context, manifest, target, options),
    destroy: ({ dir }) => destroyInstance(dir),
    importer: createImporter(config),
    inPlace: createInPlaceRestore(config),
  }
}
