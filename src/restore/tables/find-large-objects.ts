/** Finds the large objects that restored rows refer to, and compares them with the live database, which it only reads. */
import { plural } from '../../core/format.ts'
import type { Warning } from '../../core/warnings.ts'
import { type Client, queryColumn, queryRows } from '../../postgres/restore/session-queries.ts'
import { COLUMN_ELEMENTS_SQL, LARGE_OBJECT_COLUMNS_SQL } from '../../postgres/restore/column-types.ts'
import { type TableRestoreSessions, withoutUserCode } from '../../postgres/restore/restore-sessions.ts'

/** Values of the restored instance that a copy-back writes. */
export interface WrittenValues {
  /** The restored table that defines the types of the columns. */
  table: string
  /** A FROM clause for the rows, with the alias `t`. */
  from: string
  /** Set if only this column is written. */
  column?: string
}

/** The large objects of a copy-back, by OID. */
export interface LargeObjectPlan {
  /** The objects that the backup has and the live database lacks. */
  missing: number[]
  /** The objects that both have. They are never changed. */
  existing: number[]
  warnings: Warning[]
}

/** Query for the columns in which applications also keep OIDs. Hibernate, for example, uses text columns. */
const POSSIBLE_COLUMNS_SQL = `select name from (${COLUMN_ELEMENTS_SQL}) c join pg_type on oid = element
  where typcategory in ('S', 'C') or oid = any('{int4,int8,numeric,json,jsonb}'::regtype[])`

/** Returns a query for the numbers `id` in the text of a value, without the bounds of an array. */
const buildNumbersSql = (text: string): string => `select m[1]::int8::oid as id
  from regexp_matches(regexp_replace(${text} collate "C", '^[][0-9:-]+=', ''), '\\m[1-9][0-9]{0,9}\\M', 'g') m where m[1]::int8 < 2 ^ 32`

/** Returns a query for the distinct OIDs `id` in a column. `from` is a FROM clause with the alias `t`. */
export const buildObjectIdsSql = (column: string, from: string): string =>
  `select distinct id from (select concat(t.${column}) from ${from}) t (value), lateral (${buildNumbersSql('value')}) n order by 1`

/** Returns the OIDs in a column of restored rows. The parameters are as for {@link buildObjectIdsSql}. */
export const listObjectIds = (restored: Client, column: string, from: string): Promise<number[]> =>
  withoutUserCode(restored, () => queryColumn<number>(restored, buildObjectIdsSql(column, from)))

/** Returns true if the database of `client` has any large object. */
export const hasLargeObjects = async (client: Client): Promise<boolean> =>
  Boolean((await client.query('select from pg_largeobject_metadata limit 1')).rowCount)

/** Splits a list into parts of at most `size` items. */
export const toBatches = <T>(items: readonly T[], size: number): T[][] =>
  Array.from({ length: Math.ceil(items.length / size) }, (_, index) => items.slice(index * size, (index + 1) * size))

/** Returns the OIDs in `ids` that are not large objects in the database of `client`. */
export async function listAbsentObjects(client: Client, ids: readonly number[]): Promise<number[]> {
  const sql =
    'select id from unnest($1::oid[]) id where not exists (select from pg_largeobject_metadata where oid = id)'
  return (await Array.fromAsync(toBatches(ids, 10_000), (batch) => queryColumn<number>(client, sql, batch))).flat()
}

/** Formats the first OIDs of a list for a message. */
export const formatObjectIds = (ids: readonly number[]): string =>
  ids.slice(0, 5).join(', ') + (ids.length > 5 ? ` and ${ids.length - 5} more` : '')

/**
 * Decides which large objects must be restored with the values, and warns about objects that cannot be restored.
 *
 * @param unlinked - The result of `findUnlinkedObjects`, which is added to the plan.
 */
export async function planLargeObjects(
  sessions: TableRestoreSessions,
  all: readonly WrittenValues[],
  unlinked: { ids: readonly number[]; warnings: readonly Warning[] },
): Promise<LargeObjectPlan> {
  const { restored, live } = sessions
  const warnings = [...unlinked.warnings]

  // An OID can also identify something else, and a backup of selected tables has no large objects.
  const referenced = new Set(unlinked.ids)
  for (const { name, label, from } of await listColumns(restored, all, LARGE_OBJECT_COLUMNS_SQL)) {
    const ids = await listObjectIds(restored, name, from)
    const unknown = new Set(await listAbsentObjects(restored, ids))
    for (const id of ids) if (!unknown.has(id)) referenced.add(id)
    if (unknown.size > 0)
      warnings.push({
        id: 'not-checked',
        message: `the backup has no large object for ${plural(unknown.size, 'value')} of ${label}: ${formatObjectIds([...unknown])}. If that column refers to large objects, look for them in another backup`,
      })
  }

  const missing = await listAbsentObjects(live, [...referenced])
  const existing = [...referenced.difference(new Set(missing))]
  warnings.push(...(await compareContents(sessions, existing)))
  warnings.push(...(await findPossibleReferences(sessions, all, referenced)))
  return { missing, existing, warnings }
}

