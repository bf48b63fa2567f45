/** Writes the signed audit record of a run. Records form one numbered chain per host, and outlive the workflow history. */
import { Context } from '@temporalio/activity'
import { errors } from '../../src/core/errors.ts'
import { getLocalAuditWriter } from '../../src/repository/catalog/audit-log.ts'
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
  return {
    async writeAuditRecord({ source, group, workflow, outcome, report }: AuditRecordInput): Promise<{ writer: string; number: number }> {
      const owner = source ?? (group && config.failoverGroups[group]?.source)
      const repository = owner ? getSourceConfig(config, owner).repository : Object.keys(config.repositories)[0]
      if (!repository) throw errors.configInvalid('Cannot write the audit record of this run: no repository is configured')
      const { workflowId = '', runId = '' } = Context.current().info.workflowExecution ?? {}
      const catalog = await services.catalog(repository)
      const writer = getLocalAuditWriter()
      const record = { at: new Date().toISOString(), workflow, subject: source ?? group, workflowId, runId, outcome, report }
      return { writer, number: await catalog.appendAuditRecord(writer, record) }
    },
  }
}

/** The activity that appends to the audit log. */
export type AuditActivities = ReturnType<typeof createAuditActivities>
