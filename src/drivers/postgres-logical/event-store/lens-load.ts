/** Validates the selected lenses of a recovery point, and loads them with their watermarks into the live database in one transaction. */
import { Readable } from 'node:stream'
import { errors, type HoldfastError } from '../../../core/errors.ts'
import type { Artifact, Manifest } from '../../../core/records.ts'
import { startChain } from '../../../process/chain.ts'
import type { DriverRestoreOptions } from '../../job.ts'
import type { ArtifactSource } from '../../../repository/stream/artifact-source.ts'
import { type Client, withClient } from '../../../postgres/client.ts'
import { digestSettingsSql } from '../../../postgres/content.ts'
import { listRelations } from '../../../postgres/relations.ts'
import { longRunningEnvironment } from '../../../postgres/session.ts'
import { quoteLiteral } from '../../../postgres/sql.ts'
import type { EventsSourceConfig, ResolvedEventsConfig } from './config.ts'
import { readLogSize, readRecordedLog, readRecordedWatermark } from './event-log.ts'
import { buildTriggerToggles, columnAsText, filterTablesBySchema, quoteQualifiedName } from './sql.ts'
import {
  type CopyHooks,
  createPsqlDigester,
  EMPTY_TABLE_DIGEST,
  generateCopyStatements,
  type PsqlDigester,
  psqlScriptCommand,
} from './lens-script.ts'

export type LensRestoreMode = NonNullable<DriverRestoreOptions['mode']>

export interface LensTable {
  /** Qualified name, quoted for SQL. */
  name: string
  key?: { constraint: string; columns: string[] }
}

export interface SelectedLens {
  lens: string
  projector: string
  artifact: Artifact
  /** The lens's tables in the live database. */
  tables: LensTable[]
  views: string[]
}

/**
 * Resolves lens names to their artifacts and live tables.
 *
 * @throws INPUT_INVALID if a lens is not configured.
 * @throws SOURCE_UNFIT if the recovery point lacks the lens, or the live database lacks its tables.
 */
export async function selectLenses(
  client: Client,
  config: EventsSourceConfig,
  manifest: Manifest,
  parts: readonly string[],
): Promise<SelectedLens[]> {
  const chosen: SelectedLens[] = []
  for (const lens of new Set(parts)) chosen.push(await selectLens(client, config, manifest, lens))
  return chosen
}

async function selectLens(client: Client, config: EventsSourceConfig, manifest: Manifest, lens: string): Promise<SelectedLens> {
  const object = `${manifest.source}/${manifest.id}`
  const projector = config.lenses[lens]?.projector
  if (projector === undefined)
    throw errors.inputInvalid(`${manifest.source} has no lens "${lens}"`, {
      object: lens,
      next: `choose one of ${Object.keys(config.lenses).join(', ')}; everything else is restored with the whole recovery point`,
    })
  const artifact = manifest.artifacts.find((one) => one.role === 'lens' && one.part === lens)
  if (!artifact)
    throw errors.sourceUnfit(`${object} has no part ${lens}`, {
      object,
      next: 'choose another recovery point, or rebuild the lens from the events',
    })
  const relations = await listRelations(client, { schemas: [`"${lens}"`] })
  const missing = filterTablesBySchema(lens, Object.keys(manifest.content?.tables ?? {})).filter(
    (name) => !relations.some((one) => one.name === name),
  )
  if (relations.length === 0 || missing.length > 0)
    throw errors.sourceUnfit(
      `Cannot restore ${lens} into the live database: it has no ${missing.join(', ') || `tables in ${lens}`}, and a part holds only rows`,
      {
        object: lens,
        next: 'create the tables first (the part schema of the recovery point defines them), or restore the whole recovery point',
      },
    )
  const tables: LensTable[] = []
  for (const { name, kind } of relations.toSorted((a, b) => (a.name < b.name ? -1 : 1)))
    if (kind === 'table') tables.push({ name, ...(await findPrimaryKey(client, name)) })
  return { lens, projector, artifact, tables, views: relations.filter(({ kind }) => kind !== 'table').map(({ name }) => name) }
}

async function findPrimaryKey(client: Client, table: string): Promise<Pick<LensTable, 'key'>> {
  const { rows } = await client.query<{ constraint: string; columns: string[] }>(
    `select quote_ident(c.conname) as constraint, array(select quote_ident(a.attname) from unnest(c.conkey) k join pg_attribute a on (a.attrelid, a.attnum) = (c.conrelid, k)) as columns
     from pg_constraint c where c.conrelid = $1::regclass and c.contype = 'p'`,
    [table],
  )
  return rows[0] ? { key: rows[0] } : {}
}

