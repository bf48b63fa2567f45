/** Configures a data directory as a standby, starts it, and verifies that it streams from the primary. */
import { appendFile, readdir, readFile, rm } from 'node:fs/promises'
import { join } from 'node:path'
import { errors, hasErrorCode, messageOf } from '../../core/errors.ts'
import { secondsSince } from '../../core/format.ts'
import { formatConnection, parseAnyConnection } from '../../postgres/connection/conninfo.ts'
import { giveToPostgres, makePostgresFolder } from '../../postgres/instance/isolated-instance.ts'
import { formatSettings } from '../../postgres/server/server-settings.ts'
import { listsStandby, removeLiftLines } from '../../postgres/replication/standby-names.ts'
import { run } from '../../util/process/run.ts'
import { becomesTrue } from '../../util/concurrency/wait.ts'
import { syncFolder, writeDurably } from '../../util/filesystem/durable-files.ts'
import { ifMissing, isAccessiblePath, pathExists } from '../../util/filesystem/missing-files.ts'
import { markInheritedWalArchived, probeRestoreCommand, readSiteSetting } from '../archive-status.ts'
import { hasCanary, writeCanary } from '../checks/canary.ts'
import { raiseStandbySettings } from '../checks/standby-settings.ts'
import { controlFile, isShutDownBefore, isStartBlocked, readSiteControlData } from '../control-data.ts'
import { raiseEpoch } from '../epoch.ts'
import { runSupervisorCommand, unblockStart } from '../fence/fence-site.ts'
import { removePromotionIntents } from '../promotion-records.ts'
import { ensureSlot, removeObsoleteSlots } from '../lag-and-slots.ts'
import {
  findLeader,
  formatNodeAddresses,
  listNodes,
  listSitePids,
  querySite,
  readPosition,
  type Site,
  withSite,
} from '../site.ts'
import { listOwnNames, readSynchronousState } from '../synchronous/state.ts'
import { historyFileName } from '../../postgres/replication/wal-files.ts'
import { closeToClients } from './close-to-clients.ts'
import { findDivergence, hasDiverged } from './divergence.ts'
import { findUnexportedCopy, standbySignalPath } from './old-data-dir.ts'
import { getRebuildPaths } from './progress-file.ts'
import { demoteCluster, isPatroni } from '../patroni/cluster.ts'
import { observeCatchUp } from './catch-up.ts'

/**
 * Unmasks and starts a site that is already configured as a standby, after raising the settings that are too low.
 * Idempotent.
 */
export async function startStandby(site: Site, primary: Site, epoch: number): Promise<void> {
  const supervise = (verb: 'unmask' | 'start') =>
    runSupervisorCommand(site, epoch, verb).catch((cause: unknown) => {
      if (!hasErrorCode(cause, 'PROCESS_FAILED')) throw cause
      throw errors.standbyUnhealthy(`site ${site.name}: ${verb} failed: ${messageOf(cause)}`, {
        object: site.name,
        cause,
        retryable: true,
        next: `read the PostgreSQL server log on ${site.host}`,
      })
    })
  // Remove the intents of earlier promotions, so that a later abort does not mistake them for a pending promotion.
  await removePromotionIntents(site, epoch)
  // These run concurrently, because the commits of a synchronous primary wait for this start.
  const preparing = prepareStandbyStart(site, primary, epoch)
  await Promise.all([preparing, (site.patroni ? preparing : Promise.resolve()).then(() => supervise('unmask'))])
  await supervise('start')
}

/**
 * Lets a stopped site follow `primary` at its next start. Patroni raises the settings by itself, but would promote its
 * node.
 */
export const prepareStandbyStart = (site: Site, primary: Site, epoch: number): Promise<void> =>
  isPatroni(site) ? demoteCluster(site, primary, epoch) : raiseStandbySettings(site, primary)

/**
 * Classifies a site's data directory before a rebuild. `nothing`: it has no data. `standby`: it is a standby on the
 * primary's timeline. `own`: it may contain writes that the primary lacks, for example because the site was once a
 * primary.
 */
type SiteDataKind = 'nothing' | 'standby' | 'own'

/**
 * Classifies the data of a stopped site. Also compares the timelines, because standby.signal may have been added to a
 * former primary by hand.
 *
 * @throws SOURCE_UNREACHABLE if the primary does not answer.
 */
export async function classifySiteData(site: Site, primary: Site): Promise<SiteDataKind> {
  if (await hasCluster(site))
    return (await pathExists(standbySignalPath(site.dataDir))) && !(await hasDiverged(site, primary))
      ? 'standby'
      : 'own'
  return (await findUnexportedCopy(getRebuildPaths(site.dataDir))) ? 'own' : 'nothing'
}

