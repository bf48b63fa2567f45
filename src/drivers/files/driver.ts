/** The driver for files and configuration. It stores a directory as a tar archive with an index, and verifies restores file by file. */
import { rejectPointInTimeTarget } from '../kit/manifest.ts'
import type { DriverDependencies, SourceDriver } from '../legacy.ts'
import { backUpFiles } from './backup.ts'
import type { FilesSourceConfig } from './config.ts'
import { createInPlaceRestore, diffFiles } from './in-place.ts'
import { preflight } from './preflight.ts'
import { restoreScratch } from './restore.ts'
import { removeScratch } from './extract.ts'
import { verify } from './verify.ts'

export const createDriver = async (config: FilesSourceConfig, _wiring: DriverDependencies): Promise<SourceDriver> =>
  createFilesDriver(config)

export function createFilesDriver(config: FilesSourceConfig): SourceDriver {
  return {
    kind: 'files',
    capabilities: {
      pointInTime: false,
      incremental: false,
      hostBound: config.host !== undefined,
      parts: true,
      restoreOptions: ['parts', 'into', 'mode'],
    },
    preflight: (context) => preflight(config, context),
    backup: (context, request, sink) => backUpFiles(config, context, request, sink),
    async restore(context, manifest, source, { dir, to, choice }) {
      rejectPointInTimeTarget('an archive', manifest, to)
      return restoreScratch(config, context, manifest, source, { dir, ...(choice && { choice }) })
    },
    verify: (context, manifest, target, options) => verify(context, manifest, target, options),
    destroy: ({ dir }) => removeScratch(dir),
    inPlace: createInPlaceRestore(config),
    diff: (manifest, choice, looking) => diffFiles(config, manifest, choice, looking),
  }
}
