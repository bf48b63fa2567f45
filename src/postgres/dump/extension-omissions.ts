/**
 * Finds the objects and rows of extensions that a restore does not bring back.
 *
 * A dump has only CREATE EXTENSION and the rows of configuration tables, so everything else that changed since the
 * extension's script ran is lost. PostgreSQL does not record such changes. They are inferred from the transactions that
 * wrote the catalog rows and the table rows.
 *
 * @see https://www.postgresql.org/docs/current/extend-extensions.html
 */
import pg from 'pg'
import type { OmissionReason } from '../../core/points/omissions.ts'
import { type Client, queryRows, queryValue } from '../connection/client.ts'
import { CATALOGS, FIRST_USER_OID, type ObjectKey, toObjectKey } from '../restore/dependencies.ts'
import { EXTENSIONS } from '../extensions.ts'
import { quoteIdentifier } from '../sql/quote.ts'
import { isSafeToQuery } from '../privileges/user-code.ts'
import type { SourceRelation } from './resolve-selection.ts'

const IS_SAME_COMMAND = `own.deptype <> 'e' and own.xmin = d.xmin and own.cmin = d.cmin`
const IS_AFTER_SCRIPT = 's.first is not null and m.age >= s.last and age(xmin) between 0 and s.last - 1'
/**
 * A script may remove its own table and add it again. Such a table is a configuration table, or the script created more
 * objects after it.
 */
const IS_CREATED_BY_SCRIPT = `(m.objid = any(coalesce(e.extconfig, '{}')) or m.objid > e.oid and exists (select from member later
  where later.extension = e.oid and later.is_scripted and later.objid > m.objid and later.age in (
    select age(xmin) from pg_depend where (refclassid, refobjid, deptype) = (m.classid, m.objid, 'i'))))`

/**
 * Query for the members of extensions and the objects on their tables. `change` is null for a table that the script
 * created.
 *
 * - A script creates an object and its membership in one command. ALTER EXTENSION … ADD is a command of its own.
 * - pg_upgrade adds all members with ALTER EXTENSION, so a member is judged only if a script has run before it was
 *   added.
 * - `first` and `last` are the ages of the transactions of the oldest and the newest script. A negative age belongs to
 *   an old row, after a wraparound.
 * - Dependencies are examined instead of the objects, because GRANT and VACUUM also update an object's catalog row.
 */
const CHANGES_SQL = `with member as materialized (
    select d.refobjid as extension, d.classid, d.objid, age(d.xmin) as age, d.xmax = 0 as has_command,
      exists (select from pg_depend own where (own.classid, own.objid) = (d.classid, d.objid) and ${IS_SAME_COMMAND} offset 0)
        or exists (select from pg_depend own where (own.refclassid, own.refobjid) = (d.classid, d.objid) and ${IS_SAME_COMMAND} offset 0) as is_scripted
    from pg_depend d where d.refclassid = 'pg_extension'::regclass and d.deptype = 'e'
  ), script as materialized (
    select extension, max(age) filter (where is_scripted) as first, least(min(age) filter (where is_scripted), min(age(e.xmin))) as last
    from member join pg_extension e on e.oid = extension group by extension
  )
  select e.oid as "extensionOid", e.extname as extension, m.objid as member, s.last as "scriptAge", found.change,
    found.classid || '/' || found.objid as key, e.extcondition[array_position(e.extconfig, m.objid)] as filter,
    (select case when found.classid = 'pg_class'::regclass and found.objsubid = 0 then identity else type || ' ' || identity end
      from pg_identify_object(found.classid, found.objid, found.objsubid)) as name
  from member m join script s using (extension) join pg_extension e on e.oid = extension, lateral (
    select m.classid, m.objid, 0 as objsubid, case when not m.is_scripted and m.age between 0 and s.first
      and (m.age < s.last or m.classid = 'pg_class'::regclass and m.has_command and not ${IS_CREATED_BY_SCRIPT}) then 'added' end
    union select classid, objid, 0, 'changed' from pg_depend
      where (classid, objid, deptype) = (m.classid, m.objid, 'n') and classid <> 'pg_class'::regclass and ${IS_AFTER_SCRIPT}
    union select classid, objid, 0, case classid when 'pg_class'::regclass then 'indexed' else 'changed' end from pg_depend
      where (refclassid, refobjid) = (m.classid, m.objid) and (deptype = 'a' or classid = 'pg_rewrite'::regclass and deptype = 'i') and ${IS_AFTER_SCRIPT}
    union select m.classid, attrelid, attnum, 'changed' from pg_attribute
      where m.classid = 'pg_class'::regclass and attrelid = m.objid and attnum > 0 and not attisdropped and attacl is null and ${IS_AFTER_SCRIPT}
  ) found (classid, objid, objsubid, change)
  where (found.change is not null or m.classid = 'pg_class'::regclass)
    and not exists (select from pg_depend where (classid, objid, deptype) = (found.classid, found.objid, 'i') and classid = 'pg_type'::regclass)
  order by name`