/** Returns true if the data directory has a control file, including a file that fencing has renamed. */
export async function hasCluster(site: Pick<Site, 'dataDir'>): Promise<boolean> {
  return (await pathExists(controlFile(site))) || isStartBlocked(site)
}

/** Creates an empty data directory for a site on a new host, owned by the PostgreSQL user. */
export const createDataDirectory = (site: Site): Promise<void> => makePostgresFolder(site.dataDir, site.osUser)

/** Returns true if the data directory holds a standby that is ready to start. */
export async function isStandby(dataDir: string): Promise<boolean> {
  return (await pathExists(standbySignalPath(dataDir))) && (await pathExists(controlFile({ dataDir })))
}

interface RejoinRequest {
  site: Site
  primary: Site
  epoch: number
  /** If true, the site rejects clients until `openToClients` is called. */
  isClosed?: boolean
}

/**
 * Starts the old primary as a standby after a planned switchover. It was shut down cleanly, so pg_rewind is not needed.
 * The standby configuration is written before the server is allowed to start, so that it cannot come up as a second
 * primary. Idempotent.
 *
 * @returns The reason if the site could not be closed to clients. It starts anyway, because synchronous commits may
 *   wait for it.
 * @throws STANDBY_UNHEALTHY if the site runs as a primary, or has writes that the new primary lacks and must be
 *   rewound.
 */
export async function rejoinAsStandby({
  site,
  primary,
  epoch,
  isClosed,
}: RejoinRequest): Promise<{ notClosed?: string }> {
  await raiseEpoch(site, epoch)
  let notClosed: string | undefined
  if ((await listSitePids(site)).length === 0) {
    // Patroni rewrites pg_hba.conf, and the load balancer of a standby cluster has no server to send clients to.
    const closing =
      isClosed && !site.patroni ? closeToClients(site, primary, epoch).then(() => undefined, messageOf) : undefined
    if (!(await isStandby(site.dataDir))) await requireCleanStopBeforeDivergence(site, primary)
    notClosed = await closing
    await configureStandby(site, primary, site.dataDir, site.dataDir)
    await unblockStart(site, epoch)
  } else if (!(await pathExists(standbySignalPath(site.dataDir)))) {
    throw errors.standbyUnhealthy(`Cannot start site ${site.name} as a standby: it runs as a primary`, {
      object: site.name,
      next: 'fence it first',
    })
  }
  await startStandby(site, primary, epoch)
  return { notClosed }
}

async function requireCleanStopBeforeDivergence(site: Site, primary: Site): Promise<void> {
  const [control, fork] = await Promise.all([readSiteControlData(site), findDivergence(site, primary)])
  if (isShutDownBefore(control, fork.lsn)) return
  throw errors.standbyUnhealthy(
    `site ${site.name} (${control.state}, checkpoint at ${control.checkpointLsn}) has writes after ${fork.lsn}, where ${primary.name} left timeline ${fork.timeline}`,
    {
      object: site.name,
      next: 'export the writes that only this site has, and rewind it: holdfast standby rebuild <group>',
    },
  )
}

/**
 * Matches the top-level entries of a data directory that PostgreSQL or Holdfast manages. Other entries are the site's
 * own configuration.
 */
const MANAGED_ENTRY =
  /^(base|global|log|pg_log|PG_VERSION|postgresql\.auto\.conf|postmaster\.(pid|opts)|(backup_label|tablespace_map)(\.old)?|(standby|recovery)\.(signal|conf|done)|backup_manifest|current_logfiles|holdfast.*)$/
const PG_FOLDER = /^pg_(?!hba|ident)/
/** Settings from an earlier role or recovery, which are removed from postgresql.auto.conf. */
const OBSOLETE_SETTING = /^\s*(primary_conninfo|primary_slot_name|recovery_target\w*)\b/

/**
 * Configures a complete data directory as a standby: the site's own configuration, standby.signal, the connection to
 * the primary and the slot. Syncs the standby settings to disk, but not the data or the restored configuration files.
 *
 * @param dir - The data directory to configure. Its server must be stopped.
 * @param configFrom - Directory with the site's own configuration, or undefined if that was lost with the disk.
 */