/**
 * Checks that the lenses can be loaded in `mode`.
 *
 * @throws SOURCE_UNFIT if the live tables do not allow the mode, or a lens is ahead of the live event log.
 */
export async function requireLoadable(
  client: Client,
  config: EventsSourceConfig,
  manifest: Manifest,
  lenses: readonly SelectedLens[],
  mode: LensRestoreMode,
): Promise<void> {
  const tables = lenses.flatMap((lens) => lens.tables)
  if (mode === 'empty') {
    const full: string[] = []
    for (const { name } of tables) if ((await client.query(`select from ${name} limit 1`)).rowCount) full.push(name)
    if (full.length > 0)
      throw unloadableError(lenses, `not empty: ${full.join(', ')}`, 'choose --mode replace or upsert, or empty them first')
  }
  const keyless = tables.filter(({ key }) => !key).map(({ name }) => name)
  if (mode === 'upsert' && keyless.length > 0)
    throw unloadableError(lenses, `without a primary key: ${keyless.join(', ')}`, 'choose --mode replace or empty')
  const referring = mode === 'replace' ? await listIncomingForeignKeys(client, tables) : []
  if (referring.length > 0) throw unloadableError(lenses, `other tables refer to ${referring.join(', ')}`, 'choose --mode upsert')
  const { max } = await readLogSize(client, config.events)
  for (const { lens, projector } of lenses) {
    const seen = readRecordedWatermark(manifest, projector)
    if (seen !== undefined && seen > max)
      throw unloadableError(
        lenses,
        `${lens} has processed events up to ${seen}, but the live log ends at ${max}`,
        'choose an earlier recovery point, or rebuild the lens from the events',
      )
  }
}

function unloadableError(lenses: readonly SelectedLens[], message: string, next: string): HoldfastError {
  return errors.sourceUnfit(message, { object: lenses.map(({ lens }) => lens).join(', '), next })
}

/** Lists foreign keys from other tables to `tables`. Truncating with CASCADE would silently empty those other tables. */
async function listIncomingForeignKeys(client: Client, tables: readonly LensTable[]): Promise<string[]> {
  const { rows } = await client.query<{ one: string }>(
    `select distinct format('%s by %s', c.confrelid::regclass, c.conrelid::regclass) as one from pg_constraint c
     where c.contype = 'f' and c.confrelid = any($1::regclass[]::oid[]) and c.conrelid <> all($1::regclass[]::oid[])`,
    [tables.map(({ name }) => name)],
  )
  return rows.map(({ one }) => one)
}

export interface LensLoadOptions {
  config: ResolvedEventsConfig
  connection: string
  manifest: Manifest
  source: ArtifactSource
  lenses: SelectedLens[]
  mode: LensRestoreMode
  signal: AbortSignal
}

export async function loadLenses(load: LensLoadOptions): Promise<void> {
  const { config, connection, lenses, signal } = load
  const tables = lenses.flatMap((lens) => lens.tables)
  const { triggers, env } = await withClient(connection, {}, async (client) => ({
    triggers: await buildTriggerToggles(client, [...tables.map(({ name }) => name), quoteQualifiedName(config.events.watermarks.table)]),
    env: await longRunningEnvironment(client, connection),
  }))
  const rows = createPsqlDigester()
  const script = Readable.from(generateLoadScript(load, triggers, rows), { objectMode: false })
  const chain = startChain([psqlScriptCommand(config.binDir, env)], { stdin: script, signal })
  await rows.listen(chain.stdout)
  await chain.done
}

async function* generateLoadScript(
  load: LensLoadOptions,
  triggers: { off: string; on: string },
  digester: PsqlDigester,
): AsyncGenerator<string | Buffer> {
  const { config, manifest, source, lenses, mode } = load
  const tables = lenses.flatMap((lens) => lens.tables.map(({ name }) => name))
  const columns = new Map<string, string>()
  yield `\\o /dev/null\nbegin;\n${digestSettingsSql()};\n`
  yield `lock table ${[...tables, quoteQualifiedName(config.events.watermarks.table)].join(', ')} in share row exclusive mode;\n`
  yield `${triggers.off};\n`
  if (mode === 'replace') yield `truncate ${tables.join(', ')};\n`
  if (mode === 'empty') for (const name of tables) yield checkSql(`not exists (select from ${name})`, `${name} is not empty`)
  for (const lens of lenses)
    yield* generateCopyStatements(
      await source.read(lens.artifact),
      new Set(lens.tables.map(({ name }) => name)),
      mode === 'upsert' ? upsertHooks(lens) : directCopyHooks(columns),
    )
  yield* generateCopyStatements(
    await source.read(requireWatermarksArtifact(manifest)),
    new Set([config.events.watermarks.table]),
    watermarkHooks(load),
  )
  // After an upsert the tables also contain live rows, so they cannot be compared with the manifest.
  if (mode !== 'upsert') for (const name of tables) yield* verifyRowsSql(name, columns.get(name) ?? '', manifest, digester)
  for (const view of lenses.flatMap(({ views }) => views)) yield `refresh materialized view ${view};\n`
  yield `${triggers.on};\ncommit;\n`
}

