/** Driver for NATS JetStream, which uses native snapshots to back up streams, consumers, key-value buckets and object buckets. */
import { errors } from '../../core/errors.ts'
import { rejectPointInTimeTarget } from '../kit/manifest.ts'
import type { DriverDependencies, SourceDriver } from '../legacy.ts'
import { backupStreams } from './backup.ts'
import type { NatsSourceConfig } from './config.ts'
import { createInPlaceRestore } from './in-place.ts'
import { createSourceEndpoint } from './client.ts'
import { preflight } from './preflight.ts'
import { restoreScratch } from './restore.ts'
import { destroyScratch } from './scratch.ts'
import { verify } from './verify.ts'

/** Creates the driver for one NATS source. It connects only when an operation runs. */
export const createDriver = async (
  config: NatsSourceConfig,
  wiring: Pick<DriverDependencies, 'source' | 'secret'>,
): Promise<SourceDriver> => {
  const endpoint = createSourceEndpoint(config, wiring)
  return {
    kind: 'nats',
    capabilities: { pointInTime: false, incremental: false, hostBound: false, parts: true, restoreOptions: ['parts', 'mode'] },
    preflight: (context) => preflight(config, endpoint, context),
    backup: (context, _request, sink) => backupStreams(config, endpoint, context, sink),
    async restore(context, manifest, source, { dir, to, choice }) {
      rejectPointInTimeTarget('a snapshot', manifest, to)
      if (choice?.mode)
        throw errors.inputInvalid('--mode needs --in-place: without it, the streams are restored to a new server', {
          object: `${manifest.source}/${manifest.id}`,
          next: 'leave --mode out, or add --in-place',
        })
      return restoreScratch(config, context, manifest, source, { dir, choice })
    },
    verify: (context, manifest, target, options) => verify(config, context, manifest, target, options),
    destroy: ({ dir }) => destroyScratch(dir),
    inPlace: createInPlaceRestore(config, endpoint),
  }
}
