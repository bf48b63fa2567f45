/** Describes a database with SQL of its own, so that a restore can be checked without Holdfast's digests. */
import pg from 'pg'
import type { Cluster } from '../toolbox/postgres.ts'
import { DATABASE } from './application.ts'

/** One property of a database, such as the rows of a table or the definition of an index. */
interface Fact {
  value: string
  /** The names of the objects that only a superuser can create, and without which this fact cannot exist. */
  requires: string[]
}

/** The facts of a database, by a description such as `index public.orders_pkey`. */
export type Snapshot = Map<string, Fact>

/** Fixes the text form of values, whatever the settings of the database are. */
const SESSION_SQL = `set search_path = pg_catalog; set timezone = 'UTC'; set datestyle = 'ISO'; set intervalstyle = 'postgres';
  set extra_float_digits = 1; set bytea_output = 'hex'; set quote_all_identifiers = off; set jit = off`

/** PostgreSQL may print casts, quotes and parentheses differently after a restore, so the comparison ignores them. */
const expression = (sql: string) =>
  String.raw`regexp_replace(${sql}, '::(character varying|bit varying|double precision|[\w."]+)|[][()"\s]', '', 'g')`
/** The name that a role is expected to have on the target. `$1` maps the role names of the source. */
const role = (oid: string) => `coalesce($1::jsonb ->> pg_get_userbyid(${oid}), pg_get_userbyid(${oid}))`
/** The owner of an object, and the privileges of all other roles. */
const access = (owner: string, acl: string, kind: string) => `${role(owner)}, array(
  select distinct (case grantee when 0 then 'public' else ${role('grantee')} end || ' ' || privilege_type) collate "C"
  from aclexplode(coalesce(${acl}, acldefault('${kind}', ${owner}))) where ${role('grantee')} <> ${role(owner)} order by 1)`

/**
 * Each entry has a catalog, the properties to compare, and optionally a condition. Objects without properties must only
 * exist.
 */
const CATALOGS: [catalog: string, properties?: string, condition?: string][] = [
  ['pg_namespace', access('nspowner', 'nspacl', 'n'), "nspname !~ '^pg_'"],
  [
    'pg_class',
    `relkind, relpersistence, relrowsecurity, relforcerowsecurity, relreplident, ${access('relowner', 'relacl', 'r')},
    ${expression('pg_get_expr(relpartbound, o.oid)')}, array(select inhparent::regclass from pg_inherits where inhrelid = o.oid order by inhseqno),
    array(select (attname, format_type(atttypid, atttypmod), attnotnull, attidentity, attgenerated, attcollation::regcollation)::text
      from pg_attribute where attrelid = o.oid and attnum > 0 and not attisdropped order by attname)`,
    "relkind in ('r', 'p', 'v', 'm', 'f', 'S')",
  ],
  [
    'pg_class',
    `${expression('pg_get_indexdef(o.oid)')}, (select indisvalid from pg_index where indexrelid = o.oid)`,
    // pg_dump skips the remains of a failed CREATE INDEX CONCURRENTLY.
    "relkind = 'I' or relkind = 'i' and relnamespace <> 'pg_toast'::regnamespace and (select indisvalid from pg_index where indexrelid = o.oid)",
  ],
  ['pg_attrdef', expression('pg_get_expr(adbin, adrelid)')],
  // Version 18 also has not-null constraints here, and names the constraints that partitions inherit differently.
  ['pg_constraint', expression('pg_get_constraintdef(o.oid)'), "contype <> 'n' and conparentid = 0"],
  ['pg_trigger', `tgenabled, ${expression('pg_get_triggerdef(o.oid)')}`, 'not tgisinternal'],
  [
    'pg_policy',
    `polcmd, polpermissive, array(select ${role('r')} from unnest(polroles) r order by 1),
    ${expression('pg_get_expr(polqual, polrelid)')}, ${expression('pg_get_expr(polwithcheck, polrelid)')}`,
  ],
  [
    'pg_proc',
    `md5(prosrc), prokind, prosecdef, provolatile, proconfig, ${access('proowner', 'proacl', 'f')}`,
    // The server makes its first superuser the owner of the constructors of a range type.
    "not exists (select from pg_depend where (classid, objid, deptype) = (o.tableoid, o.oid, 'i'))",
  ],
  [
    'pg_type',
    `typtype, ${role('typowner')}, array(select enumlabel from pg_enum where enumtypid = o.oid order by enumsortorder)`,
    "typisdefined and typcategory <> 'A' and not exists (select from pg_class c where c.oid = typrelid and relkind <> 'c')",
  ],
  ['pg_rewrite', 'ev_type, ev_enabled, is_instead'],
  ['pg_largeobject_metadata', `md5(lo_get(o.oid)), ${role('lomowner')}`],
  ['pg_operator', '', 'oprcode <> 0'],
  ...`extension collation conversion cast opclass opfamily am ts_config ts_dict ts_parser ts_template statistic_ext event_trigger publication
    foreign_data_wrapper foreign_server`
    .split(/\s+/)
    .map((name): [string] => [`pg_${name}`]),
]

