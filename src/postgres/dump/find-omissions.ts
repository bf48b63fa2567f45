/** Lists what the source has and its dump lacks, by comparing the system catalogs with the dump's table of contents. */
import { globToRegExp } from '../../core/format.ts'
import { excludedBy, type OmissionCollector, type OmissionReason } from '../../core/points/omissions.ts'
import { type Client, queryColumn, queryRows, queryValue } from '../connection/client.ts'
import { CATALOGS, FIRST_USER_OID, isInCatalog, type ObjectKey, toObjectKey } from '../restore/dependencies.ts'
import { describeEntry, type TocEntry } from '../backup/dump-toc.ts'
import { listUsedSettings } from '../backup/table-selection.ts'
import type { LogicalSourceConfig } from '../dump-config.ts'
import { findExtensionOmissions, listExtensionObjects } from './extension-omissions.ts'
import type { DumpStats } from './measure-archive.ts'
import { findProviderEntries, findProviderExtensions, listWithDependents } from './provider-extensions.ts'
import { isSelected, type ResolvedSelection, type SourceRelation } from './resolve-selection.ts'

/** Lists the objects that a dump may lack. Reads only catalogs, so it can run while pg_dump does. */
export async function listOmissionCandidates(reader: Client) {
  return {
    databaseObjects: await queryRows<{ key: ObjectKey; name: string }>(reader, DATABASE_OBJECTS_SQL),
    hasLargeObjects: await queryValue<boolean>(reader, 'select exists (select from pg_largeobject_metadata)'),
    hiddenUserMappings: await queryColumn(reader, HIDDEN_USER_MAPPINGS_SQL),
    extensionObjects: await listExtensionObjects(reader),
  }
}

/** The finished dumps of one snapshot. */
interface DumpedSnapshot {
  /** A session that reads from the snapshot. */
  reader: Client
  connection: string
  config: LogicalSourceConfig
  selection: ResolvedSelection
  candidates: Awaited<ReturnType<typeof listOmissionCandidates>>
  binDir: string
  signal: AbortSignal
  archive: DumpStats
  isReplica: boolean
}

/**
 * Records the omissions of a dump. Runs no user-defined code, and never waits for a table lock.
 *
 * @returns The entries of the dump, as `describeEntry` names them, that cannot be restored because of the selection
 *   (`skipped`), and the entries that need an extension of the provider (`providerOnly`). `skippedExtensions` names
 *   those extensions.
 */
export async function recordDumpOmissions(omissions: OmissionCollector, snapshot: DumpedSnapshot) {
  const { reader, config, selection, candidates } = snapshot
  const { entries, tables, largeObjects } = snapshot.archive
  const dumped = new Set(entries.map(({ catalog = 0, oid }) => toObjectKey(catalog, oid)))
  const withRows = new Set(entries.filter(({ kind }) => kind === 'TABLE DATA').map(({ oid }) => oid))
  const settings = listUsedSettings(config).join(' or ')
  const configured = excludedBy(settings)
  const isPartial = Boolean(selection.dump.schemas)
  const add = withAcceptance(omissions, config.acceptOmissions)

  const explain = (relation: SourceRelation): OmissionReason | undefined => {
    const { oid, key, kind, extension, isExcluded, isUnlogged } = relation
    if (extension !== null) return isExcluded ? configured : undefined
    const lacksRows = kind === 'r' && !withRows.has(oid)
    if (!isSelected(relation)) return lacksRows || !dumped.has(key) ? configured : undefined
    if (!dumped.has(key)) return NOT_DUMPED
    if (selection.unneededRows?.has(oid)) return undefined
    if (lacksRows) return snapshot.isReplica && isUnlogged ? UNLOGGED_ON_STANDBY : NOT_DUMPED
    return kind === 'f' ? FOREIGN_ROWS : undefined
  }
  for (const relation of selection.relations) {
    const reason = explain(relation)
    if (reason) add(reason, relation.name)
  }

  const missing = candidates.databaseObjects.filter(({ key }) => !dumped.has(key))
  for (const { key, name } of missing) {
    if (isPartial) add(configured, name)
    else add(isInCatalog(key, CATALOGS.extension) ? NOT_DUMPED : SUPERUSER_ONLY, name)
  }
  if (candidates.hasLargeObjects && largeObjects.count === 0) add(isPartial ? configured : NOT_DUMPED, 'large objects')
  if (!isPartial) for (const name of candidates.hiddenUserMappings) add(HIDDEN_OPTIONS, name)

  const rowCounts = new Map(Object.entries(tables).map(([name, { rows }]) => [name, rows]))
  const contents = { relations: selection.relations, dumped, rowCounts }
  const ownTables = selection.relations.filter(
    (table) => table.kind === 'r' && table.extension === null && isSelected(table),
  )
  const providerExtensions = await findProviderExtensions(reader, {
    ...snapshot,
    tables: ownTables.map(({ oid }) => oid),
  })
  const { provider, names: skippedExtensions } = providerExtensions
  // A customer cannot change the provider's extensions, nor take a physical backup.
  for (const { reason, name, extension } of await findExtensionOmissions(
    snapshot,
    candidates.extensionObjects,
    contents,
  ))
    add(
      provider?.extensions.includes(extension)
        ? { id: reason.id, cause: 'unsupported', reason: reason.reason }
        : reason,
      name,
    )

  const providerOnly = findProviderEntries(entries, providerExtensions)
  const needsExtension: OmissionReason = skippedExtensions.every((name) => provider?.extensions.includes(name))
    ? {
        id: 'needs-extension',
        cause: 'unsupported',
        reason: `${NOT_RESTORED} or verified on the worker: only ${provider?.name} can recreate it`,
      }
    : {
        id: 'needs-extension',
        cause: 'configured',
        reason: `${NOT_RESTORED} or verified on the worker: needs an extension that the worker lacks`,
      }
  for (const name of listObjectNames(providerOnly.filter(({ oid }) => oid))) add(needsExtension, name)

  const unrestorable = findUnrestorableEntries(entries, selection, dumped)
  const reason = `${NOT_RESTORED}: depends on an object that the setting ${settings} leaves out`
  for (const name of listObjectNames(unrestorable.filter(({ catalog }) => catalog)))
    add({ id: 'needs-excluded-object', cause: 'configured', reason }, name)
  return { skipped: listEntryNames(unrestorable), providerOnly: listEntryNames(providerOnly), skippedExtensions }
}