function checkSql(condition: string, message: string): string {
  return `do $holdfast$ begin if not (${condition}) then raise exception using message = ${quoteLiteral(message)}; end if; end $holdfast$;\n`
}

async function* verifyRowsSql(name: string, columns: string, { content }: Manifest, digester: PsqlDigester): AsyncGenerator<string> {
  const message = `${name} differs from the manifest`
  yield digester.ask(name, columns)
  const { rows, digest } = await digester.answer()
  const expected = content?.tables[name] ?? EMPTY_TABLE_DIGEST
  yield checkSql(String(rows === expected.rows && digest === expected.digest), message)
}

/** Copies rows directly into their table, and records each table's column list in `columns`. */
const directCopyHooks = (columns: Map<string, string>): CopyHooks => ({
  into: (table) => table,
  before: () => '',
  after(table, list) {
    columns.set(table, list)
    return ''
  },
  sequence: (name, value, called) => `select pg_catalog.setval('${name}', ${value}, ${called});`,
})

/** Copies rows into a temporary table, then upserts them by primary key. */
function upsertHooks({ tables }: SelectedLens): CopyHooks {
  const tempTable = (name: string) => `holdfast_${tables.findIndex((table) => table.name === name)}`
  return {
    into: (name) => `pg_temp.${tempTable(name)}`,
    before: (name) => `create temporary table ${tempTable(name)} (like ${name}) on commit drop;`,
    after(name, columns) {
      const key = tables.find((table) => table.name === name)?.key
      const list = columns.slice(1, -1)
      const set = list
        .split(', ')
        .filter((column) => !key?.columns.includes(column))
        .map((column) => `${column} = excluded.${column}`)
      const act = set.length > 0 ? `update set ${set.join(', ')}` : 'nothing'
      return `insert into ${name} ${columns} overriding system value select ${list} from pg_temp.${tempTable(name)} on conflict on constraint ${key?.constraint} do ${act};
drop table pg_temp.${tempTable(name)};`
    },
    // Never lower a sequence, because live rows may already use higher values.
    sequence: (name, value) =>
      `select pg_catalog.setval('${name}', greatest(${value}, (select last_value from ${name.replaceAll("''", "'")})), true);`,
  }
}

export function requireWatermarksArtifact(manifest: Manifest): Artifact {
  const artifact = manifest.artifacts.find(({ role }) => role === 'watermarks')
  const object = `${manifest.source}/${manifest.id}`
  if (artifact) return artifact
  throw errors.sourceUnfit(`Cannot restore a lens from ${object}: it has no watermarks, so the lens would not know where to continue`, {
    object,
    next: 'restore the whole recovery point, or rebuild the lens from the events; add watermarks to the parts of the source for the next backup',
  })
}

/**
 * Restores the watermarks of the selected projectors only. They are capped at the settled event number, because a projector would never
 * process an in-flight event below its watermark. After an upsert, restored and live rows are mixed, so watermarks may only decrease.
 */
function watermarkHooks({ config, manifest, lenses, mode }: LensLoadOptions): CopyHooks {
  const { table, projector, sequence } = config.events.watermarks
  const [into, name, mark] = [quoteQualifiedName(table), quoteQualifiedName(projector), quoteQualifiedName(sequence)]
  const settled = readRecordedLog(manifest).settled
  const ours = `${columnAsText(projector)} in (${lenses.map((lens) => quoteLiteral(lens.projector)).join(', ')})`
  const least = `(select min(p.${mark}) from pg_temp.holdfast_watermarks p where p.${name} = ${into}.${name})`
  return {
    into: () => 'pg_temp.holdfast_watermarks',
    before: () => `create temporary table holdfast_watermarks (like ${into}) on commit drop;`,
    after: (_, columns) =>
      mode === 'upsert'
        ? `update ${into} set ${mark} = least(${mark}, ${settled}, coalesce(${least}, 0)) where ${ours};`
        : `update pg_temp.holdfast_watermarks set ${mark} = ${settled} where ${mark} > ${settled};
delete from ${into} where ${ours};
insert into ${into} ${columns} overriding system value select ${columns.slice(1, -1)} from pg_temp.holdfast_watermarks where ${ours};`,
    sequence: () => '',
  }
}
