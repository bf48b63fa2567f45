/**
 * Records which roles Holdfast has created for a warm standby.
 *
 * Each of them is a member of the standby's marker role, which has no privileges. The membership is created together
 * with the role, so it survives a failed load and a rebuild. A role that someone creates again under the same name does
 * not have it.
 */
import type { Warning } from '../core/warnings.ts'
import { type Client, queryRows, queryValue } from '../postgres/connection/client.ts'
import { quoteIdentifier } from '../postgres/sql/quote.ts'
import type { LoadJob } from '../postgres/load/load-job.ts'
import { loadRoles } from '../postgres/load/roles-and-database.ts'
import { type StandbyContext, formatMarkerName } from './standby-server.ts'

const hasRole = (on: Client | string, role: string) =>
  queryValue<boolean>(on, 'select to_regrole($1) is not null', quoteIdentifier(role))

/** Creates the marker role of a standby unless it exists, and returns its name. */
export async function ensureMarker(on: Client | string, source: string): Promise<string> {
  const marker = formatMarkerName(source)
  if (!(await hasRole(on, marker))) await queryRows(on, `create role ${quoteIdentifier(marker)}`)
  return marker
}

/**
 * Creates the roles `names` of the backup for a standby, without privileged attributes and without memberships.
 * `syncRoles` adds the memberships that are safe.
 *
 * @returns A warning for each statement that failed.
 */
export async function createStandbyRoles(
  { source }: StandbyContext,
  load: LoadJob,
  names: readonly string[],
): Promise<Warning[]> {
  if (names.length === 0) return []
  return loadRoles(load, { names, isCopy: true, marker: await ensureMarker(load.connection, source) })
}

/** Drops the marker role of a promoted standby, so that Holdfast never changes its roles again. Idempotent. */
export async function releaseRoles({ connection, source }: StandbyContext): Promise<void> {
  const marker = formatMarkerName(source)
  if (await hasRole(connection, marker)) await queryRows(connection, `drop role ${quoteIdentifier(marker)}`)
}
