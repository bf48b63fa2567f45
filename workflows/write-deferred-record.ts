/** The internal workflow that holds an audit record until a repository accepts it. */
import type { AuditRecordInput } from '../activities/runtime/audit-log.ts'
import { controlWith } from './lib/activity-options.ts'
import { requireParent } from './lib/define-workflow.ts'

/** Writes the audit record that another run could not write. Retries without a limit. */
export async function writeDeferredRecord(record: AuditRecordInput): Promise<void> {
  requireParent()
  await controlWith({ retry: { initialInterval: '5s', maximumInterval: '1m' } }).writeAuditRecord(record)
}
