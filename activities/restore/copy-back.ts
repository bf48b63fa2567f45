/** Previews and copies tables from a restored instance back into the live database. */
import { readFile, writeFile } from 'node:fs/promises'
import { join } from 'node:path'
import { findEventsConfig } from '../../src/config/lookup.ts'
import { warnOfDerivedTables } from '../../src/postgres/event-store/derived-tables.ts'
import { isPostgres, type SourceConfig } from '../../src/config/schema.ts'
import type { Preview } from '../../src/contract/decisions.ts'
import type { CopyBackInput } from '../../src/contract/inputs.ts'
import type { CopyBackResult, LostDependents, RestoredTable, RestoreReport } from '../../src/contract/results.ts'
import type { Manifest } from '../../src/core/records/schemas.ts'
import { getTraits, loadDriver } from '../../src/drivers/registry.ts'
import { copyTablesBack, type CopyTablesOptions, notRestoredError } from '../../src/restore/tables/copy-tables.ts'
import { digestInstanceCatalog } from '../../src/restore/tables/catalog-digest.ts'
import { previewTables, type TablesPreview } from '../../src/restore/tables/preview.ts'
import { listReferencingTables } from '../../src/restore/tables/related-tables.ts'
import { hasRestoredRows, withLiveSession } from '../../src/postgres/restore/restore-sessions.ts'
import { formatCopyBackCommand, formatRevertOptions } from '../../src/core/shell.ts'
import { plural } from '../../src/core/format.ts'
import { errors } from '../../src/core/errors.ts'
import { recordRepair } from '../../src/restore/record-repair.ts'
import { toWarnings, type Warning } from '../../src/core/warnings.ts'
import { type AttemptContext, withProgress } from '../runtime/heartbeat-context.ts'
import { describeCopyBackPreview } from './describe-preview.ts'
import { instanceDir } from './instance-dirs.ts'
import { withRunningInstance } from './instance-server.ts'
import { type Services, getSourceConfig } from '../runtime/services.ts'
import { parseQualifiedName, unquoteKeywords } from '../../src/core/sql-lexer.ts'
import { formatRestoreCommand } from '../../src/contract/restore-request.ts'
import { describeRevert, listTablesToCopyBack } from '../../src/contract/table-preview.ts'
import { toUndoneRecord, type UndoneTransaction } from '../../src/contract/undo.ts'
import { describeUndo, listTablesToPreview } from '../../src/restore/changes/describe-undo.ts'
import { matchTables } from '../../src/core/points/table-history.ts'
import { writeSamples } from '../../src/restore/tables/sample-file.ts'
import { readReceiptXid } from '../../src/restore/tables/transaction.ts'
import { writeRepairScript } from '../../src/restore/changes/repair-script.ts'
import { auditRepairScript } from '../../src/restore/download/audit-repair-script.ts'
import { getRowsDir } from './table-rows.ts'
import { pathExists } from '../../src/util/filesystem/missing-files.ts'

/**
 * The JSON file that is stored with a restored database, for copying its tables to the live database later. `source`
 * names the backed-up source, to prevent copying tables into a different source's database.
 */
interface InstanceMetadata
  extends Pick<
    CopyTablesOptions,
    'where' | 'conditionTables' | 'omittedRows' | 'revert' | 'changeSet' | 'catalogDigest'
  > {
  /** The mistake that `changeSet` has, and the columns that the repair is limited to. */
  undo?: UndoneTransaction
  undoneColumns?: string[]
  source: string
  connection: string
  /** As in the driver's `RestoredInstance`. */
  isUntrusted?: boolean
  recoveryPoint?: string
  /** The time (ISO 8601) up to which the instance has the writes of the source. */
  dataTime?: string
  /** The tables whose rows were restored. Undefined if the whole database was restored. */
  restoredTables?: string[]
  /** The tables that the preview offered to copy back. */
  offeredTables?: string[]
}
const METADATA_FILE = 'holdfast-instance.json'

const getTableSuffix = (instance: string): string => instance.replace(/^(?:pitr|restore)-/, '').replaceAll(/\W/g, '_')

