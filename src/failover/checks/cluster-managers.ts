/**
 * Detects another cluster manager on a site. Such a program reacts to a fence by restarting the server or promoting the standby itself, so
 * Holdfast must not change the roles of its servers.
 */
import { join } from 'node:path'
import type { ClusterManagerFinding } from '../../contract/failover.ts'
import { isAccessiblePath } from '../../filesystem/missing-files.ts'
import { querySite, type Site } from '../site.ts'

interface ClusterManager {
  name: string
  /** Matches the `application_name` of its sessions. */
  session?: RegExp
  /** A file that it writes into the data directory. The file also reveals a manager that is stopped and may start again. */
  file?: string
  /** Its own command for a switchover. */
  command: string
}

const MANAGERS: ClusterManager[] = [
  { name: 'Patroni', session: /^Patroni( |$)/, file: 'patroni.dynamic.json', command: 'patronictl switchover' },
  { name: 'repmgr', session: /^repmgrd?$/, command: 'repmgr standby switchover' },
  { name: 'pg_auto_failover', file: 'postgresql-auto-failover.conf', command: 'pg_autoctl perform switchover' },
]

/** Only privileged roles count, because any client can choose its `application_name`, and could otherwise block a failover. */
const SESSIONS_SQL = `select distinct application_name as name from pg_stat_activity a join pg_roles r on r.oid = a.usesysid
  where r.rolsuper or r.rolreplication`

/**
 * Returns the cluster manager of a site, if it has one. Files are only found on the site's host. Never throws.
 *
 * @param isRunning - If false, the server's sessions are not checked.
 */
export async function findClusterManager(site: Site, isRunning: boolean): Promise<ClusterManagerFinding | undefined> {
  const sessions = isRunning ? await querySite<{ name: string }>(site, SESSIONS_SQL).catch(() => []) : []
  for (const { name, session, file, command } of MANAGERS) {
    const path = file && join(site.dataDir, file)
    const isConnected = sessions.some((row) => session?.test(row.name))
    if (!isConnected && !(path && (await isAccessiblePath(path)))) continue
    return {
      detail: `${name} manages ${site.name} (${isConnected ? 'it is connected to the server' : `${path} exists`}), and two cluster managers would work against each other`,
      next: `fail over with ${name} (${command}), and use Holdfast only for backups: remove the group from failoverGroups. Or stop and disable ${name} on both hosts${path ? `, and delete ${file} from both data directories` : ''}`,
    }
  }
  return undefined
}