/** Selects the objects that need a superuser, and everything that depends on them or calls them. */
const PRIVILEGED_SQL = `recursive privileged(classid, objid, name) as (
    select tableoid, oid, extname from pg_extension
      where exists (select from pg_available_extension_versions v where v.name = extname and v.version = extversion and superuser and not trusted)
    union select p.tableoid, p.oid, proname from pg_proc p join pg_language l on l.oid = prolang
      where p.oid >= 16384 and prokind <> 'a' and (proleakproof or not lanpltrusted or protrftypes is not null)
    union select p.tableoid, p.oid, proname from pg_proc p join pg_aggregate on aggfnoid = p.oid where p.oid >= 16384 and aggtranstype = 'internal'::regtype
    union select tableoid, oid, typname from pg_type where oid >= 16384 and typtype = 'b' and typcategory <> 'A'
    union select tableoid, oid, format_type(castsource, null)::name from pg_cast where oid >= 16384 and castmethod = 'b'
    union select tableoid, oid, pubname from pg_publication where puballtables
    ${Object.entries({
      opclass: 'opc',
      opfamily: 'opf',
      am: 'am',
      ts_parser: 'prs',
      ts_template: 'tmpl',
      event_trigger: 'evt',
      foreign_data_wrapper: 'fdw',
    })
      .map(([catalog, prefix]) => `union select tableoid, oid, ${prefix}name from pg_${catalog} where oid >= 16384`)
      .join('\n')}
    union select e.classid, e.objid, p.name from privileged p join (
      select classid, objid, refclassid, refobjid from pg_depend
      union all select refclassid, refobjid, classid, objid from pg_depend where deptype = 'i'
      union all select caller.tableoid, caller.oid, callee.tableoid, callee.oid from pg_proc caller, pg_proc callee join pg_language l on l.oid = prolang
        where caller.oid >= 16384 and callee.oid >= 16384 and not lanpltrusted and strpos(caller.prosrc, callee.proname || '(') > 0
    ) e on (e.refclassid, e.refobjid) = (p.classid, p.objid))`

/** Objects below OID 16384 belong to the system. The members of an extension depend on its version. */
const OBJECTS_SQL = `with ${PRIVILEGED_SQL}, objects(classid, objid, value) as (${CATALOGS.map(
  ([catalog, properties = '', condition = 'true']) =>
    `select o.tableoid, o.oid, row(${properties})::text from ${catalog} o where o.oid >= 16384 and (${condition})`,
).join(' union all ')})
  select i.type || ' ' || regexp_replace(i.identity, '"|pg_catalog[.]', '', 'g') as key, i.type, i.identity, value, coalesce(requires, '{}') as requires,
    case when i.type = 'table' then (select coalesce(string_agg('t.' || quote_ident(attname), ', ' order by attname), '')
      from pg_attribute where attrelid = objid and attnum > 0 and not attisdropped) end as columns
  from objects o left join (select classid, objid, array_agg(name::text) as requires from privileged group by 1, 2) p using (classid, objid),
    pg_identify_object(case classid when 'pg_largeobject_metadata'::regclass then 'pg_largeobject'::regclass else classid end, objid, 0) i
  where not exists (select from pg_depend d where (d.classid, d.objid, d.deptype) = (o.classid, o.objid, 'e'))`

