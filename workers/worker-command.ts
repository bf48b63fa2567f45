/** Implements `holdfast worker`. */
import type { WorkerCommandOptions } from '../src/cli/context.ts'
import { loadConfig } from '../src/config/load.ts'
import { logger } from '../src/observability/logger.ts'
import { ignoreOutputErrors, keepLivenessProbe } from './background-tasks.ts'
import { installRuntime, parseRoles, startWorker } from './worker.ts'

const log = logger('worker')

/** Runs a worker until SIGINT or SIGTERM, then shuts it down gracefully. */
export async function serve({ configFile, roles, onReady }: WorkerCommandOptions): Promise<void> {
  const config = await loadConfig(configFile)
  ignoreOutputErrors()
  installRuntime()
  const worker = await startWorker(config, parseRoles(roles))
  const signalled = new Promise<string>((resolve) => {
    for (const signal of ['SIGINT', 'SIGTERM'] as const) process.on(signal, resolve)
  })
  const stopping = new AbortController()
  const probing = parseRoles(roles).control && keepLivenessProbe(config, stopping.signal)
  try {
    log.info({ roles, address: config.temporal.address }, 'serving')
    await onReady({ address: config.temporal.address, roles })
    log.info({ signal: await Promise.race([signalled, worker.ended]) }, 'stopping')
  } finally {
    stopping.abort()
    await Promise.all([worker.stop(), probing])
  }
}
