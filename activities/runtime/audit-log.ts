/** Writes the signed audit record of a run. Records form one numbered chain per host, and outlive the workflow history. */
import { Context } from '@temporalio/activity'
import type { WorkflowResult } from '../../src/contract/results.ts'
import { errors, messageOf } from '../../src/core/errors.ts'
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
      const { workflowExecution, attempt } = Context.current().info
      const { workflowId = '', runId = '' } = workflowExecution ?? {}
      const catalog = await services.catalog(repository)
      const writer = getLocalAuditWriter()
      const record = { at: new Date().toISOString(), workflow, subject: source ?? group, workflowId, runId, outcome, report }
      const number = await catalog.appendAuditRecord(writer, record, attempt > 1)
      // The record is stored, so a failure must not repeat or fail the activity. `holdfast audit verify` shows the age of the newest head.
      if (workflow === 'replicate')
        await publishHeads(services, { repository, writer, number }, report as Partial<WorkflowResult<'replicate'>>).catch(
          (error: unknown) =>
            Context.current().log.warn(`Cannot store the head of the audit log in a replica repository: ${messageOf(error)}`),
        )
      return { writer, number }
    },
  }
}

/** Stores the number and digest of a record in the repositories that a replication reached, so that its removal can be detected. */
async function publishHeads(
  services: Services,
  { repository, writer, number }: { repository: string; writer: string; number: number },
  { replicas = [] }: { replicas?: { to: string }[] },
): Promise<void> {
  const repositoryId = services.config.repositories[repository]?.id
  if (repositoryId === undefined || replicas.length === 0) return
  const { digest } = await (await services.catalog(repository)).readAuditLink(writer, number)
  const head = { repositoryId, writer, number, digest, at: new Date().toISOString() }
  await Promise.all(replicas.map(async ({ to }) => (await services.catalog(to)).publishAuditHead(head)))
}

/** The activity that appends to the audit log. */
export type AuditActivities = ReturnType<typeof createAuditActivities>
