/** Writes the signed audit record of a run. Records form one numbered chain per host, and outlive the workflow history. */
import { Context } from '@temporalio/activity'
import { hostname } from 'node:os'
import { errors } from '../../src/core/errors.ts'
import { type Services, getSourceConfig } from './services.ts'

export interface AuditRecordInput {
  source?: string
  group?: string
  workflow: string
  outcome: string
  /** The result of the run, or its failure and the steps up to that failure. */
  report: unknown
}

/**
 * Creates the activity that appends to the audit log. It uses the repository of the run's source, or else the first configured repository.
 */
export function createAuditActivities(services: Services) {
  const { config } = services
  const selectRepository = (input: AuditRecordInput): string => {
    const source = input.source ?? (input.group ? config.failoverGroups[input.group]?.source : undefined)
    const repository = source ? getSourceConfig(config, source).repository : Object.keys(config.repositories)[0]
    if (!repository) throw errors.configInvalid('Cannot write the record of this run: no repository is configured')
    return repository
  }
  return {
    async writeAuditRecord(input: AuditRecordInput): Promise<{ writer: string; number: number }> {
      const { workflowExecution } = Context.current().info
      const catalog = await services.catalog(selectRepository(input))
      const writer = hostname()
        .toLowerCase()
        .replace(/[^a-z0-9-]/g, '-')
      const number = await catalog.appendAuditRecord(writer, {
        at: new Date().toISOString(),
        workflow: input.workflow,
        workflowId: workflowExecution?.workflowId ?? '',
        runId: workflowExecution?.runId ?? '',
        outcome: input.outcome,
        report: input.report,
      })
      return { writer, number }
    },
  }
}
/** The activity that appends to the audit log. */
export type AuditActivities = ReturnType<typeof createAuditActivities>
