/** Derives from the result of a run the workflows that continue it, for users who have only Temporal's own tools. */
import type { NextWorkflow, WorkflowType } from './inputs.ts'
import { isBeyondRepair } from './repository-check.ts'
import type { CopyBackResult, RecoveryReport, RestoreReport, WorkflowResults } from './results.ts'
import { listTablesToCopyBack } from './table-preview.ts'

type Candidates = (NextWorkflow | false | undefined)[]
type InstanceRef = { source: string; instance: string; host?: string }

const NEXT_WORKFLOWS: { [T in WorkflowType]?: (result: WorkflowResults[T]) => Candidates } = {
  restore: (report) => (report.target === 'new-instance' ? listAfterRestore(report) : []),
  pointInTimeRecovery: listAfterRestore,
  copyBack: listAfterCopyBack,
  keepInstance: (result) => [toDiscard(result)],
  verifyRestore: ({ source, instance }) => [instance !== undefined && toDiscard({ source, instance })],
  failover: ({ group, from, isStandbyStreaming }) => [!isStandbyStreaming && toRebuild(group, from)],
  failback: ({ group, from, streaming }) => [!streaming && toRebuild(group, from)],
  checkRepository: ({ repositories }) =>
    repositories
      .filter(({ damaged }) => damaged.some(({ damage }) => !damage.every(isBeyondRepair)))
      .map(({ repository }) => ({
        description: `Repair ${repository} from a replica`,
        workflowType: 'checkRepository',
        input: { repository, repair: true, read: 'none' },
      })),
}

/**
 * Lists the workflows that a person may start after a run, the most likely first. The inputs have no `requestedBy`,
 * because another person may start them.
 */
export function listNextWorkflows<T extends WorkflowType>(type: T, result: WorkflowResults[T]): NextWorkflow[] {
  return (NEXT_WORKFLOWS[type]?.(result) ?? []).flatMap((next) => next || [])
}

function listAfterRestore(report: RestoreReport | RecoveryReport): Candidates {
  const { source, instance, host, revert, dependents, expiresAt, destination, isServerStopped } = report
  const tables = listTablesToCopyBack(report.tables)
  return [
    // One run covers all tables, so that they are copied in one transaction.
    tables.length > 0 && {
      description: 'Copy back into the live database',
      workflowType: 'copyBack',
      input: { source, instance, host, tables, ...(dependents ? { dependents: 'with' } : { revert }) },
    },
    (expiresAt !== undefined || isServerStopped) &&
      !destination && {
        description: isServerStopped
          ? 'Start and keep the restored instance'
          : `Keep the restored instance after ${expiresAt}`,
        workflowType: 'keepInstance',
        input: { source, instance, host },
      },
    toDiscard(report),
  ]
}

function listAfterCopyBack(result: CopyBackResult): Candidates {
  const { source, instance, tables, relatedTables, dependents, isInstanceRemoved } = result
  if (isInstanceRemoved) return []
  return [
    relatedTables && {
      description: 'Copy the related rows back',
      workflowType: 'copyBack',
      input: { source, instance, tables: relatedTables },
    },
    dependents &&
      tables.length > 0 && {
        description: 'Create the dependent objects',
        workflowType: 'copyBack',
        input: { source, instance, tables: tables.map(({ name }) => name), dependents: 'only' },
      },
    toDiscard(result),
  ]
}

const toDiscard = ({ source, instance, host }: InstanceRef): NextWorkflow => ({
  description: 'Remove the restored instance',
  workflowType: 'discardInstance',
  input: { source, instance, host },
})

const toRebuild = (group: string, site: string): NextWorkflow => ({
  description: `Rebuild ${site} as the standby, when it is reachable`,
  workflowType: 'rebuildStandby',
  input: { group },
})
