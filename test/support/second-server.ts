/**
 * A second PostgreSQL server whose administrator is not a superuser, for restores of the dumps that logical-cases.ts
 * takes.
 */
import { type Cluster, type ClusterOptions, createCluster, queryOnce } from '../../scripts/toolbox/postgres.ts'
import type { Manifest } from '../../src/core/records/schemas.ts'
import type { DriverRestoreOptions } from '../../src/driver-kit/job.ts'
import { formatConnection, parseConnection } from '../../src/postgres/connection/conninfo.ts'
import { nextRequest, takePoint } from '../conformance/driver.ts'
import { cluster, driverOf, inPlaceOf, repository, runInPlace } from './logical-cases.ts'

export const connectionOf = (server: Cluster, user: string, database = 'postgres'): string =>
  formatConnection(parseConnection(server.connection(database)), { user })

/** Runs SQL with the login of `user`, and returns the first column of its last statement. */
export async function listAs(
  { address: host, port }: Cluster,
  user: string,
  database: string,
  sql: string,
): Promise<unknown[]> {
  return (await queryOnce({ host, port, user, database }, sql)).map((row) => Object.values(row)[0])
}

/** Creates a database of the role `app` on the first server, runs `sql` in it as a superuser, and backs it up. */
export async function backUpNewDatabase(name: string, sql: string): Promise<Manifest> {
  await cluster.query(`create database ${name} owner app`)
  await cluster.query(sql, name)
  return takePoint(driverOf({ binDir: cluster.binDir }, cluster.connection(name)), repository, nextRequest())
}

/**
 * Starts a server with the login `st_app`, and the administrator `admin`, who is its member without the admin option.
 */
export async function openSecondServer(options: ClusterOptions = { version: 18 }) {
  const server = await createCluster({ ...options, settings: { autovacuum: 'off', ...options.settings } })
  await server.query('create role st_app login; create role admin login createdb createrole in role st_app')
  const stepsAs = (user: string) => inPlaceOf(driverOf({ binDir: server.binDir }, connectionOf(server, user)))
  return {
    server,
    /** Restores a copy in which `st_app` replaces `app`. */
    copy: (manifest: Manifest, database: string, more: DriverRestoreOptions = {}, user = 'admin') =>
      runInPlace(stepsAs(user), manifest, {
        server: { name: 'staging', database, isSource: false },
        roles: { app: 'st_app' },
        ...more,
      }),
    /** Restores a database in place of its lost source, as `recover` does. */
    recover: (manifest: Manifest, database: string, more: DriverRestoreOptions = {}) =>
      runInPlace(stepsAs('admin'), manifest, { server: { name: 'new', database, isSource: true }, ...more }),
    listAsApp: (database: string, sql: string) => listAs(server, 'st_app', database, sql),
  }
}
export type SecondServer = Awaited<ReturnType<typeof openSecondServer>>
