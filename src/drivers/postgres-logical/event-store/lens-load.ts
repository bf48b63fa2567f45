/**
 * Restores lenses, which are the tables that projectors build from the event log. Validates the selected lenses, then
 * loads their rows and the projectors' positions into the live database in one transaction.
 */
import { errors } from '../../../core/errors.ts'
import type { Artifact, Manifest } from '../../../core/records/schemas.ts'
import { type Client, queryColumn, queryRows, queryValue, withClient } from '../../../postgres/connection/client.ts'
import { digestSettingsSql, digestWithCopy } from '../../../postgres/verify/content-digests.ts'
import { RowDigest } from '../../../postgres/verify/row-digest.ts'
import { quoteLiteral } from '../../../postgres/sql/quote.ts'
import { IS_SAFE_TO_QUERY_SQL, isSafeToWriteSql } from '../../../postgres/privileges/user-code.ts'
import type { DriverRestoreOptions, RestoreJob } from '../../../driver-kit/job.ts'
import type { EventStoreConfig } from '../../../postgres/dump-config.ts'
import { findMissingLabels, type GraphLabel } from './age-graphs.ts'
import {
  findEventColumnProblems,
  findOverlapProblems,
  findPatternProblems,
  findProjectorProblems,
  NAMES_ADVICE,
  requireNames,
} from '../../../postgres/event-store/configured-names.ts'
import { listProjectors, listRecordedProjectors } from '../../../postgres/event-store/event-log.ts'
import { findRemovedEvent } from '../../../postgres/event-store/processed-events.ts'
import {
  addSharingLenses,
  formatLensRestoreCommand,
  formatRebuildCommands,
  listLensProjectors,
} from '../../../postgres/event-store/shared-projectors.ts'
import { createWatermarkHooks, LOWERED_WATERMARKS, planWatermarks } from './lens-watermarks.ts'
import {
  type CatalogTable,
  describeMissedPartitions,
  formatNames,
  type Lens,
  listCatalogTables,
  listLenses,
  listViewsToRefresh,
  matchesTable,
  splitTableName,
} from '../../../postgres/event-store/lenses.ts'
import { type CopyHooks, generateCopyStatements, runPsqlScript } from './lens-script.ts'
import { buildTriggerToggles, quoteQualifiedName } from '../../../postgres/event-store/sql.ts'
import { selectDigestMethod } from '../../../core/points/digest-methods.ts'
import { splitNames, unquoteLiteral } from '../../../core/sql-lexer.ts'

type LensJob = Omit<RestoreJob<EventStoreConfig>, 'dir'>

interface LensTable {
  /** Qualified name, quoted for SQL. */
  name: string
  key?: PrimaryKey
}

type PrimaryKey = { constraint: string; columns: string[] }

const PRIMARY_KEY_SQL = `select quote_ident(c.conname) as constraint,
    array(select quote_ident(a.attname) from unnest(c.conkey) k join pg_attribute a on (a.attrelid, a.attnum) = (c.conrelid, k)) as columns
  from pg_constraint c where c.conrelid = $1::regclass and c.contype = 'p'`

const INCOMING_FOREIGN_KEYS_SQL = `select distinct format('%s by %s', c.confrelid::regclass, c.conrelid::regclass) from pg_constraint c
  where c.contype = 'f' and c.confrelid = any($1::regclass[]::oid[]) and c.conrelid <> all($1::regclass[]::oid[])`

const listTableNames = (lenses: readonly SelectedLens[]): string[] =>
  lenses.flatMap(({ tables }) => tables.map(({ name }) => name))

/** Returns the quoted names of the tables that a load of the lenses changes. */
export const listWrittenTables = ({ config }: LensJob, lenses: readonly SelectedLens[]): string[] => [
  ...listTableNames(lenses),
  quoteQualifiedName(config.events.watermarks.table),
]

export interface SelectedLens extends Lens {
  artifact: Artifact
  /** The tables of the lens in the live database. */
  tables: LensTable[]
  views: string[]
  /** The labels of Apache AGE graphs to create before the load. */
  missingLabels: GraphLabel[]
}

