/** Implements `holdfast worker`. */
import type { WorkerCommandOptions } from '../src/cli/context.ts'
import { loadConfig } from '../src/config/load.ts'
import { logger } from '../src/observability/logger.ts'
import { installRuntime, parseRoles, startWorker } from './worker.ts'

const log = logger('worker')

/** Runs a worker until SIGINT or SIGTERM, then shuts it down gracefully. */
export async function serve({ configFile, roles, onReady }: WorkerCommandOptions): Promise<void> {
  const config = await loadConfig(configFile)
  installRuntime()
  const worker = await startWorker(config, parseRoles(roles))
  for (const signal of ['SIGINT', 'SIGTERM'] as const) {
    process.on(signal, () => {
      log.info({ signal }, 'stopping')
      void worker.stop()
    })
  }
  log.info({ roles, address: config.temporal.address }, 'serving')
  await onReady({ address: config.temporal.address, roles })
  await worker.ended
}
