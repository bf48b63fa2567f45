/** A database whose objects belong to several roles, for tests of owners and privileges. */

export const OWNED_ROLES_SQL = `create role app login password 'app-word'; create role "Étl"; create role reader; create role web login in role reader`

/**
 * Needs the rights of `app` and `Étl`, in a database of `app`. `loaded_by` records the login that loads a row, and its
 * attributes.
 */
export const OWNED_SCHEMA_SQL = `
  set role app;
  create extension pgcrypto;
  create schema sales;
  create type sales.state as enum ('open', 'paid');
  create table sales.customers (id serial primary key, email text not null, state sales.state default 'open');
  insert into sales.customers (email) select 'person' || n || '@example.com' from generate_series(1, 50) n;
  create table sales.orders (id int generated always as identity primary key, customer int references sales.customers on delete cascade);
  insert into sales.orders (customer) select id from sales.customers;
  create materialized view sales.emails as select email from sales.customers;
  create view sales.open as select id from sales.customers where state = 'open';
  create function sales.count_orders() returns bigint language sql security definer as 'select count(*) from sales.orders';
  revoke all on function sales.count_orders from public;
  create function sales.describe_login() returns text language sql immutable
    as $$ select concat_ws(' ', rolname, case when rolsuper or rolcreaterole then 'privileged' end) from pg_roles where rolname = session_user $$;
  create table sales.secrets (id int);
  insert into sales.secrets values (1), (2);
  alter table sales.secrets enable row level security, force row level security;
  create policy first_only on sales.secrets to reader, app using (id = 1);
  comment on policy first_only on sales.secrets is 'one row';
  grant usage on schema sales to reader, "Étl";
  grant select on sales.customers, sales.open, sales.secrets to reader;
  grant select on sales.orders to "Étl" with grant option;
  alter default privileges in schema sales grant select on tables to reader;
  select lo_from_bytea(4242, 'content');
  grant create on schema sales to "Étl";
  set role "Étl";
  create table sales.imports (id int);
  insert into sales.imports values (7);
  grant select on sales.orders to reader;
  set role app;
  revoke create on schema sales from "Étl";
  reset role`

/** Lists the owners and privileges of the objects in `sales`. */
export const OWNERS_SQL = `select relname::text as name, pg_get_userbyid(relowner)::text as owner, relacl::text as acl from pg_class
    where relnamespace = 'sales'::regnamespace and relkind in ('r', 'v', 'm', 'S')
  union all select proname, pg_get_userbyid(proowner), proacl::text from pg_proc where pronamespace = 'sales'::regnamespace
  union all select nspname, pg_get_userbyid(nspowner), nspacl::text from pg_namespace where nspname = 'sales'
  union all select 'large object', pg_get_userbyid(lomowner), null from pg_largeobject_metadata order by 1`