/** Creates the activity that copies tables from a restored database into the live database. */
export function createCopyBackActivities(services: Services) {
  const withInstance = <T>({ source, instance }: CopyBackInput, use: (context: AttemptContext) => Promise<T>) =>
    withProgress((context) => withRunningInstance(instanceDir(services, source, instance), context, () => use(context)))
  return {
    /** Compares the restored tables with the live tables, and describes what a copy-back would change now. */
    previewCopyBack: (input: CopyBackInput) =>
      withInstance(input, async (context): Promise<Preview> => {
        const { source, dependents } = input
        const scope = await openInstance(services, input, context)
        context.onProgress({ phase: 'compare the rows' })
        const preview = await previewTables({ ...scope, source, dependents }, input.tables)
        const hasNoRows = ({ name }: { name: string }) => !hasRestoredRows(scope, name)
        const missing = preview.unknown[0] ?? preview.tables.find(hasNoRows)?.name
        if (missing !== undefined) throw notRestoredError(missing)
        const isRisky = preview.isDestructive && input.into === undefined && dependents !== 'only'
        const fingerprint = isRisky ? await identifyLiveDatabase(services, input, context) : undefined
        return describeCopyBackPreview(input, preview, { ...scope, fingerprint })
      }),

    /** Writes the repair as a script next to the instance. Reads the live database with the backup login. */
    writeRepairScript: (input: CopyBackInput) =>
      withInstance(input, async (context): Promise<CopyBackResult> => {
        const { source, instance, tables, triggers, requestedBy } = input
        const scope = await openInstance(services, input, context)
        context.onProgress({ phase: 'write the script' })
        const beforePublish = () =>
          auditRepairScript(services, services.config, { source, instance, tables, requestedBy })
        const live = () => services.liveConnection(source)
        const written = await writeRepairScript({ ...scope, live, tables, triggers, beforePublish })
        return { source, instance, tables: [], ...written }
      }),

    async copyBack(input: CopyBackInput): Promise<CopyBackResult> {
      const { source, instance, tables, into, dependents, triggers } = input
      return withInstance(input, async (context) => {
        const scope = await openInstance(services, input, context)
        context.onProgress({ phase: 'copy back' })
        const receipt = join(instanceDir(services, source, instance), `copy-back-${context.runId}.json`)
        const copied = await copyTablesBack({
          ...scope,
          tables,
          into,
          dependents,
          triggers,
          receipt,
          mayChangeRows:
            input.confirm !== undefined && input.confirm === (await identifyLiveDatabase(services, input, context)),
          beforeCommit: context.requireCurrent,
        })
        const changed = copied.tables.filter(
          ({ method, rows }) => method === 'recreate' || (method !== 'new table' && rows > 0),
        )
        const hasObjects = copied.createdDependents?.length || (into === undefined && copied.largeObjects)
        if (changed.length === 0 && !hasObjects) return { source, instance, ...copied }

        const repaired = changed.length > 0 ? changed.map(({ target }) => target) : tables
        const { recoveryPoint, undo, where, undoneColumns, offeredTables = [] } = scope
        const isUndone =
          where === undefined &&
          offeredTables.every((name) =>
            copied.tables.some((table) => table.name === name && table.method !== 'new table'),
          )
        const { walSource } = getTraits(getSourceConfig(services.config, source))
        const warnings = await recordRepair(services, source, {
          from: recoveryPoint,
          tables: repaired,
          dataTime: scope.dataTime && new Date(scope.dataTime).toISOString(),
          // A later search of the WAL must propose neither transaction.
          xid: walSource === undefined ? undefined : await readReceiptXid(receipt),
          undone: undo && isUndone ? { ...toUndoneRecord(undo), columns: undoneColumns } : undefined,
        })
        const events = findEventsConfig(services.config, source)
        if (events) warnings.push(...warnOfDerivedTables(events, source, repaired))
        const unknownAfter = undo || changed.length === 0 ? undefined : scope.dataTime
        return {
          source,
          instance,
          ...copied,
          unknownAfter,
          isRepair: true,
          isComplete: isCompleteRepair(scope, copied) || undefined,
          warnings: [...copied.warnings, ...warnings],
        }
      })
    },
  }
}
/** The activity that copies tables from a restored database into the live database. */
export type CopyBackActivities = ReturnType<typeof createCopyBackActivities>

