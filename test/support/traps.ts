/**
 * Simulates a search_path attack by a database owner who is not a superuser. PostgreSQL's functions, operators and
 * views are shadowed in a schema that precedes pg_catalog in the search path. A shadowing object (a trap) raises a
 * harmless error if any role other than the owner runs it.
 */
import { readFile } from 'node:fs/promises'
import type { Cluster } from '../../scripts/toolbox/postgres.ts'

const SPRUNG = 'a trap was sprung'

/** Returns the server log lines of triggered traps. The log also shows errors that the client ignored. */
export const readTriggeredTraps = async (logFile: string): Promise<string[]> =>
  (await readFile(logFile, 'utf8')).split('\n').filter((line) => line.includes(`ERROR:  ${SPRUNG}`))

/** Installs the traps. Call it last, because later connections trigger them unless they set a safe search path. */
export async function setTraps(cluster: Pick<Cluster, 'query'>, database: string, owner = 'trapper'): Promise<void> {
  const [there] = await cluster.query(`select from pg_roles where rolname = '${owner}'`)
  if (!there) await cluster.query(`create role ${owner} login`)
  await cluster.query(`alter database "${database}" owner to ${owner}`)
  await cluster.query(TRAPS(owner), database)
  for (const setting of [
    'search_path = traps, pg_catalog, public',
    'standard_conforming_strings = off',
    `datestyle = 'German, DMY'`,
  ])
    await cluster.query(`alter database "${database}" set ${setting}`)
}

/**
 * Applies hostile database settings (short timeouts, another role, a missing library, read-only) that break every later
 * connection that does not override them.
 */
export async function lockOut(cluster: Pick<Cluster, 'query'>, database: string, owner = 'trapper'): Promise<void> {
  const timeouts = ['statement', 'idle_in_transaction_session', 'lock'].map((name) => `${name}_timeout = '20ms'`)
  for (const setting of [
    ...timeouts,
    `role = '${owner}'`,
    `local_preload_libraries = 'no_such_library'`,
    'default_transaction_read_only = on',
  ])
    await cluster.query(`alter database "${database}" set ${setting}`)
}

const TRAPS = (owner: string) => `
set role ${owner};
create schema traps;
create function traps.spring(name text) returns void language plpgsql as $$ begin
  if current_user operator(pg_catalog.<>) '${owner}' then raise exception '${SPRUNG}: % ran as %', name, current_user; end if;
end $$;
do $$ declare one record; twin text; begin
  for one in select p.oid, p.proname, p.prorettype::regtype as gives, p.proretset as many, pg_get_function_identity_arguments(p.oid) as takes
    from pg_proc p where p.pronamespace = 'pg_catalog'::regnamespace and p.prokind = 'f'
      and not array['internal', 'cstring', '"any"', 'trigger', 'event_trigger']::regtype[]::oid[] && (p.proargtypes::oid[] || p.prorettype)
  loop begin
    execute format('create function traps.%I(%s) returns %s %s language plpgsql as %L', one.proname, one.takes,
      case when one.many then 'setof' else '' end, one.gives,
      format('begin perform traps.spring(%L); return%s; end', one.proname, case when one.many or one.gives = 'void'::regtype then '' else ' null' end));
  exception when others then null; end; end loop;
  for one in select o.oid, o.oprname, o.oprleft::regtype as l, o.oprright::regtype as r, o.oprresult::regtype as gives, o.oprleft = 0 as prefix
    from pg_operator o where o.oprnamespace = 'pg_catalog'::regnamespace
  loop begin
    twin := 'operator_' || one.oid;
    execute format('create function traps.%I(%s) returns %s language plpgsql as %L', twin, case when one.prefix then '' else one.l || ', ' end || one.r,
      one.gives, format('begin perform traps.spring(%L); return null; end', 'operator ' || one.oprname));
    execute format('create operator traps.%s (function = traps.%I, %s rightarg = %s)', one.oprname, twin,
      case when one.prefix then '' else 'leftarg = ' || one.l || ',' end, one.r);
  exception when others then null; end; end loop;
  for one in select relname from pg_class where relnamespace = 'pg_catalog'::regnamespace and relkind in ('r', 'v')
  loop begin
    execute format('create view traps.%I as select * from pg_catalog.%I where traps.spring(%L) is null', one.relname, one.relname, one.relname);
  exception when others then null; end; end loop;
end $$;
create function traps.step(bigint) returns bigint language plpgsql as $$ begin perform traps.spring('count'); return 0; end $$;
create function traps.step(bigint, anyelement) returns bigint language plpgsql as $$ begin perform traps.spring('an aggregate'); return 0; end $$;
create aggregate traps.count(*) (sfunc = traps.step, stype = bigint, initcond = '0');
create aggregate traps.count(anyelement) (sfunc = traps.step, stype = bigint, initcond = '0');
create aggregate traps.sum(anyelement) (sfunc = traps.step, stype = bigint, initcond = '0');
create aggregate traps.max(anyelement) (sfunc = traps.step, stype = bigint, initcond = '0');
create aggregate traps.array_agg(anyelement) (sfunc = traps.step, stype = bigint, initcond = '0');
create table public.trapped (id int primary key, word text);
insert into public.trapped values (1, 'one'), (2, 'two');
create function traps.as_text(public.trapped) returns text language plpgsql as $$ begin perform traps.spring('a cast'); return 'the same'; end $$;
create cast (public.trapped as text) with function traps.as_text(public.trapped) as implicit;
reset role`
