/** The SDK's own messages in the form of ours: one structured line each, with secrets hidden. */
import { DefaultLogger, Runtime } from '@temporalio/worker'
import { logger } from '../src/observability/logs.ts'

const SDK_LOG_LEVELS = { TRACE: 'trace', DEBUG: 'debug', INFO: 'info', WARN: 'warn', ERROR: 'error' } as const

/**
 * Sends the Temporal SDK's messages to Holdfast's structured log, which redacts secrets and honors HOLDFAST_LOG_LEVEL. Call it before the
 * process creates a worker or connection.
 */
export function installRuntime(): void {
  const log = logger('temporal')
  Runtime.install({ logger: new DefaultLogger('INFO', ({ level, message, meta }) => log[SDK_LOG_LEVELS[level]]({ ...meta }, message)) })
}
