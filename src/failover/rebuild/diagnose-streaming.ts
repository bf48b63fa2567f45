/**
 * Finds out why a standby does not stream. The primary cannot tell, and the location of the standby's server log is
 * unknown.
 */
import { join } from 'node:path'
import { formatConnection, parseAnyConnection } from '../../postgres/connection/conninfo.ts'
import { run } from '../../util/process/run.ts'
import { readSiteSetting } from '../archive-status.ts'
import { listSitePids, type Site, toSiteCommand } from '../site.ts'

/** The exit code of psql if it cannot connect. */
const CONNECTION_FAILED = 2

/**
 * Opens a replication connection as the standby's WAL receiver does: with its `primary_conninfo`, and as its operating
 * system user. Changes nothing. Must run on the standby's host.
 *
 * @returns The cause as a clause for a message, or undefined if none was found.
 * @throws PROCESS_FAILED or PROCESS_TIMEOUT if the setting cannot be read, or psql fails for another reason.
 */
export async function diagnoseStreaming(site: Site): Promise<string | undefined> {
  if ((await listSitePids(site)).length === 0) return `PostgreSQL is not running on ${site.host}`
  const conninfo = await readSiteSetting(site, 'primary_conninfo')
  if (conninfo === '') return `primary_conninfo is not set on ${site.host}`
  const { password, sslpassword, ...params } = parseAnyConnection(conninfo)
  // Arguments must not contain secrets, and libpq has no environment variable for this one.
  if (sslpassword) return undefined

  const connection = formatConnection(params, { replication: 'true', connect_timeout: '3' })
  const args = ['--no-psqlrc', '--no-password', '--command=IDENTIFY_SYSTEM', `--dbname=${connection}`]
  const psql = { program: join(site.binDir, 'psql'), args, env: { PGPASSWORD: password }, cwd: '/' }
  const options = { accept: [0, CONNECTION_FAILED], timeoutMs: 15_000, signal: site.signal }
  const { exitCode, stderr } = await run(await toSiteCommand(site, psql, { needsPeer: true }), options)
  if (exitCode === 0) return undefined
  const reason = stderr.replace(/^psql: error: /, '').replace(/\s+/g, ' ')
  return `${site.host} cannot connect with its primary_conninfo: ${reason.trim()}`
}