/** Returns true if a copy-back has written everything that its instance was restored for, and nothing is left over. */
function isCompleteRepair(
  { offeredTables = [] }: InstanceMetadata,
  { tables, relatedTables, dependents, warnings }: Omit<CopyBackResult, 'source' | 'instance'>,
): boolean {
  const isCopied = (offered: string) => tables.some(({ name, method }) => name === offered && method !== 'new table')
  return (
    offeredTables.length > 0 && offeredTables.every(isCopied) && !relatedTables && !dependents && warnings.length === 0
  )
}

/** Checks that a request fits its instance, and returns what its preview and its copy need. */
async function openInstance(services: Services, input: CopyBackInput, context: AttemptContext) {
  const { source, instance, credentials } = input
  const dir = instanceDir(services, source, instance)
  const config = getSourceConfig(services.config, source)
  if (!(await pathExists(dir)))
    throw errors.notFound(`Cannot copy back from ${instance}: it does not exist, or was removed`, {
      object: instance,
      next: `another copy-back may have completed the repair, or a newer preview has replaced it. To see what is still missing: ${formatRestoreCommand({ source, recoveryPoint: 'latest', tables: input.tables })}`,
    })
  const metadata = JSON.parse(await readFile(join(dir, METADATA_FILE), 'utf8').catch(() => '{}')) as InstanceMetadata
  if (metadata.source !== source)
    throw errors.inputInvalid(
      `Cannot copy back from ${instance}: it is not a restored PostgreSQL database of ${source}`,
      {
        object: instance,
        next: 'use the command that the restore printed',
      },
    )
  const restoreAgain = formatRestoreCommand({
    source,
    recoveryPoint: metadata.recoveryPoint ?? 'latest',
    tables: input.tables,
  })
  if (metadata.isUntrusted)
    throw errors.sourceUnfit(
      `Cannot copy back from ${instance}: it was loaded as a superuser, so code in the backup may have changed it`,
      { object: instance, next: `restore only the tables, which needs no superuser: ${restoreAgain}` },
    )
  if (input.into === undefined && !(metadata.undo && isSameColumns(input.revert, metadata.undoneColumns)))
    requireSameRevert(input, metadata.revert)
  return {
    ...metadata,
    // A new table gets the rows of the instance, and needs no changes.
    ...(input.into !== undefined && metadata.revert && { revert: undefined, changeSet: undefined }),
    restored: metadata.connection,
    live: () => services.liveConnection(source, { credentials }),
    dir: getRowsDir(dir),
    binDir: getTraits(config).binDir,
    suffix: getTableSuffix(instance),
    runId: context.runId,
    signal: context.signal,
  }
}

function isSameColumns(some: string[] | undefined, others: string[] | undefined): boolean {
  const normalize = (names: string[] = []) => JSON.stringify([...new Set(names)].map(parseQualifiedName).sort())
  return normalize(some) === normalize(others)
}

/** A repair from dumps changes values only if its request names their columns. */
function requireSameRevert({ source, instance, tables, revert }: CopyBackInput, saved: InstanceMetadata['revert']) {
  const isSameTable = !saved || tables.every((table) => matchTables(table, [saved.table]).length > 0)
  if (isSameTable && isSameColumns(revert, saved?.columns)) return
  const purpose = saved ? `only to revert ${saved.columns.join(', ')} of ${saved.table}` : 'without --revert'
  throw errors.inputInvalid(`Cannot copy this back from ${instance}: it was restored ${purpose}`, {
    object: instance,
    next: saved
      ? formatCopyBackCommand(source, instance, [saved.table], ...formatRevertOptions(saved.columns))
      : formatRestoreCommand({ source, recoveryPoint: 'latest', tables, revert }),
  })
}

/**
 * Returns the fingerprint that also confirms a restore in place.
 *
 * @throws CONFIRM_MISMATCH if the request has another one.
 */