export async function configureStandby(
  site: Site,
  primary: Site,
  dir: string,
  configFrom: string | undefined,
): Promise<void> {
  if (configFrom && configFrom !== dir) await restoreSiteConfig(configFrom, dir)
  const passfile = await writePassfile(site, primary)
  const own = configFrom ? await readAutoConf(configFrom) : await buildAutoConf(site, dir)
  const retainedLines = own.split('\n').filter((line) => line !== '' && !OBSOLETE_SETTING.test(line))
  const conninfo = await buildConninfo({ ...site, dataDir: dir }, primary, own, passfile)
  const lines = [
    ...retainedLines,
    formatSettings({ primary_conninfo: conninfo, primary_slot_name: primary.database.slot }),
  ]
  const settings = join(dir, 'postgresql.auto.conf')
  await writeDurably(settings, lines.join('\n'))
  for (const name of ['recovery.signal', 'postmaster.pid', 'postmaster.opts', 'backup_manifest'])
    await rm(join(dir, name), { force: true })
  await writeDurably(join(dir, 'standby.signal'), '')
  for (const name of ['postgresql.auto.conf', 'standby.signal']) await giveToPostgres(join(dir, name), site.osUser)
  const { timeline } = await withSite(primary, readPosition)
  const [hasStray] = await Promise.all([hasStrayTimeline({ ...site, dataDir: dir }, timeline), ensureSlot(primary)])
  if (hasStray) await appendFile(settings, formatSettings({ recovery_target_timeline: String(timeline) }))
  await markInheritedWalArchived(dir, timeline, configFrom)
  await removeObsoleteSlots(dir, [site.database.slot, ...(site.streamSlots ?? [])])
  const changed = ['postgresql.auto.conf', 'standby.signal', 'pg_wal/archive_status', 'pg_replslot', '.']
  await Promise.all(changed.map((name) => syncFolder(join(dir, name))))
}

/**
 * Reads postgresql.auto.conf. A `synchronous_standby_names` that was lifted while the data belonged to a primary
 * applies again.
 */
const readAutoConf = async (dir: string) =>
  removeLiftLines(await readFile(join(dir, 'postgresql.auto.conf'), 'utf8').catch(ifMissing('')))

/**
 * Builds postgresql.auto.conf for a site that has lost its own. Only the `synchronous_*` settings are kept from the
 * primary's settings in `dir`.
 */
async function buildAutoConf(site: Site, dir: string): Promise<string> {
  const inherited = (await readAutoConf(dir)).split('\n').filter((line) => /^\s*synchronous_/.test(line))
  if (site.patroni) return ''
  return formatSettings({ listen_addresses: site.address, port: String(site.port) }) + inherited.join('\n')
}

/**
 * Builds the `primary_conninfo` of a site. Keeps the other parameters of its previous value, such as `sslrootcert`. A
 * site that never was a standby takes them from the value that `primary` used as a standby. Parameters that name a
 * missing file are dropped.
 */
