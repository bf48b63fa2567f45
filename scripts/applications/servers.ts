/** Starts the two PostgreSQL servers of an application, and creates their roles. */
import { join } from 'node:path'
import { MIN_DELTA_SOURCE_BYTES } from '../../src/repository/catalog/select-backup-base.ts'
import type { Cleanup } from '../quickstart/stack.ts'
import { type Cluster, createCluster, type PostgresVersion } from '../toolbox/postgres.ts'
import { DATABASE } from './application.ts'

/** The role of the application on the source server. */
export const ROLE = 'app'
/** The role of the application on the newer server. */
export const NEW_ROLE = `new_${ROLE}`

/** The roles that docs/sources.md and docs/servers.md recommend. Neither is a superuser. */
const HOLDFAST_ROLES_SQL = `create role backup login bypassrls in role pg_read_all_data, pg_read_all_settings;
  alter role backup set lo_compat_privileges = on;
  create role restore login createdb createrole in role pg_signal_backend`

/**
 * Starts a server in the subdirectory `name`, with the roles `backup` and `restore`. Without `version`, it uses the
 * system's PostgreSQL.
 */
export async function startCluster(
  dir: string,
  name: string,
  cleanup: Cleanup,
  version?: PostgresVersion,
): Promise<Cluster> {
  // These are PostgreSQL's defaults, which determine the size of its lock table.
  const settings = { max_connections: '100', max_prepared_transactions: '0', shared_buffers: '128MB' }
  const cluster = await createCluster({ dir: join(dir, name), version, settings })
  cleanup.add(() => cluster.stop('immediate'))
  await cluster.query(HOLDFAST_ROLES_SQL)
  return cluster
}

/** Creates a login whose rights the role `restore` has. */
export async function createOwner(cluster: Cluster, owner: string): Promise<void> {
  await cluster.query(`create role ${owner} login role restore`)
}

/** Creates the application's empty database. `options` are further clauses of `CREATE DATABASE`. */
export async function createDatabase(cluster: Cluster, owner: string, options = ''): Promise<void> {
  await cluster.query(`create database ${DATABASE} owner ${owner} ${options}`)
}

/**
 * Adds one table to the application's database, because Holdfast takes no deltas of a dump below
 * `MIN_DELTA_SOURCE_BYTES`.
 */
export async function addPaddingTable(cluster: Cluster): Promise<void> {
  const rows = `select md5(n::text) from generate_series(1, ${MIN_DELTA_SOURCE_BYTES / 32}) n`
  await cluster.query(
    `create schema padding authorization ${ROLE}; set role ${ROLE}; create table padding.hashes as ${rows}`,
    DATABASE,
  )
}

/**
 * Grants `restore` the rights of the roles that the application has created, and creates a role with another name for
 * each on `target`.
 *
 * @returns The role mapping of each restore. Both assign the objects of superusers to the application's role.
 */
export async function prepareRoles(
  source: Cluster,
  target: Cluster,
): Promise<Record<'inPlace' | 'moved', Record<string, string>>> {
  const roles = await source.query(
    `select rolname, rolsuper from pg_roles where rolname !~ '^(pg_.*|backup|restore|${ROLE})$'`,
  )
  const inPlace: Record<string, string> = {}
  const moved: Record<string, string> = { [ROLE]: NEW_ROLE }
  for (const { rolname, rolsuper } of roles) {
    const name = String(rolname)
    moved[name] = rolsuper ? NEW_ROLE : `new_${name}`
    if (rolsuper) inPlace[name] = ROLE
    else {
      await source.query(`grant "${name}" to restore`)
      await target.query(`create role "${moved[name]}" role restore`)
    }
  }
  return { inPlace, moved }
}