/**
 * Finds the artifact and the live tables of each lens that the user selected.
 *
 * @throws INPUT_INVALID if a lens is not configured.
 * @throws SOURCE_UNFIT if a configured name matches nothing, another lens shares a projector, the recovery point lacks
 *   the lens, or the live database lacks its tables.
 */
export async function selectLenses(client: Client, job: LensJob): Promise<SelectedLens[]> {
  const { config, manifest, options } = job
  const all = listLenses(config.events)
  const lenses = [...new Set(options.parts)].map((part) => {
    const lens = all.find(({ name }) => name === part)
    if (lens) return lens
    throw errors.inputInvalid(
      `${manifest.source} has no lens "${part}" (lenses: ${formatNames(all.map(({ name }) => name))})`,
      {
        object: part,
        next: 'choose one of these; everything else is restored with the whole recovery point',
      },
    )
  })
  const action = `restore ${lenses.map(({ name }) => name).join(', ')}`
  requireNames(action, await findEventColumnProblems(client, config.events))
  const tables = await listCatalogTables(client)
  const live = await listProjectors(client, config.events)
  const recorded = listRecordedProjectors(manifest)
  // The live watermarks may have been deleted along with the lens, so a recorded name counts too. A new name that no
  // lens has suggests instead that the projector was renamed.
  const hasNewName = live.some(
    (name) => !recorded.includes(name) && !all.some(({ projectors }) => projectors.includes(name)),
  )
  requireNames(action, [
    ...findProjectorProblems(lenses, hasNewName ? live : [...new Set([...live, ...recorded])]),
    ...findOverlapProblems(config.events, lenses, tables),
    ...lenses.flatMap((lens) => describeMissedPartitions(lens, tables) ?? []),
  ])
  const selected = await Array.fromAsync(lenses, (lens) => selectLens(client, job, lens, tables))
  requireSharingLenses(job, lenses)
  return selected
}

/** Throws SOURCE_UNFIT if the restore would move the watermark of a lens that it leaves out. */
function requireSharingLenses({ config, manifest, options }: LensJob, lenses: readonly Lens[]): void {
  const all = addSharingLenses(config.events, lenses)
  const missed = all.filter((lens) => !lenses.some(({ name }) => name === lens.name))
  if (missed.length === 0) return
  const shared = listLensProjectors(lenses).filter((projector) => listLensProjectors(missed).includes(projector))
  const format = (some: readonly Lens[]) => formatNames(some.map(({ name }) => name))
  throw errors.sourceUnfit(
    `Cannot restore ${format(lenses)} without ${format(missed)}: they are linked by the watermarks of ${shared.join(' and ')}, so the others would get events twice or never`,
    {
      object: format(lenses),
      next: formatLensRestoreCommand(manifest, all, options.mode === 'upsert' ? 'upsert' : 'replace'),
    },
  )
}

async function selectLens(
  client: Client,
  { manifest, options }: LensJob,
  lens: Lens,
  all: CatalogTable[],
): Promise<SelectedLens> {
  // The load compares the digests of the tables with the manifest.
  if (manifest.content) selectDigestMethod(manifest, { 'copy-1': true })
  const backedUp = Object.keys(manifest.content?.tables ?? {})
  requireNames(
    `restore ${lens.name} from ${manifest.id}`,
    findPatternProblems(lens.patterns, backedUp),
    `choose a recovery point that has this lens, or ${NAMES_ADVICE}`,
  )
  const artifact = requireLensArtifact(manifest, lens, backedUp)
  const relations = all.filter(({ name }) => matchesTable(lens.patterns, name))
  const missingLabels = await findMissingLabels(client, manifest, lens)
  const isCreated = (table: string) =>
    options.mode !== 'upsert' &&
    missingLabels.some(({ graph, name }) => `${graph}.${name}` === splitTableName(table).join('.'))
  const live = new Set(relations.map(({ name }) => name))
  const missing = backedUp.filter(
    (table) => matchesTable(lens.patterns, table) && !live.has(table) && !isCreated(table),
  )
  if (missing.length > 0) {
    const reason = `it has no ${formatNames(missing)}, and the backup of a lens contains only rows`
    const next =
      missingLabels.length > 0 && options.mode === 'upsert'
        ? 'choose --mode replace, which creates missing graphs and labels'
        : 'create the tables first (the "schema" part of the recovery point defines them), or restore the whole recovery point'
    throw errors.sourceUnfit(`Cannot restore ${lens.name} into the live database: ${reason}`, {
      object: lens.name,
      next,
    })
  }
  const tables: LensTable[] = []
  for (const { name, isView } of relations)
    if (!isView) tables.push({ name, key: (await queryRows<PrimaryKey>(client, PRIMARY_KEY_SQL, name))[0] })
  return {
    ...lens,
    artifact,
    tables,
    missingLabels,
    views: relations.filter(({ isView }) => isView).map(({ name }) => name),
  }
}