async function buildConninfo(
  site: Site,
  primary: Site,
  autoConf: string,
  passfile: string | undefined,
): Promise<string> {
  const quoted = [...autoConf.matchAll(/^\s*primary_conninfo\s*=?\s*'((?:[^'\\]|''|\\.)*)'/gm)].at(-1)?.[1]
  const own = quoted?.replace(/['\\](.)/g, '$1') ?? (await readSiteSetting(site, 'primary_conninfo'))
  const previous =
    own || (await querySite<{ primary_conninfo: string }>(primary, 'show primary_conninfo'))[0]?.primary_conninfo
  const kept = parseAnyConnection(previous ?? '')
  for (const [name, value] of Object.entries(kept))
    if (name !== 'password' && value.startsWith('/') && !(await isAccessiblePath(value))) delete kept[name]
  const { replicationUser: user, dbname, sslmode } = primary.database
  return formatConnection(kept, {
    ...formatNodeAddresses(primary),
    ...(primary.cluster && { target_session_attrs: 'read-write' }),
    hostaddr: undefined,
    // The group's default must not weaken the site's own mode.
    sslmode: sslmode === 'prefer' ? (kept['sslmode'] ?? sslmode) : sslmode,
    user,
    // Streaming replication ignores `dbname`, but PostgreSQL 17 needs it to synchronize slots.
    dbname,
    application_name: await selectApplicationName(site, primary, own),
    ...(passfile && { passfile, password: undefined }),
  })
}

/**
 * Returns the name under which the site streams: its site name, unless the primary's `synchronous_standby_names` lists
 * another of its names.
 */
async function selectApplicationName(site: Site, primary: Site, conninfo: string): Promise<string> {
  const { names } = await readSynchronousState(primary)
  if (names === '' || listsStandby(names, site.name)) return site.name
  const ownNames = listOwnNames(site.name, conninfo, await readSiteSetting(site, 'cluster_name'))
  return ownNames.find((name) => listsStandby(names, name)) ?? site.name
}

/**
 * Restores the site's own configuration files after a rebuild. pg_rewind and pg_basebackup replace those files with the
 * primary's, including its port, addresses, archive command and access rules.
 */
async function restoreSiteConfig(from: string, dir: string): Promise<void> {
  for (const name of (await readdir(from)).filter((entry) => !MANAGED_ENTRY.test(entry) && !PG_FOLDER.test(entry))) {
    await rm(join(dir, name), { recursive: true, force: true })
    await run({ program: 'cp', args: ['-a', '--', join(from, name), join(dir, name)], cwd: dir })
  }
}

/**
 * Writes the password file next to the data directory, so that neither pg_rewind nor a backup copies it to the other
 * site.
 */
async function writePassfile(site: Site, primary: Site): Promise<string | undefined> {
  const { replicationPassword, replicationUser } = primary.database
  if (!replicationPassword) return undefined
  const { passfile } = getRebuildPaths(site.dataDir)
  const field = (text: string) => text.replace(/[\\:]/g, '\\$&')
  const login = `${field(replicationUser)}:${field(replicationPassword)}`
  await writeDurably(
    passfile,
    listNodes(primary)
      .map(({ address, port }) => `${field(address)}:${port}:*:${login}\n`)
      .join(''),
  )
  await giveToPostgres(passfile, site.osUser)
  return passfile
}

/**
 * Returns true if the WAL archive contains a newer timeline than the primary's. A server that was promoted manually and
 * then abandoned can leave such a timeline. By default, a standby would follow that timeline instead of the primary.
 */
const hasStrayTimeline = async (site: Site, timeline: number): Promise<boolean> =>
  (await probeRestoreCommand(site, historyFileName(timeline + 1))) === 'found'

/**
 * Waits until the standby streams through the group's slot and has received a new test row from the primary.
 *
 * @throws STANDBY_UNHEALTHY with the condition that was not met, after `timeoutMs` in which the standby came no closer
 *   to the primary. The wait for the standby of a synchronous primary is not extended.
 */
export async function awaitStreaming(
  primary: Site,
  standby: Site,
  { timeoutMs, epoch }: { timeoutMs: number; epoch: number },
) {
  const startedAt = performance.now()
  const { getProgress, describe } = observeCatchUp(primary, standby)
  // Polls until `check` returns true. After a timeout, its last message or error becomes the reason of the failure.
  const awaitCondition = async (check: () => Promise<true | string>, failure: string) => {
    let reason = 'no answer yet'
    const poll = async () => {
      const answer = await check().catch(messageOf)
      if (answer !== true) reason = answer
      return answer === true
    }
    if (await becomesTrue(poll, { timeoutMs, getProgress, label: 'the standby', signal: primary.signal })) return
    throw errors.standbyUnhealthy(`${failure}: ${reason}; ${describe()}`, {
      object: standby.name,
      next: `read the PostgreSQL server log on ${standby.host}. If the standby is replaying WAL, wait and try again. If it cannot continue: holdfast standby rebuild <group>`,
    })
  }

  const { slot } = primary.database
  const isStreaming = () => checkStreaming(primary, standby)
  await awaitCondition(isStreaming, `site ${standby.name} does not stream from ${primary.name} through slot ${slot}`)
  const written = await writeCanary(primary, { epoch, note: `site ${standby.name} streams` })
  const hasArrived = async () => (await hasCanary(await findLeader(standby), written)) || 'it has not arrived yet'
  await awaitCondition(
    hasArrived,
    `a row that was written on ${primary.name} at ${written.at} does not arrive on ${standby.name}`,
  )
  return { streaming: true as const, slot, canaryAt: written.at, seconds: secondsSince(startedAt) }
}

const WAL_SENDERS_SQL = `select r.state, s.slot_name is not null as "ours"
  from pg_stat_replication r left join pg_replication_slots s on s.slot_name = $2 and s.active_pid = r.pid
  where r.application_name = $1 or s.slot_name is not null`

async function checkStreaming(primary: Site, standby: Site): Promise<true | string> {
  const rows = await querySite<{ state: string; ours: boolean }>(
    primary,
    WAL_SENDERS_SQL,
    standby.name,
    primary.database.slot,
  )
  if (rows.some(({ state, ours }) => state === 'streaming' && ours)) return true
  return (
    rows.map(({ state, ours }) => `${state}${ours ? '' : ', not through the slot'}`).join('; ') || 'it is not connected'
  )
}
