/** Validates the selected lenses of a recovery point, and loads them with their watermarks into the live database in one transaction. */
import { HoldfastError } from '../../core/errors.ts'
import type { Artifact, Manifest } from '../../core/records.ts'
import type { DriverRestoreOptions } from '../driver.ts'
import type { Client } from '../postgres-common/connect.ts'
import { listRelations } from '../postgres-common/relations.ts'
import type { EventsSourceConfig } from './config.ts'
import { readLogSize } from './log.ts'
import { filterTablesBySchema } from './names.ts'
import { readRecordedWatermark } from './watermarks.ts'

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
    throw new HoldfastError('INPUT_INVALID', `${manifest.source} has no lens "${lens}"`, {
      object: lens,
      next: `choose one of ${Object.keys(config.lenses).join(', ')}; everything else is restored with the whole recovery point`,
    })
  const artifact = manifest.artifacts.find((one) => one.role === 'lens' && one.part === lens)
  if (!artifact)
    throw new HoldfastError('SOURCE_UNFIT', `${object} has no part ${lens}`, {
      object,
      next: 'choose another recovery point, or rebuild the lens from the events',
    })
  const relations = await listRelations(client, { schemas: [`"${lens}"`] })
  const missing = filterTablesBySchema(lens, Object.keys(manifest.content?.tables ?? {})).filter(
    (name) => !relations.some((one) => one.name === name),
  )
  if (relations.length === 0 || missing.length > 0)
    throw new HoldfastError(
      'SOURCE_UNFIT',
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
  return new HoldfastError('SOURCE_UNFIT', message, { object: lenses.map(({ lens }) => lens).join(', '), next })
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
