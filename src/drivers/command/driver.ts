/** The driver for custom data stores, whose backup, restore and verification are user-supplied commands. */
import { rejectPointInTimeTarget } from '../kit/manifest.ts'
import type { DriverDependencies, SourceDriver } from '../legacy.ts'
import { createCommandRunner } from './runner.ts'
import { backUpWithCommand, preflight } from './backup.ts'
import type { CommandSourceConfig } from './config.ts'
import { createInPlaceRestore, destroyInstance, restoreScratch } from './restore.ts'
import { verify } from './verify.ts'

export const createDriver = async (config: CommandSourceConfig, wiring: DriverDependencies): Promise<SourceDriver> =>
  createCommandDriver(config, wiring)

export function createCommandDriver(config: CommandSourceConfig, wiring: Pick<DriverDependencies, 'source' | 'secret'>): SourceDriver {
  const runner = createCommandRunner(config, wiring)
  const live = createInPlaceRestore(runner)
  return {
    kind: 'command',
    capabilities: { pointInTime: false, incremental: false, hostBound: config.host !== undefined, parts: false },
    preflight: (context) => preflight(runner, context),
    backup: (context, request, sink) => backUpWithCommand(runner, context, request, sink),
    async restore(context, manifest, source, { dir, to }) {
      rejectPointInTimeTarget('a capture', manifest, to)
      return restoreScratch(runner, context, manifest, source, dir)
    },
    verify: (context, manifest, { kind, dir }, options) =>
      verify(runner, context, manifest, kind === 'in-place' ? { target: 'live' } : { target: 'scratch', dir }, options),
    destroy: ({ dir }) => destroyInstance(runner, dir),
    ...(live && { inPlace: live }),
  }
}