async function identifyLiveDatabase(services: Services, input: CopyBackInput, context: AttemptContext) {
  const { source, credentials, confirm } = input
  const { inPlace } = await services.driver(source, context.host, { credentials })
  const fingerprint = await inPlace?.fingerprint(context)
  if (!confirm || confirm === fingerprint) return fingerprint
  throw errors.confirmMismatch(
    `The confirmation ${confirm} is wrong: the database of ${source} has the fingerprint ${fingerprint}`,
    { object: source, next: 'leave out --confirm to see a preview', details: { fingerprint } },
  )
}

interface RestoredInstance
  extends Pick<
    InstanceMetadata,
    | 'recoveryPoint'
    | 'dataTime'
    | 'where'
    | 'omittedRows'
    | 'conditionTables'
    | 'revert'
    | 'changeSet'
    | 'undo'
    | 'undoneColumns'
    | 'isUntrusted'
  > {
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
): Promise<
  LostDependents &
    Pick<RestoreReport, 'revert' | 'undo' | 'unknownAfter' | 'partialTables' | 'samplesDir' | 'notes'> & {
      tables: RestoredTable[]
      warnings: Warning[]
    }
> {
  const { instance, tables: names, relatedTables = [], signal, ...origin } = restored
  const { source, connection, revert } = origin
  const config = getSourceConfig(services.config, source)
  if (!isPostgres(config)) return { tables: [], warnings: [] }
  const dir = instanceDir(services, source, instance)
  const scope = {
    ...origin,
    source,
    restored: connection,
    restoredTables: (await isPartial(config)) ? relatedTables : undefined,
    live: () => services.liveConnection(source),
    hasRestoreLogin: config.restore !== undefined,
    dir: getRowsDir(dir),
    binDir: config.binDir,
    suffix: getTableSuffix(instance),
    signal,
  }
  const changeSet = origin.undo && origin.changeSet
  const preview: TablesPreview = names
    ? await previewTables(scope, changeSet ? listTablesToPreview(changeSet) : names)
    : { tables: [], unknown: [], samples: [] }
  const {
    tables: compared,
    unknown,
    samples,
    restoredTables,
    conditionTables,
    isDestructive: _,
    ...dependents
  } = preview
  const undone = changeSet && describeUndo(changeSet, compared)
  const tables = undone?.tables ?? compared

  const offeredTables = listTablesToCopyBack(tables)
  const catalogDigest = await digestInstanceCatalog(connection, signal)
  const metadata: InstanceMetadata = { ...origin, catalogDigest, restoredTables, conditionTables, offeredTables }
  await writeFile(join(dir, METADATA_FILE), JSON.stringify(metadata))
  if (samples.length > 0) await writeSamples(dir, samples)

  const partialTables = undone?.partialTables ?? Object.keys(origin.omittedRows ?? {})
  const options = formatRevertOptions(revert?.columns)
  return {
    ...dependents,
    tables: tables.map((table) => ({
      ...table,
      copyBack: formatCopyBackCommand(source, instance, [table.name], ...options),
    })),
    revert: revert?.columns,
    undo: origin.undo,
    unknownAfter: origin.undo || !names?.length ? undefined : origin.dataTime,
    samplesDir: samples.length > 0 ? dir : undefined,
    partialTables: partialTables.length > 0 ? partialTables : undefined,
    notes: revert && [describeRevert(origin.recoveryPoint ?? '', revert), ...describeNewRows(revert)],
    warnings: [...toWarnings('not-restored', ...unknown.map(describeUnknownTable)), ...(undone?.warnings ?? [])],
  }
}

const describeNewRows = ({ newRows }: { newRows?: number }): string[] =>
  newRows ? [`The backup lacks ${plural(newRows, 'newer row')}, which may have wrong values too.`] : []

const describeUnknownTable = (name: string) =>
  `the restored database has no table ${name}${/^[a-z0-9_.]*$/.test(name) ? '' : `; write a name with capitals or special characters in double quotes, like --table '"Orders"'`}`
