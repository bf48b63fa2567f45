/**
 * Imports existing pgBackRest backups as recovery points. The backups stay in the pgBackRest repository and are not
 * copied.
 */
import { errors } from '../../../core/errors.ts'
import { IMPORTED_TAG } from '../../../core/points/ids.ts'
import type { ImportableBackup, Importer, ImportScanResult } from '../../../driver-kit/capabilities.ts'
import type { PgbackrestConfig } from '../config.ts'
import { describeBackup, listPageWarnings } from './backup.ts'
import type { StanzaBackup, StanzaInfo } from './client.ts'
import { openStanza } from './stanza.ts'

export const importer: Importer<PgbackrestConfig> = {
  async scan({ config }, from, known, own = known) {
    const otherStanza = from.find((name) => name !== config.stanza)
    if (otherStanza !== undefined)
      throw errors.inputInvalid(
        `Cannot import the stanza ${otherStanza}: this source has the stanza ${config.stanza}`,
        {
          object: otherStanza,
          next: 'omit the stanza name',
        },
      )
    return classifyBackups(config.stanza, await openStanza(config).info(), known, own)
  },
  async import(job, { origin, warnings }, _id, sink) {
    const stanza = openStanza(job.config)
    const { backups, postgresVersion } = await stanza.info()
    const backup = backups.find(({ label }) => label === origin)
    if (!backup)
      throw errors.notFound(`the stanza ${stanza.name} no longer has the backup ${origin}`, {
        object: origin,
        next: 'disable the retention settings of pgBackRest, then start the import again',
      })
    const versions = { ...(postgresVersion && { postgresql: postgresVersion }), pgbackrest: await stanza.version() }
    return { ...(await describeBackup(job, stanza, backup, sink)), warnings, versions }
  },
}

/**
 * Splits a stanza's pgBackRest backups into those to import and those to skip. A backup is skipped if it depends on a
 * backup that is neither in `own` nor part of this import.
 *
 * @param known - Labels of the backups that are already recovery points of any source.
 * @param own - Labels of the backups that are already recovery points of the importing source.
 */
export function classifyBackups(
  stanza: string,
  info: StanzaInfo,
  known: ReadonlySet<string>,
  own: ReadonlySet<string>,
): ImportScanResult {
  const unknown = info.backups.filter(({ label }) => !known.has(label))
  const result: ImportScanResult = { backups: [], alreadyImported: info.backups.length - unknown.length, skipped: [] }
  const available = new Set(own)
  for (const backup of unknown) {
    const from = `stanza ${stanza}, ${backup.label}`
    const missingBases = backup.needs.filter((label) => !available.has(label))
    const skip = findSkipReason(backup, info, missingBases, known)
    if (skip) {
      result.skipped.push({ from, ...skip })
      continue
    }
    result.backups.push(toImportableBackup(backup, from))
    available.add(backup.label)
  }
  return result
}

function findSkipReason(
  { pointId, isOrphan, systemId }: StanzaBackup,
  info: StanzaInfo,
  missingBases: string[],
  known: ReadonlySet<string>,
) {
  if (isOrphan) return { reason: 'it belongs to a cancelled backup, and will be deleted', damaged: false }
  if (pointId !== undefined)
    return { reason: `it belongs to ${pointId}, which is being created or was deleted`, damaged: false }
  if (systemId !== info.systemId)
    return { reason: `it belongs to another database system, ${systemId}`, damaged: false }
  if (missingBases.length === 0) return undefined
  // A recovery point protects its base from pruning only within the same source.
  const foreign = missingBases.filter((label) => known.has(label))
  if (foreign.length > 0)
    return {
      reason: `it needs ${foreign.join(', ')}, which belongs to another source: import it there`,
      damaged: false,
    }
  return { reason: `it needs ${missingBases.join(', ')}, which cannot be imported`, damaged: true }
}

const toImportableBackup = (backup: StanzaBackup, from: string): ImportableBackup => ({
  origin: backup.label,
  from,
  kind: backup.type,
  createdAt: backup.startedAt,
  completedAt: backup.stoppedAt,
  description: `imported from ${from}`,
  tags: [IMPORTED_TAG],
  sizeBytes: backup.sizeBytes,
  warnings: [
    {
      id: 'import-uncertain',
      message: 'the contents of the source were not recorded at that time, so a verification cannot compare them',
    },
    ...listPageWarnings(backup),
  ],
})
