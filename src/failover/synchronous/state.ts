/**
 * Reads the synchronous replication state of a site, records it as evidence on the standby, and lifts and restores the
 * setting.
 */
import { join } from 'node:path'
import type { SiteFacts, SynchronousEvidence, SynchronousState } from '../../contract/failover.ts'
import { queryRow } from '../../postgres/connection/client.ts'
import { editConfigFile, reloadConfigFiles } from '../../postgres/server/config-files.ts'
import { parseAnyConnection } from '../../postgres/connection/conninfo.ts'
import {
  addLiftLines,
  isSatisfiedBy,
  LIFTED_SETTING,
  listStreaming,
  removeLiftLines,
} from '../../postgres/replication/standby-names.ts'
import { until } from '../../util/concurrency/wait.ts'
import { readJson, writeDurably } from '../../util/filesystem/durable-files.ts'
import { readSiteSetting } from '../archive-status.ts'
import { ensureEpochFolder, epochFolder } from '../epoch.ts'
import { type Site, withSite } from '../site.ts'
import { WAL_RECEIVER_NAME } from '../../contract/wal-stream.ts'

/** `remote_write` is not accepted, because it does not wait until the standby has flushed the commit. */
const WAITING_LEVELS = `('on', 'true', 'yes', '1', 'remote_apply')`

const STATE_SQL = `select coalesce(nullif(current_setting('synchronous_standby_names'), ''), lifted.names) as names,
    current_setting('synchronous_standby_names') = '' and lifted.names <> '' as "isLifted",
    current_setting('cluster_name') as "clusterName", (select setting from pg_settings where name = 'primary_conninfo') as conninfo,
    (select coalesce(json_agg(json_build_object('name', r.application_name, 'isStreaming', r.state = 'streaming',
        'isOtherSite', exists (select from pg_replication_slots where slot_name = $1 and active_pid = r.pid))), '[]')
      from pg_stat_replication r where r.application_name not like '${WAL_RECEIVER_NAME}%') as standbys,
    array(select format('synchronous_commit is %s', setting) from pg_settings
        where name = 'synchronous_commit' and setting not in ${WAITING_LEVELS}
      union all select format('the synchronous_commit of the server is hidden by a setting of the %s', source) from pg_settings
        where name = 'synchronous_commit' and source in ('global', 'database', 'user', 'database user', 'client')
      union all select format('synchronous_commit is %s for %s', split_part(entry, '=', 2),
          coalesce(nullif(concat_ws(' in ', 'the role ' || r.rolname, 'the database ' || d.datname), ''), 'all roles'))
        from pg_db_role_setting s left join pg_roles r on r.oid = s.setrole left join pg_database d on d.oid = s.setdatabase,
          unnest(s.setconfig) as entry
        where entry like 'synchronous_commit=%' and lower(split_part(entry, '=', 2)) not in ${WAITING_LEVELS} limit 5) as exceptions,
    extract(epoch from pg_postmaster_start_time())::text as "startedAt",
    case when pg_is_in_recovery() then greatest(pg_last_wal_receive_lsn(), pg_last_wal_replay_lsn())
      else pg_current_wal_flush_lsn() end::text as "flushedLsn"
  from (select coalesce(current_setting('${LIFTED_SETTING}', true), '') as names) as lifted`

type StateRow = Omit<SynchronousState, 'ownNames'> & { clusterName: string; conninfo: string | null }

/**
 * Reads the synchronous replication state of a running site.
 *
 * @throws SOURCE_UNREACHABLE if the site does not answer.
 */
export async function readSynchronousState(site: Site): Promise<SynchronousState> {
  const { clusterName, conninfo, ...state } = await withSite(site, (client) =>
    queryRow<StateRow>(client, STATE_SQL, site.database.slot),
  )
  return { ...state, ownNames: listOwnNames(site.name, conninfo ?? '', clusterName) }
}

/** Lists the application names under which a site may stream, in order of preference. */
export function listOwnNames(siteName: string, conninfo: string, clusterName: string): string[] {
  const configured = /application_name/.test(conninfo) ? parseAnyConnection(conninfo)['application_name'] : undefined
  return [...new Set([siteName, configured ?? '', clusterName])].filter((name) => name !== '')
}

const evidencePath = (site: Site) => join(epochFolder(site), 'synchronous.json')

/** Stores the present state of the primary on the standby's host, where it survives the loss of the primary. */
export async function recordEvidence(standby: Site, primary: Site): Promise<void> {
  const at = new Date().toISOString()
  const { startedAt } = await readSynchronousState(standby)
  const evidence: SynchronousEvidence = {
    at,
    standbyStartedAt: startedAt,
    primary: await readSynchronousState(primary),
  }
  await ensureEpochFolder(standby)
  await writeDurably(evidencePath(standby), JSON.stringify(evidence))
}

/** Returns the facts about synchronous replication that can be read on the site's host, and omits the others. */
export async function inspectSynchronous(site: Site, role: SiteFacts['role']): Promise<Partial<SiteFacts>> {
  const omit = () => undefined
  if (role === 'down') return { storedSynchronous: await readStoredState(site).catch(omit) }
  const evidence = role === 'standby' ? await readJson<SynchronousEvidence>(evidencePath(site)).catch(omit) : undefined
  return { synchronous: await readSynchronousState(site).catch(omit), evidence }
}

async function readStoredState(site: Site): Promise<SiteFacts['storedSynchronous']> {
  const [names, level] = await Promise.all([
    readSiteSetting(site, 'synchronous_standby_names'),
    readSiteSetting(site, 'synchronous_commit'),
  ])
  return {
    names,
    isLifted: false,
    exceptions: WAITING_LEVELS.includes(`'${level}'`) ? [] : [`synchronous_commit is ${level}`],
  }
}

/**
 * Stops the commits of a site from waiting for the other site, unless further standbys can confirm them. Must run on
 * the site's host. Idempotent.
 *
 * @returns The value of `synchronous_standby_names` if it is lifted now.
 */
export async function liftStandbyNames(site: Site): Promise<string | undefined> {
  const { names, isLifted, standbys } = await readSynchronousState(site)
  if (isLifted) return names
  if (isSatisfiedBy(names, listStreaming(standbys.filter(({ isOtherSite }) => !isOtherSite)))) return undefined
  await applyAutoConf(site, (text) => addLiftLines(text, names), true)
  return names
}

/**
 * Restores a lifted `synchronous_standby_names`, if enough standbys are streaming. Must run on the site's host.
 * Idempotent.
 *
 * @returns The state afterwards.
 */
export async function restoreStandbyNames(site: Site): Promise<SynchronousState> {
  const state = await readSynchronousState(site)
  if (!state.isLifted || !isSatisfiedBy(state.names, listStreaming(state.standbys))) return state
  return applyAutoConf(site, removeLiftLines, false)
}

async function applyAutoConf(site: Site, edit: (text: string) => string, isLifted: boolean): Promise<SynchronousState> {
  await editConfigFile(join(site.dataDir, 'postgresql.auto.conf'), site.osUser, edit)
  await reloadConfigFiles(site.dataDir)
  const readApplied = async () => {
    const state = await readSynchronousState(site)
    return state.isLifted === isLifted && state
  }
  const label = `site ${site.name} to apply synchronous_standby_names from postgresql.auto.conf; its server log may show why it does not`
  return until(readApplied, { timeoutMs: 30_000, everyMs: 20, label, signal: site.signal })
}