interface ExtensionObject {
  extensionOid: number
  extension: string
  /** The OID of the member that the object is, or belongs to. */
  member: number
  /** The age, in transactions, of the extension's newest script. */
  scriptAge: number
  change: 'added' | 'changed' | 'indexed' | null
  key: ObjectKey
  /**
   * The condition that selects the rows to dump. Empty if all rows are dumped, and null unless the member is a
   * configuration table.
   */
  filter: string | null
  /** Null if the object was dropped after the snapshot. */
  name: string | null
}

/** Lists the tables of extensions, and the objects that changed after an extension's script ran. */
export const listExtensionObjects = (reader: Client): Promise<ExtensionObject[]> => queryRows(reader, CHANGES_SQL)

interface DumpedSource {
  reader: Client
  connection: string
}

interface DumpContents {
  relations: readonly SourceRelation[]
  /** The objects that have an entry in the dump. */
  dumped: ReadonlySet<ObjectKey>
  /** The number of dumped rows, by table name. */
  rowCounts: ReadonlyMap<string, number>
}

/**
 * Returns the omissions within the extensions that the dump contains. Leaves out the tables that `excludeTables`
 * matches.
 *
 * @param source.reader - A session in a transaction on the dump's snapshot.
 */
export async function findExtensionOmissions(
  source: DumpedSource,
  objects: readonly ExtensionObject[],
  { relations, dumped, rowCounts }: DumpContents,
) {
  const members = new Map(
    relations.filter(({ extension }) => extension !== null).map((relation) => [relation.oid, relation]),
  )
  const omissions: { reason: OmissionReason; name: string; extension: string }[] = []
  for (const object of objects) {
    const { extensionOid, extension, change, key, filter, name } = object
    const table = members.get(object.member)
    const isRestored = extensionOid < FIRST_USER_OID || dumped.has(toObjectKey(CATALOGS.extension, extensionOid))
    if (!isRestored || name === null || table?.isExcluded || dumped.has(key)) continue
    if (change) omissions.push({ reason: describeChange(change, extension), name, extension })
    else if (table?.kind === 'r' && !table.isUnlogged && filter !== '' && !EXTENSIONS[extension]?.hasDisposableRows) {
      const reason = await checkRows(source, object, rowCounts.get(name) ?? 0)
      if (reason) omissions.push({ reason, name, extension })
    }
  }
  return omissions
}

function describeChange(change: NonNullable<ExtensionObject['change']>, extension: string): OmissionReason {
  // REINDEX CONCURRENTLY also makes an index look new, so this must not degrade the backup.
  if (change === 'indexed')
    return {
      id: 'extension-index',
      cause: 'unsupported',
      reason: `an index that was added to a table of the extension ${extension}, or rebuilt`,
    }
  if (change === 'changed')
    return {
      id: 'extension-change',
      cause: 'unavailable',
      reason: `pg_dump skips changes to the objects of the extension ${extension}`,
      next: 'Repeat the change after a restore',
    }
  const next = `Remove it from the extension (alter extension ${/^[a-z_]\w*$/.test(extension) ? extension : quoteIdentifier(extension)} drop …)`
  return {
    id: 'extension-addition',
    cause: 'unavailable',
    reason: `pg_dump skips objects that were added to the extension ${extension}`,
    next,
  }
}

/**
 * Returns an omission if more rows of an extension's table were written after its script than the dump has. Holds an
 * ACCESS SHARE lock for one query, and does not wait for the lock.
 */
async function checkRows(
  { reader, connection }: DumpedSource,
  table: ExtensionObject,
  dumpedRows: number,
): Promise<OmissionReason | undefined> {
  const { extension, name, member, scriptAge, filter } = table
  const unchecked = (cause: string): OmissionReason => ({
    id: 'extension-rows-unchecked',
    cause: 'unsupported',
    reason: `may have rows that pg_dump skips; not checked: ${cause}`,
  })
  await reader.query('savepoint member; set local lock_timeout = 1')
  try {
    await reader.query(`lock table only ${name} in access share mode nowait`)
    if (await queryValue<boolean>(reader, 'select pg_relation_size($1::oid) = 0', member)) return undefined
    if (!(await isSafeToQuery(connection, member))) return unchecked('a query would run the functions of its indexes')
    const newRows = `select from only ${name} u where age(u.xmin) between 0 and ${scriptAge - 1} offset ${dumpedRows}`
    if (!(await queryValue<boolean>(reader, `select exists (${newRows})`))) return undefined
    const reason =
      filter === null
        ? 'does not mark the table for pg_dump'
        : 'excludes some new or changed rows of the table from dumps'
    return {
      id: 'extension-rows',
      cause: 'unavailable',
      reason: `the extension ${extension} ${reason}`,
      next: 'Add a physical backup',
    }
  } catch (error) {
    if (!(error instanceof pg.DatabaseError)) throw error
    return unchecked(error.message)
  } finally {
    await reader.query('rollback to member')
  }
}
