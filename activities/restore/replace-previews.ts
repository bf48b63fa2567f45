/** Removes the unused instances of earlier previews of the same repair. */
import type { RestoreReport } from '../../src/contract/results.ts'
import { SEARCH_ATTRIBUTES } from '../../src/contract/search-attributes.ts'
import { messageOf } from '../../src/core/errors.ts'
import { formatShortList } from '../../src/core/format.ts'
import { describeRun } from '../../src/temporal/runs/describe.ts'
import type { Services } from '../runtime/services.ts'
import { instanceDir } from './instance-dirs.ts'
import { type InstanceRecord, listInstanceRecords, readInstanceRecord } from './instance-records.ts'
import { removeIfUnused } from './instances.ts'

const LIST_TIMEOUT_MS = 10_000

/**
 * Removes the earlier previews that the instance of `report` makes redundant, unless they were kept or changed, or a
 * client or a copy-back uses them. Call it only for the report that the user gets.
 *
 * @returns The report, with a note that names the removed instances, or says why they remain until they expire.
 */
export async function replaceEarlierPreviews(services: Services, report: RestoreReport): Promise<RestoreReport> {
  const current = await readInstanceRecord(instanceDir(services, report.source, report.instance))
  if (!current?.preview) return report
  const note = await removeReplaced(services, current).then(
    (removed) => removed.length > 0 && `This preview replaces ${formatShortList(removed)}.`,
    (error: unknown) => `Cannot remove the earlier previews of this repair, so they expire later: ${messageOf(error)}`,
  )
  return note ? { ...report, notes: [...(report.notes ?? []), note] } : report
}

async function removeReplaced(services: Services, current: InstanceRecord): Promise<string[]> {
  const earlier = (await listInstanceRecords(services, [current.host])).filter((other) => replaces(current, other))
  if (earlier.length === 0) return []

  const needed = await listCopyBackInstances(services, current.source)
  const removed: string[] = []
  for (const { instance, dir } of earlier)
    if (!needed.includes(instance) && (await removeIfUnused(services, dir))) removed.push(instance)
  return removed
}

/**
 * Concurrent previews do not replace each other, because both results are new to their readers. A preview without a
 * server does not replace one for which the user has requested a server.
 */
const replaces = ({ instance, preview, isOnDemand }: InstanceRecord, other: InstanceRecord): boolean =>
  preview !== undefined &&
  other.instance !== instance &&
  other.preview?.repairKey === preview.repairKey &&
  Date.parse(other.createdAt) < Date.parse(preview.startedAt) &&
  (!isOnDemand || other.isOnDemand === true)

/** Lists the instances of the open copy-backs to a source, even if they wait for a confirmation or a lock. */
function listCopyBackInstances({ client }: Services, source: string): Promise<unknown[]> {
  return client.withDeadline(Date.now() + LIST_TIMEOUT_MS, async () => {
    const query = "WorkflowType = 'copyBack' AND ExecutionStatus = 'Running'"
    const instances: unknown[] = []
    for await (const { workflowId, typedSearchAttributes } of client.workflow.list({ query }))
      if ((typedSearchAttributes.get(SEARCH_ATTRIBUTES.source) ?? source) === source)
        instances.push((await describeRun(client, workflowId)).input?.['instance'])
    return instances
  })
}
