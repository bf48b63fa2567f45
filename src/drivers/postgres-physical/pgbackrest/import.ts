/** Imports existing pgBackRest backups as recovery points. The backups stay in the pgBackRest repository and are not copied. */
import { errors } from '../../../core/errors.ts'
import type { BackupImporter } from '../../legacy.ts'
import type { ImportableBackup, ImportScanResult } from '../../capabilities.ts'
import type { BackupOutput } from '../../job.ts'
import type { ArtifactSink } from '../../../repository/stream/artifact-sink.ts'
import type { DriverContext } from '../../../core/progress.ts'
import { type PhysicalBackupSetup, buildBackupReference, storePassphrase } from './backup.ts'
import type { EngineBackup, EngineInfo, PhysicalEngine } from '../engine.ts'

type ImportSetup = Omit<PhysicalBackupSetup, 'binDir'>

export function createImporter(setup: ImportSetup): BackupImporter {
  const { engine } = setup
  return {
    async scan(_, from, known, own = known) {
      const otherStanza = from.find((name) => name !== engine.stanza)
      if (otherStanza !== undefined)
        throw errors.inputInvalid(`Cannot import the stanza ${otherStanza}: this source has the stanza ${engine.stanza}`, {
          object: otherStanza,
          next: `leave it out`,
        })
      return classifyBackups(engine, await engine.info(), { known, own })
    },
    import: (_context: DriverContext, backup, _id, sink) => importBackup(setup, backup, sink),
  }
}

/** Backup labels that already have a recovery point: `known` in any source that uses this stanza, `own` in this source. */
interface ImportedLabels {
  known: ReadonlySet<string>
  own: ReadonlySet<string>
}

/** Splits the backups into importable and skipped. pgBackRest lists them oldest first, so a base is handled before its dependents. */
function classifyBackups({ stanza }: PhysicalEngine, info: EngineInfo, { known, own }: ImportedLabels): ImportScanResult {
  const found: ImportScanResult = { backups: [], already: 0, left: [] }
  const points = new Set(own)
  for (const backup of info.backups) {
    const from = `stanza ${stanza}, ${backup.label}`
    if (known.has(backup.label)) {
      found.already += 1
      continue
    }
    const why = findSkipReason(backup, info, { known, own: points })
    if (why !== undefined) found.left.push({ from, ...why })
    else found.backups.push(describeBackup(backup, from))
    if (why === undefined) points.add(backup.label)
  }
  return found
}

function findSkipReason(
  { pointId, givenUp, systemId, needs }: EngineBackup,
  info: EngineInfo,
  { known, own }: ImportedLabels,
): { why: string; broken: boolean } | undefined {
  if (givenUp) return { why: 'it belongs to a cancelled backup, and will be deleted', broken: false }
  if (pointId !== undefined) return { why: `it belongs to ${pointId}, which is being created or was deleted`, broken: false }
  if (systemId !== info.systemId) return { why: `it belongs to another database system, ${systemId}`, broken: false }
  const missing = needs.filter((label) => !own.has(label))
  if (missing.length === 0) return undefined
  const others = missing.filter((label) => known.has(label))
  // A recovery point protects its base from pruning only within the same source.
  if (others.length > 0) return { why: `it needs ${others.join(', ')}, which belongs to another source: import it there`, broken: false }
  return { why: `it needs ${missing.join(', ')}, which cannot be imported`, broken: true }
}

function describeBackup({ label, type, startedAt, stoppedAt, sizeBytes, pageErrors }: EngineBackup, from: string): ImportableBackup {
  return {
    origin: label,
    from,
    kind: type,
    createdAt: startedAt,
    completedAt: stoppedAt,
    description: `imported from ${from}`,
    tags: ['imported'],
    sizeBytes,
    warnings: [
      'nobody measured the contents of the source at that time, so a verification cannot compare them',
      ...(pageErrors ? [`some pages of the database are damaged. To list them: pgbackrest info --set=${label}`] : []),
    ],
  }
}

async function importBackup(
  setup: ImportSetup,
  { origin, warnings }: ImportableBackup,
  sink: ArtifactSink,
): Promise<BackupOutput & { versions: Record<string, string> }> {
  const { engine } = setup
  const { backups, postgresVersion } = await engine.info()
  const backup = backups.find(({ label }) => label === origin)
  if (!backup)
    throw errors.notFound(`the stanza ${engine.stanza} no longer has the backup ${origin}`, {
      object: origin,
      next: 'switch off the retention of pgBackRest itself, then start the import again',
    })
  return {
    artifacts: await storePassphrase(engine, sink),
    reference: await buildBackupReference(setup, backup),
    consistency: { time: backup.stoppedAt, lsn: backup.lsnStop, timeline: backup.timeline, systemId: backup.systemId },
    sizeBytes: backup.sizeBytes,
    storedBytes: backup.addedBytes,
    fileCount: await engine.fileCount(backup.label),
    warnings,
    versions: { ...(postgresVersion && { postgresql: postgresVersion }), [engine.kind]: await engine.version() },
  }
}