/**
 * Returns the dump of a lens. Throws SOURCE_UNFIT if it is missing, or was taken while the lens was configured with
 * other tables.
 */
function requireLensArtifact(manifest: Manifest, { name, patterns }: Lens, backedUp: readonly string[]): Artifact {
  const object = `${manifest.source}/${manifest.id}`
  const artifact = manifest.artifacts.find(({ role, part }) => role === 'lens' && part === name)
  const dumped = String(manifest.inventory?.[`part ${name}`]?.['tables']).split(' ')
  if (artifact && backedUp.every((table) => matchesTable(dumped, table) === matchesTable(patterns, table)))
    return artifact
  const problem = artifact
    ? `The part ${name} of ${object} has ${dumped.join(', ')}, but the lens is now configured with ${patterns.join(', ')}`
    : `${object} has no part ${name}`
  throw errors.sourceUnfit(problem, {
    object,
    next: 'choose another recovery point, or rebuild the lens from the events',
  })
}

/**
 * Checks that backed-up lenses (read models built from the event log) can be loaded into the live database.
 *
 * @throws SOURCE_UNFIT if a lens was built from events that the live event log lacks, or if a live table does not suit
 *   the mode:
 * - `empty`: the table has rows.
 * - `upsert`: the table has no primary key.
 * - `replace`: a table outside the lenses has a foreign key to the table.
 */
export async function requireLoadable(
  client: Client,
  { config, manifest, options }: LensJob,
  lenses: SelectedLens[],
): Promise<void> {
  const { mode = 'empty' } = options
  const unfit = (message: string, next: string) =>
    errors.sourceUnfit(message, { object: lenses.map(({ name }) => name).join(', '), next })
  if (mode === 'empty') {
    const filled: string[] = []
    for (const name of listTableNames(lenses)) if (await hasRows(client, name)) filled.push(name)
    if (filled.length > 0)
      throw unfit(
        `these tables are not empty: ${filled.join(', ')}`,
        'choose --mode replace or upsert, or empty them first',
      )
  } else if (mode === 'upsert') {
    const keyless = lenses.flatMap(({ tables }) => tables.filter(({ key }) => !key).map(({ name }) => name))
    if (keyless.length > 0)
      throw unfit(`tables without a primary key: ${keyless.join(', ')}`, 'choose --mode replace or empty')
  } else {
    // Truncating with CASCADE would silently empty the referring tables.
    const referring = await queryColumn(client, INCOMING_FOREIGN_KEYS_SQL, listTableNames(lenses))
    if (referring.length > 0) throw unfit(`other tables refer to ${referring.join(', ')}`, 'choose --mode upsert')
  }

  // The log may have grown past the watermark since a rewind, so a comparison with its end is not enough.
  for (const { name, projectors } of lenses)
    for (const projector of projectors) {
      const removed = await findRemovedEvent(client, config.events, manifest, projector)
      if (!removed) continue
      const rebuild = formatRebuildCommands(config.events, lenses)
      throw unfit(
        `Cannot restore ${name} from ${manifest.id}: it has the effects of events that were removed since, because ${removed}`,
        `choose a recovery point from after the removal${rebuild ? `, or rebuild from the events: ${rebuild}` : `: holdfast point list ${manifest.source}`}`,
      )
    }
}

