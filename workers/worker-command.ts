/** Implements `holdfast worker`. */
import type { WorkerCommandOptions } from '../src/cli/context.ts'
import { loadConfig } from '../src/config/load.ts'
import { hasErrorCode } from '../src/core/errors.ts'
import { logger } from '../src/observability/logger.ts'
import { requireOwnNamespace } from '../src/temporal/schedules.ts'
import { ignoreOutputErrors, keepLivenessProbe, withNewClient } from './background-tasks.ts'
import { installRuntime, parseRoles, startWorker } from './worker.ts'

const log = logger('worker')

/** Runs a worker until SIGINT or SIGTERM, then shuts it down gracefully. */
export async function serve({ configFile, roles, onReady }: WorkerCommandOptions): Promise<void> {
  const config = await loadConfig(configFile)
  const { control, data } = parseRoles(roles)
  // A host's worker does not wait for this, because it may have to fence its server. A Temporal that does not answer is reported below.
  if (control || data)
    await withNewClient(config, (client) => requireOwnNamespace(client, config)).catch((error: unknown) => {
      if (hasErrorCode(error, 'CONFIG_INVALID')) throw error
    })
  ignoreOutputErrors()
  installRuntime()
  const worker = await startWorker(config, parseRoles(roles))
  const signalled = new Promise<string>((resolve) => {
    for (const signal of ['SIGINT', 'SIGTERM'] as const) process.on(signal, resolve)
  })
  const stopping = new AbortController()
  const probing = control && keepLivenessProbe(config, stopping.signal)
  try {
    log.info({ roles, address: config.temporal.address }, 'serving')
    await onReady({ address: config.temporal.address, roles })
    log.info({ signal: await Promise.race([signalled, worker.ended]) }, 'stopping')
  } finally {
    stopping.abort()
    await Promise.all([worker.stop(), probing])
  }
}
