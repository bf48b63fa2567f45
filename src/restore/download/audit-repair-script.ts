/** Records a repair script in the audit log as a download, because it has restored rows in plain text. */
import { randomUUID } from 'node:crypto'
import type { Config } from '../../config/schema.ts'
import { amendError, HoldfastError } from '../../core/errors.ts'
import { appendToAuditLogs, type RepositoryOpener } from '../../repository/catalog/audit-replication.ts'

/** The report of the audit record. The web server adds how the user has signed in, and the client's IP address. */
interface ScriptDownload {
  source: string
  instance: string
  tables?: readonly string[]
  requestedBy?: string
  authentication?: string
  address?: string
}

/**
 * Appends the record. Call it before anybody can read the script.
 *
 * @throws The error of the repository or the signing key if no repository accepts the record.
 */
export async function auditRepairScript(services: RepositoryOpener, config: Config, download: ScriptDownload) {
  const { source } = download
  const at = new Date().toISOString()
  const identity = {
    workflow: 'download',
    subject: source,
    workflowId: `download/${source}/${at}`,
    runId: randomUUID(),
  }
  const record = { ...identity, at, outcome: 'success', report: { ...download, format: 'repair script' } }
  await appendToAuditLogs(services, config, record, {}).catch((error: unknown) => {
    if (!(error instanceof HoldfastError)) throw error
    throw amendError(error, {
      message: `Cannot download the repair of ${source}, because the audit log is not writable. ${error.message}`,
    })
  })
}