/**
 * Reads one row with a query if that is safe. Otherwise reads the whole table with COPY, which runs no user-defined
 * code.
 */
async function hasRows(client: Client, table: string): Promise<boolean> {
  const isSafe = await queryValue<boolean>(
    client,
    `select ${IS_SAFE_TO_QUERY_SQL} from pg_class c where oid = $1::regclass`,
    table,
  )
  if (isSafe) return (await queryRows(client, `select from only ${table} limit 1`)).length > 0
  return (await digestWithCopy(client, table)).rows > 0
}

export interface LensLoad extends LensJob {
  binDir: string
  lenses: SelectedLens[]
  mode: NonNullable<DriverRestoreOptions['mode']>
}

/** Row count and digest of an empty table. A table that the manifest does not list is expected to be empty. */
const EMPTY_TABLE = { rows: 0, digest: new RowDigest().digest() }

/**
 * Returns true if the live tables have rows and their digests match the recovery point. In that case an earlier attempt
 * has already committed the load.
 */
export async function isAlreadyLoaded(load: LensLoad): Promise<boolean> {
  let isEqual = true
  let hasRows = false
  await runPsqlScript(load, async function* (digestTable) {
    yield `begin transaction isolation level repeatable read read only;\n${digestSettingsSql()};\n`
    for (const name of listTableNames(load.lenses)) {
      const { rows, digest } = yield* digestTable(name, '')
      isEqual &&= digest === (load.manifest.content?.tables[name] ?? EMPTY_TABLE).digest
      hasRows ||= rows > 0
    }
  })
  return isEqual && hasRows
}

/** The ways in which loaded lenses can disagree with their watermarks. Either makes a projector see events twice. */
export interface LensLoadOutcome {
  /** True if an upsert has kept rows that the backup lacks. */
  hasLiveRows: boolean
  /** True if a watermark was set before an event that was still uncommitted in the backup. */
  hasLateEvents: boolean
}

/**
 * Loads the rows and the watermarks of the lenses in one transaction.
 *
 * @param writer - The connection string for that transaction.
 */
export async function loadLenses(load: LensLoad, writer: string): Promise<LensLoadOutcome> {
  const { config, manifest, artifacts, lenses, mode } = load
  const tables = listTableNames(lenses)
  const written = listWrittenTables(load, lenses)
  const { triggers, views, plan } = await withClient(load.connection, {}, async (client) => ({
    triggers: await buildTriggerToggles(client, written),
    views: await listViewsToRefresh(client, [...tables, ...lenses.flatMap((lens) => lens.views)]),
    plan: await planWatermarks(client, config.events, manifest),
  }))
  const columns = new Map<string, string>()
  const outcome = { hasLiveRows: false, hasLateEvents: false }
  await runPsqlScript({ ...load, connection: writer }, async function* (digestTable) {
    // A running projector must not read its watermark before the load, and write its rows after it.
    yield `begin;\n${digestSettingsSql()};\nlock table ${quoteQualifiedName(config.events.watermarks.table)};\n`
    yield `lock table ${written.join(', ')} in share row exclusive mode;\n`
    const isSafe = isSafeToWriteSql(`array[${written.map(quoteLiteral)}]::regclass[]`)
    yield checkSql(
      `current_setting('is_superuser') = 'off' or ${isSafe}`,
      'the definitions of the tables changed before they were locked',
    )
    yield `${triggers.off};\n`

    // The mode decides what happens to the live rows.
    if (mode === 'replace') yield `truncate ${tables.join(', ')};\n`
    if (mode === 'empty')
      for (const name of tables) yield checkSql(`not exists (select from ${name})`, `${name} is not empty`)
    for (const lens of lenses) {
      const hooks = mode === 'upsert' ? upsertHooks(lens, columns) : directCopyHooks(columns)
      yield* generateCopyStatements(await artifacts.read(lens.artifact), listTableNames([lens]), hooks)
    }

    // Only an upsert may leave the tables different from the backup.
    for (const name of tables) {
      const { rows, digest } = yield* digestTable(name, columns.get(name) ?? '')
      const expected = manifest.content?.tables[name] ?? EMPTY_TABLE
      const isEqual = rows === expected.rows && digest === expected.digest
      if (mode === 'upsert') outcome.hasLiveRows ||= !isEqual
      else yield checkSql(String(isEqual), `${name} differs from the manifest`)
    }

    // The watermarks follow the rows.
    const selection = { projectors: listLensProjectors(lenses), isExact: !outcome.hasLiveRows }
    yield `create temporary table ${LOWERED_WATERMARKS} (n int) on commit drop;\n`
    yield* generateCopyStatements(
      await artifacts.read(requireWatermarksArtifact(manifest)),
      [config.events.watermarks.table],
      createWatermarkHooks(config.events, plan, selection),
    )
    outcome.hasLateEvents = (yield* digestTable(LOWERED_WATERMARKS, '')).rows > 0

    for (const view of views) yield `refresh materialized view ${view};\n`
    yield `${triggers.on};\ncommit;\n`
  })
  return outcome
}

