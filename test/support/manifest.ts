/** Builds a manifest from a driver's backup output, as the publish step does. */
import type { Manifest } from '../../src/core/records/schemas.ts'
import type { BackupRequest } from '../../src/driver-kit/job.ts'
import type { BackupOutput } from '../../src/core/records/driver-results.ts'

export function manifestOf(
  driver: string,
  request: BackupRequest,
  captured: BackupOutput,
  versions: Record<string, string>,
): Manifest {
  const now = new Date().toISOString()
  return {
    format: 'holdfast/v1',
    type: 'manifest',
    source: 'orders',
    id: request.id,
    driver,
    kind: request.kind,
    createdAt: now,
    completedAt: now,
    tags: [],
    holdfastVersion: '0.0.0',
    sizeBytes: captured.sizeBytes,
    storedBytes: captured.storedBytes ?? captured.artifacts.reduce((sum, { storedBytes }) => sum + storedBytes, 0),
    fileCount: captured.fileCount,
    artifacts: captured.artifacts,
    consistency: captured.consistency,
    versions,
    ...(captured.reference ? { reference: captured.reference } : {}),
    ...(captured.content ? { content: captured.content } : {}),
    ...(captured.inventory ? { inventory: captured.inventory } : {}),
    encryption: { recipients: [] },
    parents: [],
    warnings: captured.warnings,
    omissions: captured.omissions ?? [],
    workflowId: 'test',
    runId: 'test',
  }
}
