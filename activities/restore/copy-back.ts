/** Previews and copies tables from a restored instance back into the live database. */
import { readFile, writeFile } from 'node:fs/promises'
import { join } from 'node:path'
import { isPostgres, type SourceConfig } from '../../src/config/schema.ts'
import type { Preview } from '../../src/contract/decisions.ts'
import type { CopyBackInput } from '../../src/contract/inputs.ts'
import type { CopyBackResult, LostDependents, RestoredTable } from '../../src/contract/results.ts'
import type { Manifest } from '../../src/core/records/schemas.ts'
import { getTraits, loadDriver } from '../../src/drivers/registry.ts'
import { copyTablesBack, notRestoredError } from '../../src/restore/tables/copy-tables.ts'
import { previewTables, type TablesPreview } from '../../src/restore/tables/preview.ts'
import { listReferencingTables } from '../../src/restore/tables/related-tables.ts'
import { hasRestoredRows, withLiveSession } from '../../src/postgres/restore/restore-sessions.ts'
import { formatCopyBackCommand } from '../../src/core/shell.ts'
import { errors } from '../../src/core/errors.ts'
import { recordRepair } from '../../src/restore/record-repair.ts'
import { toWarnings, type Warning } from '../../src/core/warnings.ts'
import { withContext, withProgress } from '../runtime/heartbeat-context.ts'
import { describeCopyBackPreview } from './describe-preview.ts'
import { instanceDir } from './instance-dirs.ts'
import { requireNotStopped } from './instances.ts'
import { type Services, getSourceConfig } from '../runtime/services.ts'
import { unquoteKeywords } from '../../src/core/sql-lexer.ts'

/**
 * The JSON file that is stored with a restored database, for copying its tables to the live database later. `source`
 * names the backed-up source, to prevent copying tables into a different source's database.
 */
interface InstanceMetadata {
  source: string
  connection: string
  recoveryPoint?: string
  /** The time (ISO 8601) up to which the instance has the writes of the source. */
  dataTime?: string
  /** The tables whose rows were restored. Undefined if the whole database was restored. */
  restoredTables?: string[]
}
const METADATA_FILE = 'holdfast-instance.json'

const getTableSuffix = (instance: string): string => instance.replace(/^(?:pitr|restore)-/, '').replaceAll(/\W/g, '_')

/** Creates the activity that copies tables from a restored database into the live database. */
export function createCopyBackActivities(services: Services) {
  return {
    /** Compares the restored tables with the live tables, and describes what a copy-back would change now. */
    previewCopyBack: withContext(async (input: CopyBackInput, { signal }): Promise<Preview> => {
      const { source, instance, credentials, dependents } = input
      const { binDir, metadata } = await openInstance(services, source, instance)
      const restored = { restored: metadata.connection, restoredTables: metadata.restoredTables, binDir }
      const live = () => services.liveConnection(source, { credentials })
      const preview = await previewTables(
        { ...restored, live, dependents, suffix: getTableSuffix(instance), signal },
        input.tables,
      )
      const hasNoRows = ({ name }: { name: string }) => !hasRestoredRows(metadata, name)
      const missing = preview.unknown[0] ?? preview.tables.find(hasNoRows)?.name
      if (missing !== undefined) throw notRestoredError(missing)
      return describeCopyBackPreview(input, preview, metadata.dataTime)
    }),

    async copyBack({
      source,
      instance,
      tables,
      into,
      dependents,
      triggers,
      credentials,
    }: CopyBackInput): Promise<CopyBackResult> {
      return withProgress(async ({ signal, runId, requireCurrent, onProgress }) => {
        const { dir, binDir, metadata } = await openInstance(services, source, instance)
        onProgress({ phase: 'copy back' })
        const copied = await copyTablesBack({
          restored: metadata.connection,
          restoredTables: metadata.restoredTables,
          live: () => services.liveConnection(source, { credentials }),
          binDir,
          tables,
          into,
          dependents,
          triggers,
          suffix: getTableSuffix(instance),
          receipt: join(dir, `copy-back-${runId}.json`),
          beforeCommit: requireCurrent,
          signal,
        })
        const changed = copied.tables.filter(
          ({ method, rows }) => method === 'recreate' || (method === 'merge' && rows > 0),
        )
        if (changed.length === 0 && !copied.createdDependents?.length) return { source, instance, ...copied }

        const repaired = changed.length > 0 ? changed.map(({ target }) => target) : tables
        const warnings = await recordRepair(services, source, { from: metadata.recoveryPoint, tables: repaired })
        return { source, instance, ...copied, isRepair: true, warnings: [...copied.warnings, ...warnings] }
      })
    },
  }
}
/** The activity that copies tables from a restored database into the live database. */
export type CopyBackActivities = ReturnType<typeof createCopyBackActivities>