const listEntryNames = (entries: readonly TocEntry[]): string[] => [...new Set(entries.map(describeEntry))]
const listObjectNames = (entries: readonly TocEntry[]) =>
  listEntryNames(entries.filter(({ kind }) => kind !== 'MATERIALIZED VIEW DATA'))

/** The beginning of the omission reason for the entries that a restore skips. */
const NOT_RESTORED = 'in the dump, but not restored'

/** Returns true if the dump has the omitted items, but a restore on the worker skips them. */
export const isSkippedByRestore = ({ id }: OmissionReason): boolean =>
  id === 'needs-extension' || id === 'needs-excluded-object'

const NOT_DUMPED: OmissionReason = {
  id: 'not-dumped',
  cause: 'unavailable',
  reason: 'pg_dump skipped it, as it does in system schemas',
  next: 'Move it to a schema of your own',
}
const UNLOGGED_ON_STANDBY: OmissionReason = {
  id: 'unlogged-rows',
  cause: 'unavailable',
  reason: 'a standby has no rows of unlogged tables',
  next: 'Back up the primary',
}
const FOREIGN_ROWS: OmissionReason = {
  id: 'foreign-rows',
  cause: 'unsupported',
  reason: 'rows of foreign tables are stored outside the database',
}
const SUPERUSER_ONLY: OmissionReason = {
  id: 'subscriptions',
  cause: 'unavailable',
  reason: 'only a superuser may dump subscriptions',
  next: 'Back up as a superuser',
}
const HIDDEN_OPTIONS: OmissionReason = {
  id: 'user-mapping-options',
  cause: 'unavailable',
  reason: 'the backup role may not read the options of the user mapping, such as its password',
  next: 'Back up as a superuser',
}

/**
 * Returns a function that records one omission. An unexpected omission counts as configured if a pattern in `accepted`
 * matches its name.
 */
function withAcceptance(omissions: OmissionCollector, accepted: readonly string[] = []) {
  const patterns = accepted.map(globToRegExp)
  return (omission: OmissionReason, name: string): void => {
    const { id, cause, reason, next } = omission
    if (cause !== 'unavailable') omissions.add(omission, [name])
    else if (patterns.some((pattern) => pattern.test(name)))
      omissions.add({ id, cause: 'configured', reason: `${reason}; accepted by the setting acceptOmissions` }, [name])
    else omissions.add({ id, cause, reason, next: `${next}, or add the name to acceptOmissions` }, [name])
  }
}

const DATABASE_OBJECTS_SQL = `select tableoid || '/' || oid as key, format('extension %I', extname) as name from pg_extension where oid >= ${FIRST_USER_OID}
  union all select 'pg_subscription'::regclass::oid || '/' || s.oid, format('subscription %I', subname)
    from pg_subscription s join pg_database d on d.oid = subdbid where datname = current_database() order by 2`

/**
 * Lists the user mappings whose options the view hides from the current role. pg_dump dumps such a mapping without
 * options or a warning.
 *
 * @see https://www.postgresql.org/docs/current/view-pg-user-mappings.html
 */
const HIDDEN_USER_MAPPINGS_SQL = `select format('user mapping for %s on server %I', usename, m.srvname)
  from pg_user_mappings m join pg_foreign_server s on s.oid = srvid
  where umoptions is null and current_setting('is_superuser') <> 'on' and not case umuser when 0 then pg_has_role(srvowner, 'usage')
    else usename = current_user and (pg_has_role(srvowner, 'usage') or has_server_privilege(srvid, 'usage')) end order by 1`

/**
 * Returns the entries that depend on an object that the selection leaves out, or on its rows. Never returns a table, so
 * that the loss of selected rows always fails a verification.
 */
function findUnrestorableEntries(
  entries: readonly TocEntry[],
  selection: ResolvedSelection,
  dumped: ReadonlySet<ObjectKey>,
): TocEntry[] {
  const { graph } = selection
  if (!graph) return []
  const emptied = new Set(selection.emptied.map(({ key }) => key))
  const candidates = entries.filter(({ kind }) => kind !== 'TABLE' && kind !== 'TABLE DATA' && kind !== 'EXTENSION')
  const lacksDependency = ({ catalog = 0, oid, kind }: TocEntry) =>
    graph.needs.get(toObjectKey(catalog, oid))?.some(({ key, isAttached }) => {
      // A restore creates the schemas of a dump of selected tables.
      if (!dumped.has(key)) return !isInCatalog(key, CATALOGS.schema)
      return kind === 'FK CONSTRAINT' && !isAttached && emptied.has(key)
    })
  return listWithDependents(candidates, lacksDependency)
}