async function listColumns(restored: Client, all: readonly WrittenValues[], sql: string) {
  const found = await Array.fromAsync(all, async ({ table, from, column }) =>
    (await queryColumn(restored, sql, [table]))
      .filter((name) => name === (column ?? name))
      .map((name) => ({ name, from, label: `${table}.${name}` })),
  )
  return found.flat()
}

const CHUNK_BYTES = 1_048_576

/** Query for the checksums of the objects `$1`. It reads one chunk at a time, because an object can have terabytes. */
const CHECKSUMS_SQL = `with recursive chunks (id, start, size, checksum) as (
    select id, -${CHUNK_BYTES}::int8, ${CHUNK_BYTES}, ''::bytea from unnest($1::oid[]) id
    union all select id, start + size, length(data), sha256(checksum || data)
      from chunks, lo_get(id, start + size, ${CHUNK_BYTES}) data where size = ${CHUNK_BYTES})
  select id, encode(checksum, 'hex') as checksum from chunks where size < ${CHUNK_BYTES}`

const READABLE_SQL = `select oid from pg_largeobject_metadata where oid = any($1::oid[])
  and ('on' in (current_setting('lo_compat_privileges'), current_setting('is_superuser'))
    or exists (select from aclexplode(coalesce(lomacl, acldefault('L', lomowner)))
      where privilege_type = 'SELECT' and case grantee when 0 then true else pg_has_role(grantee, 'usage') end))`

async function compareContents({ restored, live }: TableRestoreSessions, ids: readonly number[]): Promise<Warning[]> {
  const different: number[] = []
  const unreadable: number[] = []
  for (const batch of toBatches(ids, 200)) {
    const readable = await queryColumn<number>(live, READABLE_SQL, batch)
    unreadable.push(...batch.filter((id) => !readable.includes(id)))
    const read = (client: Client) => queryRows<{ id: number; checksum: string }>(client, CHECKSUMS_SQL, readable)
    const before = new Map((await read(restored)).map(({ id, checksum }) => [id, checksum]))
    for (const { id, checksum } of await read(live)) if (before.get(id) !== checksum) different.push(id)
  }

  const warnings: Warning[] = []
  if (different.length > 0)
    warnings.push({
      id: 'restored-differently',
      message: `the rows refer to ${plural(different.length, 'large object')} whose live content differs from the backup, and is kept: ${formatObjectIds(different)}. To get the old content, use lo_get in the restored instance, which holdfast instance keep starts`,
    })
  if (unreadable.length > 0)
    warnings.push({
      id: 'not-checked',
      message: `cannot compare ${plural(unreadable.length, 'large object')} with the backup, because the role may not read the live content: ${formatObjectIds(unreadable)}. Compare the result of lo_get in the live database and in the restored instance, which holdfast instance keep starts`,
    })
  return warnings
}

/** Warns about columns of other types whose values are the OIDs of lost objects, and does not restore those. */
async function findPossibleReferences(
  { restored, live }: TableRestoreSessions,
  all: readonly WrittenValues[],
  referenced: ReadonlySet<number>,
): Promise<Warning[]> {
  if (!(await hasLargeObjects(restored))) return []
  const warnings: Warning[] = []
  for (const { name, label, from } of await listColumns(restored, all, POSSIBLE_COLUMNS_SQL)) {
    // A few IDs or amounts equal an OID by chance, so at least half of the rows with a number must match.
    const sql = `with numbers as (select position, id, exists (select from pg_largeobject_metadata where oid = id) as is_object
        from (select row_number() over (), left(concat(t.${name}), 2000) from ${from}) t (position, value), lateral (${buildNumbersSql('value')}) n)
      select distinct id from numbers where is_object
        and (select 2 * count(distinct position) filter (where is_object) >= count(distinct position) from numbers) order by 1`
    const ids = await withoutUserCode(restored, () => queryColumn<number>(restored, sql))
    const lost = (await listAbsentObjects(live, ids)).filter((id) => !referenced.has(id))
    if (lost.length > 0)
      warnings.push({
        id: 'not-checked',
        message: `${label} may refer to large objects, but its type is not oid, so the copy-back leaves out ${plural(lost.length, 'object')} that the live database lacks: ${formatObjectIds(lost)}. If it does, restore the whole database to a new instance, and copy them from there with lo_get and lo_from_bytea`,
      })
  }
  return warnings
}
