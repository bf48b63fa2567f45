/** Verifies the audit log, and that no repository has lost a record that the audit log or Temporal knows of. */
import { z } from 'zod'
import type { Config } from '../../config/schema.ts'
import type { MissingRecords } from '../../contract/expected-records.ts'
import { hasErrorCode, messageOf } from '../../core/errors.ts'
import type { AuditRecord } from '../../core/records/audit-record.ts'
import type { RepositoryOpener } from '../../repository/catalog/audit-replication.ts'
import { isHomeOfChain } from '../../repository/catalog/audit-log.ts'
import { createRecordWitness } from '../../temporal/record-witness.ts'
import { createMissingRecordFinder } from '../status/missing-records.ts'
import { probeListener } from '../../util/concurrency/wait.ts'
import { createConnection, parseAddress } from '../../util/network/temporal-connection.ts'
import { type AuditIntegrity, verifyAuditLogs } from './audit-integrity.ts'

interface RecordCompleteness extends AuditIntegrity {
  missingRecords: MissingRecords[]
  /**
   * The error message if Temporal was not read. Only the recovery points that the audit log names were then checked.
   */
  temporal?: string
}

const backupReportSchema = z.object({
  source: z.string(),
  storedIn: z.array(z.object({ repository: z.string(), id: z.string() })),
})

/**
 * Reads every audit record, and lists every source. Reports an unreachable repository or Temporal server in the result.
 * A lost recovery point that only the audit log names becomes expected, so that the status and a repair see it too.
 */
export async function verifyRecords(services: RepositoryOpener, config: Config): Promise<RecordCompleteness> {
  const named: MissingRecords[] = []
  const integrity = await verifyAuditLogs(services, config, {
    onRecord: (record) => named.push(...listStoredPoints(config, record)),
  })
  const connection = createConnection(config.temporal)
  const findMissing = createMissingRecordFinder(services, config)
  const result: RecordCompleteness = { ...integrity, missingRecords: [] }
  // Temporal's client would retry a refused connection for ten seconds.
  const { host, port } = parseAddress(config.temporal.address)
  if ((await probeListener(host, port)) === 'no')
    result.temporal = `Temporal at ${config.temporal.address} is not running.`
  for (const repository of Object.keys(config.repositories).filter((name) => !(name in result.unreachable)))
    try {
      const { id } = config.repositories[repository] ?? {}
      const catalog = await services.catalog(repository)
      await catalog.scan()
      const known = result.temporal
        ? []
        : await findMissing(connection.connected, repository).catch((error: unknown) => {
            if (!hasErrorCode(error, 'TEMPORAL_UNREACHABLE')) throw error
            result.temporal = error.message
            return []
          })
      const candidates = [...known, ...named.filter((point) => point.repository === repository)]
      const lost: MissingRecords[] = []
      for (const [scope, group] of Map.groupBy(candidates, ({ scope }) => scope)) {
        const absent = new Set(group.flatMap(({ keys }) => keys)).difference(new Set(catalog.recallRecordKeys(scope)))
        const keys = await catalog.omitDeleted(scope, [...absent].sort())
        if (keys.length === 0) continue
        lost.push({ repository, scope, keys })

        // Temporal may have lost its state since the backup.
        const expected = known.find((missing) => missing.scope === scope)?.keys ?? []
        const change = [...new Set(keys).difference(new Set(expected))].map((key) => [key, '1'])
        if (id && !result.temporal)
          await createRecordWitness(await connection.connected(), id).change(scope, Object.fromEntries(change))
      }
      result.missingRecords.push(...(await catalog.diagnoseLoss(lost)))
    } catch (error) {
      result.unreachable[repository] = messageOf(error)
    }
  await connection.close()
  return { ...result, ok: result.ok && result.missingRecords.length + Object.keys(result.unreachable).length === 0 }
}

/**
 * Returns the recovery point that a backup stored in the home of the record's chain. The ID of another repository may
 * have changed since.
 */
function listStoredPoints({ repositories }: Config, { workflow, writer, report }: AuditRecord): MissingRecords[] {
  const { source: scope = '', storedIn = [] } =
    (workflow === 'backup' && backupReportSchema.safeParse(report).data) || {}
  return storedIn
    .filter(({ repository }) => isHomeOfChain(repositories[repository]?.id, writer))
    .map(({ repository, id }) => ({ repository, scope, keys: [`${id}/manifest.json`] }))
}