async function openInstance(services: Services, source: string, instance: string) {
  const dir = instanceDir(services, source, instance)
  const config = getSourceConfig(services.config, source)
  await requireNotStopped(dir)
  const metadata = JSON.parse(await readFile(join(dir, METADATA_FILE), 'utf8').catch(() => '{}')) as InstanceMetadata
  if (metadata.source !== source)
    throw errors.inputInvalid(
      `Cannot copy back from ${instance}: it is not a restored PostgreSQL database of ${source}`,
      {
        object: instance,
        next: 'use the command that the restore printed',
      },
    )
  return { dir, binDir: getTraits(config).binDir, metadata }
}

interface RestoredInstance extends Pick<InstanceMetadata, 'recoveryPoint' | 'dataTime'> {
  source: string
  instance: string
  connection: string
  /**
   * The restored tables to compare with the live database, as a preview of copying them. An empty list selects all
   * tables. If undefined, no preview is made.
   */
  tables: readonly string[] | undefined
  /** The tables that were restored in addition to `tables`. See {@link listRelatedTables}. */
  relatedTables?: readonly string[]
  signal: AbortSignal
}

/**
 * Returns true if a restore of selected tables leaves the other tables empty. Works while a failover group has no
 * primary.
 */
const isPartial = async (config: SourceConfig): Promise<boolean> =>
  (await loadDriver(config)).restoreOptions?.includes('tables') ?? false

/**
 * Returns the tables of a recovery point that must be restored with `tables`, because they may have lost rows together
 * with them. Returns an empty list if the live database is unreachable. A later copy-back then warns about the tables
 * that it cannot check.
 */
export async function listRelatedTables(
  services: Services,
  { source, content }: Manifest,
  tables: readonly string[],
  signal: AbortSignal,
) {
  if (!content || !(await isPartial(getSourceConfig(services.config, source)))) return []
  const backedUp = new Set(
    [...Object.keys(content.tables), ...Object.values(content.partitionParents ?? {})].map(unquoteKeywords),
  )
  const referencing = await services
    .liveConnection(source)
    .then((connection) => withLiveSession(connection, signal, (live) => listReferencingTables(live, tables)))
    .catch(() => [])
  return referencing.filter((name) => backedUp.has(unquoteKeywords(name)))
}

/**
 * Prepares for copying tables from a restored PostgreSQL instance to the live database. Saves the instance's connection
 * details for the later copy, and returns a preview of each requested table. Does nothing for other source types.
 */
export async function prepareCopyBack(
  services: Services,
  restored: RestoredInstance,
): Promise<LostDependents & { tables: RestoredTable[]; warnings: Warning[] }> {
  const { source, instance, connection, recoveryPoint, dataTime, signal } = restored
  const config = getSourceConfig(services.config, source)
  if (!isPostgres(config)) return { tables: [], warnings: [] }
  const related = (await isPartial(config)) ? (restored.relatedTables ?? []) : undefined
  const databases = {
    restored: connection,
    restoredTables: related,
    binDir: config.binDir,
    suffix: getTableSuffix(instance),
    signal,
  }
  const { tables, unknown, restoredTables, ...dependents }: TablesPreview = restored.tables
    ? await previewTables(
        { ...databases, live: () => services.liveConnection(source), hasRestoreLogin: config.restore !== undefined },
        restored.tables,
      )
    : { tables: [], unknown: [] }
  const metadata: InstanceMetadata = { source, connection, recoveryPoint, dataTime, restoredTables }
  await writeFile(join(instanceDir(services, source, instance), METADATA_FILE), JSON.stringify(metadata))
  return {
    ...dependents,
    tables: tables.map((table) => ({ ...table, copyBack: formatCopyBackCommand(source, instance, [table.name]) })),
    warnings: toWarnings('not-restored', ...unknown.map(describeUnknownTable)),
  }
}

const describeUnknownTable = (name: string) =>
  `the restored database has no table ${name}${/^[a-z0-9_.]*$/.test(name) ? '' : `; write a name with capitals or special characters in double quotes, like --table '"Orders"'`}`
