/** Activities that find backups taken without Holdfast and stage them as recovery points. */
import { resolveImportPath } from '../../src/config/allowed-paths.ts'
import { IMPORTED_TAG } from '../../src/core/points/ids.ts'
import { mapConcurrently } from '../../src/util/concurrency/parallel.ts'
import type { ImportResult } from '../../src/contract/results.ts'
import { errors } from '../../src/core/errors.ts'
import type { ImportableBackup } from '../../src/driver-kit/capabilities.ts'
import { listStanzaLabels, stageBackup } from './backup.ts'
import { withContext } from '../runtime/heartbeat-context.ts'
import { openSourceRepository, type RecoveryPointRef, type Services, getSourceConfig } from '../runtime/services.ts'
import { checkQuota } from './preflight.ts'
import { getTraits } from '../../src/drivers/registry.ts'

/** Maximum number of backups to import in one run. This bounds the size of the workflow history. */
const MAX_BACKUPS_PER_RUN = 200
/** Maximum number of skipped entries that the result lists. */
const MAX_SKIPPED_LISTED = 50

/**
 * The backups that an import found. `skippedCount` and `damagedCount` are totals, even if the list `skipped` is
 * truncated.
 */
export type ImportScan = Omit<ImportResult, 'source' | 'dryRun' | 'imported'> & {
  backups: ImportableBackup[]
  host?: string
}

/** Creates the activities of the import workflow. */
export function createImportActivities(services: Services) {
  const getImporter = async (source: string, host: string | undefined) => {
    const { kind, importer } = await services.repositoryDriver(source, host)
    if (importer) return importer
    throw errors.inputInvalid(`Cannot import backups into ${source}: its driver ${kind} does not support imports`, {
      object: source,
      next: 'choose a source with the driver postgres-logical, postgres-physical or rocksdb',
    })
  }

  /** An import from a pgBackRest stanza reads no path of the request. */
  const resolvePath = async (source: string, path: string) =>
    getTraits(getSourceConfig(services.config, source)).engineRepositories
      ? path
      : resolveImportPath(services.config, path)

  /**
   * Lists the backups that Holdfast has already recorded, so that an import can skip them.
   *
   * @returns Two sets. `own` has the pgBackRest backup labels of this source. `known` has the labels of all sources
   *   that share this source's pgBackRest stanza, plus the original locations of earlier imports.
   */
  const listKnownBackups = async (source: string): Promise<{ known: Set<string>; own: Set<string> }> => {
    const { catalog } = await openSourceRepository(services, source)
    const points = await catalog.listPoints(source)
    const imported = points.filter(({ tags }) => tags.includes(IMPORTED_TAG))
    const manifests = await mapConcurrently(imported, ({ id }) => catalog.findManifest(source, id))
    return {
      known: new Set([
        ...manifests.flatMap((manifest) => manifest?.imported?.origin ?? []),
        ...(await listStanzaLabels(services, source)),
      ]),
      own: new Set(points.flatMap(({ label }) => label ?? [])),
    }
  }

  return {
    /** Scans the given locations for backups to import. Read-only. */
    findBackups: withContext(
      async ({ source, from }: { source: string; from: string[] }, context): Promise<ImportScan> => {
        const importer = await getImporter(source, context.host)
        const paths = await mapConcurrently(from, (path) => resolvePath(source, path))
        const { known, own } = await listKnownBackups(source)
        const { backups, alreadyImported, skipped } = await importer.scan(context, paths, known, own)
        return {
          backups: backups.slice(0, MAX_BACKUPS_PER_RUN),
          remaining: Math.max(0, backups.length - MAX_BACKUPS_PER_RUN),
          alreadyImported,
          // Damaged backups come first, so that they survive the truncation.
          skipped: skipped.toSorted((a, b) => Number(b.damaged) - Number(a.damaged)).slice(0, MAX_SKIPPED_LISTED),
          skippedCount: skipped.length,
          damagedCount: skipped.filter(({ damaged }) => damaged).length,
        }
      },
    ),

    /**
     * Stores an existing backup as an unpublished recovery point with the backup's original timestamps.
     *
     * @throws REPOSITORY_FULL if the backup would exceed the quota.
     */
    importBackup: withContext(
      async ({ source, id, backup }: RecoveryPointRef & { backup: ImportableBackup }, context) => {
        const { kind, sizeBytes: estimateBytes, createdAt: startedAt, completedAt, from, origin } = backup
        const importer = await getImporter(source, context.host)
        const allowed = { ...backup, from: await resolvePath(source, from) }
        // pgBackRest's backups use no space in the repository.
        if (!getTraits(getSourceConfig(services.config, source)).engineRepositories)
          await checkQuota(services, { source, kind, estimateBytes })
        return stageBackup(services, context, { source, id }, async (createSink) => {
          const sink = createSink()
          const output = await importer.import(context, allowed, id, sink)
          return { ...output, startedAt, completedAt, imported: { from, origin } }
        })
      },
    ),
  }
}

/** The activities of the import workflow. */
export type ImportActivities = ReturnType<typeof createImportActivities>
