/** Finds the audit records of one drill, restore or failover and of its child runs. Needs no Temporal server. */
import type { Config } from '../../config/schema.ts'
import type { DrillReport } from '../../contract/drills.ts'
import type { RunTrace } from '../../contract/run-trace.ts'
import type { RunView } from '../../contract/updates-and-signals.ts'
import { errors } from '../../core/errors.ts'
import type { AuditRecord } from '../../core/records/audit-record.ts'
import type { Warning } from '../../core/warnings.ts'
import type { IndexedAuditKey, Located } from '../../repository/catalog/audit-log.ts'
import { listRecoveryRecords, readAuditRecords, readChainedRecord } from '../status/audit-records.ts'
import type { CatalogProvider } from '../../repository/catalog/catalog.ts'

/**
 * The fields that the `report` of any reported run can have. The workflow's result adds others, unless the run failed.
 */
interface RecordedDetails {
  requestedBy?: string
  authentication?: string
  reason?: string
  actions?: RunView['log']
  /** The error code, if the run failed. */
  code?: string
  warnings?: Warning[]
  trace?: RunTrace
}

/** An audit record with a valid signature, and the runs that it started. */
export interface RecordedRun
  extends Pick<AuditRecord, 'writer' | 'number' | 'at' | 'workflow' | 'workflowId' | 'runId' | 'outcome'> {
  repository: string
  report: RecordedDetails
  trace: RunTrace
  children: RecordedRun[]
}

/**
 * Reads the records of a run.
 *
 * @param name - A Temporal run ID, `latest`, or a workflow ID or the name of a drill for its newest recorded run.
 * @returns The `run`, and `gaps`: sentences about records that are missing, invalid or unreachable, and may belong in
 *   its report.
 * @throws NOT_FOUND, or STORE_UNREACHABLE if a repository that may have the record cannot be listed.
 * @throws INTEGRITY if the record is missing or its signature is invalid.
 */
export async function findRecordedRun(services: CatalogProvider, config: Config, name: string) {
  const { keys, unreachable } = await listRecoveryRecords(services, config)
  const gaps: string[] = []
  const byId = keys.find(({ runId }) => runId === name)
  const failures = Object.entries(unreachable).map(
    ([repository, message]) => `${repository} cannot be read: ${message}`,
  )
  if (!byId) gaps.push(...failures.map((failure) => `A newer run may be missing, because the repository ${failure}`))

  const read = async (key: Located<IndexedAuditKey>): Promise<RecordedRun | string> => {
    const { writer, number, runId } = key
    const { record, problem, repository } = await readChainedRecord(services, key)
    const position = `record ${number} of ${writer} in ${repository}`
    // The index is not signed, so it could point to the record of another run.
    if (record?.runId !== runId) return `${position}: ${record ? 'it belongs to another run' : problem}`
    if (problem) gaps.push(`The audit log is damaged before ${position}: ${problem}`)
    const run = toRecordedRun(record, repository)
    for (const child of run.trace.children) {
      const childKey = keys.find(({ runId }) => runId === child.runId)
      const found = childKey ? await read(childKey) : 'it has no audit record'
      if (typeof found === 'string')
        gaps.push(`The steps of the ${child.workflow} ${child.runId} are missing: ${found}`)
      else run.children.push(found)
    }
    return run
  }

  const key = byId ?? (name === 'latest' ? keys[0] : await findNewestByName(services, keys, name, gaps))
  if (!key) throw notFoundError(name, failures)
  const run = await read(key)
  if (typeof run !== 'string') return { run, gaps }
  throw errors.integrity(`Cannot report ${name} from ${run}`, { object: name, next: 'holdfast audit verify' })
}

async function findNewestByName(
  services: CatalogProvider,
  keys: Located<IndexedAuditKey>[],
  name: string,
  gaps: string[],
) {
  let index = 0
  for await (const { record, problem, number, writer } of readAuditRecords(services, keys)) {
    if (!record)
      gaps.push(`A newer run may be missing, because record ${number} of ${writer} cannot be used: ${problem}`)
    else if (record.workflowId === name || (record.report as Partial<DrillReport>).drill === name) return keys[index]
    index++
  }
  return undefined
}

/** Returns the run of a record, without its child runs. */
export function toRecordedRun(record: AuditRecord, repository: string): RecordedRun {
  const report = record.report as RecordedDetails
  const emptyTrace = {
    startedAt: record.at,
    subject: record.subject,
    children: [],
    steps: [],
    waits: [],
    rollbacks: [],
  }
  return { ...record, repository, report, trace: report.trace ?? emptyTrace, children: [] }
}

function notFoundError(name: string, failures: string[]): Error {
  if (failures.length > 0)
    return errors.storeUnreachable(`Cannot find the run ${name}, and the repository ${failures.join('; ')}`, {
      object: name,
    })
  if (name === 'latest')
    return errors.notFound('No drill, restore or failover has ended yet', {
      object: name,
      next: 'holdfast drill run --scope restore <source>',
    })
  const message = `There is no report of ${name}. A drill, restore or failover has one after it has ended, unless it was terminated in Temporal`
  return errors.notFound(message, {
    object: name,
    next: 'holdfast report latest; for a run in progress: holdfast run show <run>',
    details: { isUnknownName: true },
  })
}