const DATABASE_SQL = `select (pg_encoding_to_char(encoding), datcollate, datctype, ${role('datdba')})::text as value
  from pg_database where datname = current_database()`

interface CatalogObject extends Fact {
  key: string
  type: string
  /** The quoted and qualified name. */
  identity: string
  /**
   * The columns of a table in the order of their names, with the alias `t`. A restore can reorder the columns of a
   * child table.
   */
  columns: string | null
}

/**
 * Reads the definitions, rows and sequence values of the application's database, as a superuser.
 *
 * @param roles - Role names to replace in the result, as a restore with `--role` would.
 */
export async function takeSnapshot(
  { address, port, user }: Cluster,
  roles: Record<string, string> = {},
  database = DATABASE,
): Promise<Snapshot> {
  const client = new pg.Client({ host: address, port, user, database })
  client.on('error', () => {})
  await client.connect()
  try {
    await client.query(SESSION_SQL)
    const queryValue = async (sql: string, values?: unknown[]) =>
      String((await client.query(sql, values)).rows[0].value)
    const snapshot: Snapshot = new Map([['database', { value: await queryValue(DATABASE_SQL, [roles]), requires: [] }]])
    for (const { key, type, identity, columns, value, requires } of (
      await client.query<CatalogObject>(OBJECTS_SQL, [roles])
    ).rows) {
      snapshot.set(key, { value, requires })
      const sql =
        type === 'sequence'
          ? `select (last_value, is_called)::text as value from ${identity}`
          : `select (count(*), md5(string_agg(hash, '' order by hash collate "C")))::text as value
             from (select md5(row(${columns})::text) as hash from only ${identity} t) hashes`
      if (type === 'sequence' || type === 'table')
        snapshot.set(`contents of ${key}`, { value: await queryValue(sql), requires })
    }
    return snapshot
  } finally {
    await client.end()
  }
}

/**
 * Compares a restored database with the expected one. An object may be missing only if it is, or depends on, an object
 * that needs a superuser and whose name is in `preview`.
 *
 * @param preview - The text that Holdfast showed before the restore was confirmed.
 * @returns One sentence for each difference, and the descriptions of the facts that are missing with good reason.
 */
export function compareSnapshots(
  expected: Snapshot,
  actual: Snapshot,
  preview = '',
): { differences: string[]; leftOut: string[] } {
  const words = new Set(preview.match(/[\w$]+/g))
  const isNamed = (name: string) => name.match(/[\w$]+/g)?.every((word) => words.has(word))
  const differences = [...actual.keys()]
    .filter((key) => !expected.has(key))
    .map((key) => `${key} is not in the original`)
  const leftOut: string[] = []
  for (const [key, { value, requires }] of expected) {
    const found = actual.get(key)?.value
    if (found === value) continue
    // A table keeps its rows, but lacks the parts that need such an object.
    if (
      requires.some(isNamed) &&
      (found === undefined ? !key.startsWith('contents of table ') : key.startsWith('table '))
    )
      leftOut.push(key)
    else if (found !== undefined) differences.push(`${key} is ${found}, but was ${value}`)
    else
      differences.push(
        `${key} is missing${requires.length > 0 ? `, and the preview did not name ${requires.join(' or ')}` : ''}`,
      )
  }
  return { differences, leftOut }
}