function checkSql(condition: string, message: string): string {
  return `do ${quoteLiteral(`begin if not (${condition}) then raise exception using message = ${quoteLiteral(message)}; end if; end`)};\n`
}

/**
 * Returns hooks that make each COPY of a dump write directly to the live table. Each table's column list is saved in
 * `columns`.
 */
const directCopyHooks = (columns: Map<string, string>): CopyHooks => ({
  into: (table) => table,
  before: () => '',
  after(table, list) {
    columns.set(table, list)
    return ''
  },
  sequence: (name, value, called) => `select pg_catalog.setval(${name}, ${value}, ${called});`,
})

/** Like {@link directCopyHooks}, but copies the rows into a temporary table, and then upserts them by primary key. */
function upsertHooks({ tables }: SelectedLens, columnLists: Map<string, string>): CopyHooks {
  const tempTable = (name: string) => `holdfast_${tables.findIndex((table) => table.name === name)}`
  return {
    into: (name) => `pg_temp.${tempTable(name)}`,
    before: (name) => `create temporary table ${tempTable(name)} (like ${name}) on commit drop;`,
    after(name, columns) {
      columnLists.set(name, columns)
      const key = tables.find((table) => table.name === name)?.key
      const list = columns.slice(1, -1)
      const set = splitNames(list)
        .filter((column) => !key?.columns.includes(column))
        .map((column) => `${column} = excluded.${column}`)
      const action = set.length > 0 ? `update set ${set.join(', ')}` : 'nothing'
      // Without the alias, a table named `excluded` would be ambiguous.
      return `insert into ${name} as t ${columns} overriding system value select ${list} from pg_temp.${tempTable(name)} on conflict on constraint ${key?.constraint} do ${action};
drop table pg_temp.${tempTable(name)};`
    },
    // Never lower a sequence, because live rows may already use higher values. The first call fails unless the name is
    // a sequence's.
    sequence: (name, value) =>
      `select pg_sequence_last_value(${name}); select pg_catalog.setval(${name}, greatest(${value}, (select last_value from ${unquoteLiteral(name)})), true);`,
  }
}

export function requireWatermarksArtifact(manifest: Manifest): Artifact {
  const artifact = manifest.artifacts.find(({ role }) => role === 'watermarks')
  const object = `${manifest.source}/${manifest.id}`
  if (artifact) return artifact
  throw errors.sourceUnfit(
    `Cannot restore a lens from ${object}: it has no watermarks, so the lens would not know where to continue`,
    {
      object,
      next: 'restore the whole recovery point, or rebuild the lens from the events; add watermarks to the parts of the source for the next backup',
    },
  )
}
