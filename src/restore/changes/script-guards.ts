/** Builds the checks with which a repair script begins: of its database, its login, and the definitions of its tables. */
import { readSystemId } from '../../postgres/privileges/login-rights.ts'
import { type Client, queryRow, queryValue } from '../../postgres/restore/session-queries.ts'
import { quoteIdentifier, quoteLiteral } from '../../postgres/sql/quote.ts'
import type { TableInfo } from '../tables/table-info.ts'
import { formatOnly } from './lookups.ts'
import { buildExecute, buildIfRows, buildRefusal, buildTextArray, formatComment } from './script-syntax.ts'

/**
 * Query that returns a row if the login has a right that the role `$1` lacks. Writing to a table can run its owner's
 * code, which can undo SET ROLE and SET SESSION AUTHORIZATION. So the role that has connected counts.
 */
const EXTRA_RIGHTS_SQL = `select from pg_stat_get_activity(pg_backend_pid()) a join pg_roles l on l.oid = a.usesysid, pg_roles o
  where o.rolname = $1::name and o.oid <> l.oid and not o.rolsuper and (l.rolsuper or l.rolbypassrls > o.rolbypassrls
    or l.rolcreaterole > o.rolcreaterole or l.rolcreatedb > o.rolcreatedb or l.rolreplication > o.rolreplication
    or exists (select from pg_roles r where r.oid <> l.oid and pg_has_role(l.oid, r.oid, 'member') and not pg_has_role(o.oid, r.oid, 'member'))
    or exists (select from pg_shdepend d where d.refclassid = 'pg_authid'::regclass and d.refobjid = l.oid
      and (d.deptype = 'o' or d.deptype = 'a' and d.classid <> 'pg_database'::regclass)))`

/** Query for a hash of the definitions from which the statements for the tables `$1` were built. */
const DEFINITIONS_SQL = `with tables (oid) as (select to_regclass(n.name)::oid from unnest($1::text[]) n (name))
  select encode(sha256(convert_to(string_agg(d.line, ',' order by d.line collate "C"), 'UTF8')), 'hex') from (
    select concat_ws(' ', 'table', c.oid, c.relowner) from pg_class c where c.oid in (table tables)
    union all select concat_ws(' ', 'column', a.attrelid, a.attnum, a.attname, a.atttypid, a.atttypmod) from pg_attribute a
      where a.attrelid in (table tables) and a.attnum > 0
    union all select concat_ws(' ', 'key', k.oid) from pg_constraint k
      where k.contype = 'f' and k.conparentid = 0 and (k.conrelid in (table tables) or k.confrelid in (table tables))
    union all select concat_ws(' ', 'index', i.indrelid, i.indkey) from pg_index i
      where i.indrelid in (table tables) and (i.indisunique or i.indisexclusion)
    union all select concat_ws(' ', 'trigger', t.oid, t.tgname, t.tgenabled, t.tgtype) from pg_trigger t
      where t.tgrelid in (table tables) and not t.tgisinternal
    union all select concat_ws(' ', 'rule', w.oid, w.ev_enabled) from pg_rewrite w where w.ev_class in (table tables)) d (line)`

/**
 * Reads the identity of the live database and the definitions of `tables`.
 *
 * @returns Lines of PL/pgSQL. In `session`, those that check the database and the login, and switch to `owner`. In
 *   `definitions`, those that lock the definitions of the tables, and compare them.
 */
export async function buildScriptGuards(live: Client, owner: string, tables: readonly TableInfo[]) {
  const databaseSql = 'select d.datname::text as name, d.oid from pg_database d where d.datname = current_database()'
  const { name, oid } = await queryRow<{ name: string; oid: number }>(live, databaseSql)
  const systemId = await readSystemId(live)
  const wrongDatabase = buildRefusal(
    `this is not the database ${name} for which the script was written`,
    'Connect to that database. If it was replaced since, write the script again.',
  )
  const role = quoteIdentifier(owner)
  const loginHint = `Log in as ${role}, or as a role whose only right is its membership in ${role}.`
  const session = [
    formatComment('Check the database.'),
    ...buildIfRows(`${databaseSql} and (d.datname <> ${quoteLiteral(name)} or d.oid <> ${oid})`, [wrongDatabase]),
    ...(systemId === undefined
      ? []
      : [
          `if has_function_privilege('pg_control_system()', 'execute') then`,
          ...buildIfRows(`select from pg_control_system() s where s.system_identifier <> ${systemId}`, [wrongDatabase]),
          'end if;',
        ]),
    formatComment("Check the login, because the owner's triggers would run with its rights."),
    ...buildIfRows(
      EXTRA_RIGHTS_SQL,
      [buildRefusal(`this login has more rights than ${role}, who owns the tables`, loginHint)],
      `using ${quoteLiteral(owner)}::text`,
    ),
    ...buildIfRows(`select where not pg_has_role(session_user, ${quoteLiteral(owner)}, 'member')`, [
      buildRefusal(`this login is not a member of ${role}, who owns the tables`, loginHint),
    ]),
    buildExecute(`set role ${role}`),
  ]

  // A newer foreign key could cascade, for example, because the script has no guard for it.
  const names = tables.flatMap(({ tree }) => tree)
  const digest = await queryValue<string>(live, DEFINITIONS_SQL, names)
  const definitions = [
    buildExecute(`lock table ${tables.map(formatOnly).join(', ')} in row exclusive mode`),
    buildExecute(DEFINITIONS_SQL, `into answer using ${buildTextArray(names)}`),
    `if answer is distinct from '${digest}' then`,
    buildRefusal(
      'the owner, columns, keys, triggers or rules of a table have changed since the script was written',
      'Write the script again.',
    ),
    'end if;',
  ]
  return { database: name, session, definitions }
}
