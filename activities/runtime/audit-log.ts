/**
 * Writes the signed audit record of a run, which outlives the workflow history, and copies records to the repositories
 * that missed them.
 */
import { Context } from '@temporalio/activity'
import { amendError, HoldfastError, messageOf } from '../../src/core/errors.ts'
import { logger } from '../../src/util/logging/logger.ts'
import { appendToAuditLogs, catchUpAuditLogs } from '../../src/repository/catalog/audit-replication.ts'
import { nameTemporalClients, type UnnamedRequests } from './client-identity.ts'
import type { Services } from './services.ts'

export interface AuditRecordInput {
  source?: string
  group?: string
  workflow: string
  outcome: string
  /** The result of the run, or its failure and the steps up to that failure. */
  report: unknown
  unnamed?: UnnamedRequests
  /**
   * The run and the ISO time of its record, if that run could not write the record itself. Every error is then
   * retryable.
   */
  deferred?: { workflowId: string; runId: string; at: string }
}

/** Creates the activity that appends to the audit log. It prefers the repository of the run's source. */
export function createAuditActivities(services: Services) {
  const { config } = services
  return {
    async writeAuditRecord({
      source,
      group,
      deferred,
      unnamed,
      ...content
    }: AuditRecordInput): Promise<{ writer: string; number: number }> {
      const preferred = config.sources[source ?? config.failoverGroups[group ?? '']?.source ?? '']?.repository
      const { workflowExecution, attempt } = Context.current().info
      const { workflowId = '', runId = '' } = workflowExecution ?? {}
      const record = {
        ...content,
        report: await nameTemporalClients(services.client, { report: content.report, unnamed }),
        subject: source ?? group,
        workflowId,
        runId,
        at: new Date().toISOString(),
        ...deferred,
      }
      const isRetry = attempt > 1 || deferred !== undefined
      return appendToAuditLogs(services, config, record, { preferred, isRetry }).catch((error: unknown) => {
        throw deferred && error instanceof HoldfastError ? amendError(error, { retryable: true }) : error
      })
    },
  }
}

/** The activity that appends to the audit log. */
export type AuditActivities = ReturnType<typeof createAuditActivities>

const CATCH_UP_INTERVAL_MS = 15_000

/** Runs `catchUpAuditLogs` regularly, while `getServices` returns services. Returns a function that stops it. */
export function startAuditCatchUp(getServices: () => Services | undefined): () => void {
  const stopped = new AbortController()
  let isRunning = false
  const timer = setInterval(async () => {
    const services = getServices()
    if (!services || isRunning) return
    isRunning = true
    await catchUpAuditLogs(services, services.config, stopped.signal).catch((error: unknown) =>
      logger('audit').warn({ error: messageOf(error) }, 'cannot compare the audit logs of the repositories'),
    )
    isRunning = false
  }, CATCH_UP_INTERVAL_MS).unref()
  return () => {
    clearInterval(timer)
    stopped.abort()
  }
}
