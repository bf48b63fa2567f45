/** The driver for a Temporal namespace. It recreates settings and schedules, and restores workflow histories as files to read or replay. */
import { errors } from '../../core/errors.ts'
import { rejectPointInTimeTarget } from '../kit/manifest.ts'
import type { DriverDependencies, SourceDriver } from '../legacy.ts'
import type { BundleLimits } from './bundles.ts'
import { backUpNamespace } from './backup.ts'
import type { TemporalSourceConfig } from './config.ts'
import { createNamespaceEndpoint } from '../../temporal/namespace-session.ts'
import { createInPlaceRestore } from './in-place.ts'
import { preflight } from './preflight.ts'
import { restoreToScratch } from './restore.ts'
import { destroyScratch } from './scratch.ts'
import { verifyNamespace } from './verify.ts'

export type TemporalWiring = Pick<DriverDependencies, 'source' | 'secret' | 'orchestrator'>

export const createDriver = async (config: TemporalSourceConfig, wiring: TemporalWiring): Promise<SourceDriver> =>
  createTemporalDriver(config, wiring)

export function createTemporalDriver(config: TemporalSourceConfig, wiring: TemporalWiring, limits?: BundleLimits): SourceDriver {
  const place = createNamespaceEndpoint(config, wiring)
  return {
    kind: 'temporal',
    capabilities: {
      pointInTime: false,
      incremental: true,
      hostBound: false,
      parts: true,
      sharesObjects: true,
      restoreOptions: ['parts', 'mode'],
    },
    preflight: (context) => preflight(config, place, context),
    backup: (context, request, sink) => backUpNamespace({ config, place, ...(limits && { limits }) }, context, request, sink),
    async restore(context, manifest, source, { dir, to, choice }) {
      rejectPointInTimeTarget('an export', manifest, to)
      if (choice?.mode)
        throw errors.inputInvalid('--mode needs --in-place: without it, the workflows are restored to a new namespace', {
          object: `${manifest.source}/${manifest.id}`,
          next: 'leave --mode out, or add --in-place',
        })
      return restoreToScratch(config, context, manifest, source, { dir, choice })
    },
    verify: (context, manifest, target, options) => verifyNamespace(config, context, manifest, target, options),
    destroy: ({ dir }) => destroyScratch(dir),
    inPlace: createInPlaceRestore(config, place, wiring),
  }
}
