/** Driver for NATS JetStream, which uses native snapshots to back up streams, consumers, key-value buckets and object buckets. */
import { HoldfastError } from '../../core/errors.ts'
import { requireOneMoment } from '../common/one-moment.ts'
import type { DriverWiring, SourceDriver } from '../driver.ts'
import { capture } from './capture.ts'
import type { NatsSourceConfig } from './config.ts'
import { createLive } from './live.ts'
import { livePlace } from './places.ts'
import { preflight } from './preflight.ts'
import { restoreScratch } from './restore.ts'
import { destroyScratch } from './server.ts'
import { verify } from './verify.ts'

/** Creates the driver for one NATS source. It connects only when an operation runs. */
export const createDriver = async (config: NatsSourceConfig, wiring: Pick<DriverWiring, 'source' | 'secret'>): Promise<SourceDriver> => {
  const place = livePlace(config, wiring)
  return {
    kind: 'nats',
    capabilities: { pointInTime: false, incremental: false, hostBound: false, parts: true, choices: ['parts', 'mode'] },
    preflight: (context) => preflight(config, place, context),
    capture: (context, _request, sink) => capture(config, place, context, sink),
    async restore(context, manifest, source, { dir, to, choice }) {
      requireOneMoment('a snapshot', manifest, to)
      if (choice?.mode)
        throw new HoldfastError('INPUT_INVALID', '--mode needs --in-place: without it, the streams are restored to a new server', {
          object: `${manifest.source}/${manifest.id}`,
          next: 'leave --mode out, or add --in-place',
        })
      return restoreScratch(config, context, manifest, source, { dir, choice })
    },
    verify: (context, manifest, target, options) => verify(config, context, manifest, target, options),
    destroy: ({ dir }) => destroyScratch(dir),
    live: createLive(config, place),
  }
}
