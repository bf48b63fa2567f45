/** The replay scenario for an import of existing backups. */
import { sourceFakes } from '../support/workflows/source.ts'
import type { Scenario } from '../support/workflows/stage.ts'

/** Two dumps are imported, and one other file is skipped. */
export function importScenario(): Scenario {
  const found = (day: string) => ({
    origin: day.repeat(32),
    from: `/var/backups/orders_202501${day}.dump`,
    kind: 'imported',
    createdAt: `2025-01-${day}T02:00:00.000Z`,
    completedAt: `2025-01-${day}T02:00:00.000Z`,
    description: 'imported',
    tags: ['imported'],
    sizeBytes: 1000,
    warnings: [],
  })
  const skipped = [{ from: '/var/backups/README', reason: 'it is no dump', damaged: false }]
  return {
    name: 'import',
    type: 'importBackups',
    input: { source: 'orders', from: ['/var/backups'], requestedBy: 'ana' },
    fakes: sourceFakes({
      findBackups: async () => ({
        backups: [found('11'), found('12')],
        alreadyImported: 1,
        remaining: 0,
        skipped,
        skippedCount: 1,
        damagedCount: 0,
      }),
      importBackup: async () => ({
        attempt: 1,
        digest: 'd'.repeat(64),
        sizeBytes: 1000,
        storedBytes: 400,
        fileCount: 1,
        warnings: [],
      }),
    }),
  }
}
