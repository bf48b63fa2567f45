import { appendFile, readdir, readFile, rm } from 'node:fs/promises'
import { join } from 'node:path'
import { formatConnection } from '../../drivers/postgres-common/connect.ts'
import { changeOwner } from '../../drivers/postgres-common/folder.ts'
import { run } from '../../process/run.ts'
import { writeDurably } from '../../storage/durable.ts'
import { ifMissing } from '../../storage/missing.ts'
import { markInheritedWalArchived } from './archive-status.ts'
import { syncTree } from './kept-copy.ts'
import { getRebuildPaths } from './rebuild-folders.ts'
import { removeObsoleteSlots } from './slot-files.ts'
import { ensureSlot } from './slots.ts'
import { hasStrayTimeline } from './stray-timeline.ts'
import { readPosition, type Site, siteUser, withSite } from './site.ts'

/** Top-level entries of a data directory that PostgreSQL or Holdfast manages. All other entries are the site's own configuration. */
const MANAGED_ENTRY =
  /^(base|global|log|pg_log|PG_VERSION|postgresql\.auto\.conf|postmaster\.(pid|opts)|(backup_label|tablespace_map)(\.old)?|(standby|recovery)\.(signal|conf|done)|backup_manifest|current_logfiles|holdfast.*)$/
const PG_FOLDER = /^pg_(?!hba|ident)/
/** Settings from an earlier role or recovery, which are removed from postgresql.auto.conf. */
const OBSOLETE_SETTING = /^\s*(primary_conninfo|primary_slot_name|recovery_target\w*)\b/

export interface StandbyConfigRequest {
  site: Site
  primary: Site
  /** The data directory to configure. Its server must be stopped. */
  dir: string
  /** Directory with the site's own configuration, or undefined if that was lost with the disk. */
  configFrom: string | undefined
}

/**
 * Configures a complete data directory as a standby: the site's own configuration, standby.signal, the connection to the primary and the
 * slot. Syncs the directory to disk.
 */
export async function configureStandby({ site, primary, dir, configFrom }: StandbyConfigRequest): Promise<void> {
  if (configFrom && configFrom !== dir) await restoreSiteConfig(configFrom, dir)
  const passfile = await writePassfile(site, primary)
  const own = configFrom ? await readFile(join(configFrom, 'postgresql.auto.conf'), 'utf8').catch(ifMissing('')) : addressLines(site)
  const kept = own.split('\n').filter((line) => line !== '' && !OBSOLETE_SETTING.test(line))
  const lines = [
    ...kept,
    formatSetting('primary_conninfo', primaryConninfo(site, primary, passfile)),
    formatSetting('primary_slot_name', primary.database.slot),
  ]
  const settings = join(dir, 'postgresql.auto.conf')
  await writeDurably(settings, `${lines.join('\n')}\n`)
  for (const name of ['recovery.signal', 'postmaster.pid', 'postmaster.opts', 'backup_manifest']) await rm(join(dir, name), { force: true })
  await writeDurably(join(dir, 'standby.signal'), '')
  const user = siteUser(site)
  if (user) for (const name of ['postgresql.auto.conf', 'standby.signal']) await changeOwner(user, join(dir, name))
  const { timeline } = await withSite(primary, readPosition)
  if (await hasStrayTimeline({ ...site, dataDir: dir }, timeline))
    await appendFile(settings, `${formatSetting('recovery_target_timeline', String(timeline))}\n`)
  await markInheritedWalArchived({ dir, before: configFrom, timeline })
  await removeObsoleteSlots(dir, site.database.slot)
  await ensureSlot(primary)
  await syncTree(site, dir)
}

/**
 * Restores the site's configuration files. pg_rewind and pg_basebackup copy the primary's port, addresses, archive command and access
 * rules.
 */
async function restoreSiteConfig(from: string, dir: string): Promise<void> {
  for (const name of (await readdir(from)).filter((entry) => !MANAGED_ENTRY.test(entry) && !PG_FOLDER.test(entry))) {
    await rm(join(dir, name), { recursive: true, force: true })
    await run({ program: 'cp', args: ['-a', '--', join(from, name), join(dir, name)], cwd: dir })
  }
}

function primaryConninfo(site: Site, primary: Site, passfile: string | undefined): string {
  const { replicationUser, dbname, sslmode } = primary.database
  return formatConnection({
    host: primary.address,
    port: String(primary.port),
    user: replicationUser,
    // Streaming replication ignores `dbname`, but PostgreSQL 17 needs it to synchronize slots.
    dbname,
    sslmode,
    application_name: site.name,
    ...(passfile ? { passfile } : {}),
  })
}

/** Writes the password file next to the data directory, so that neither pg_rewind nor a backup copies it to the other site. */
async function writePassfile(site: Site, primary: Site): Promise<string | undefined> {
  const { replicationPassword, replicationUser } = primary.database
  if (!replicationPassword) return undefined
  const { passfile } = getRebuildPaths(site.dataDir)
  const field = (text: string) => text.replace(/[\\:]/g, '\\$&')
  await writeDurably(passfile, `${field(primary.address)}:${primary.port}:*:${field(replicationUser)}:${field(replicationPassword)}\n`)
  const user = siteUser(site)
  if (user) await changeOwner(user, passfile)
  return passfile
}

function addressLines(site: Site): string {
  return [formatSetting('listen_addresses', site.address), formatSetting('port', String(site.port))].join('\n')
}

function formatSetting(name: string, value: string): string {
  return `${name} = '${value.replaceAll("'", "''")}'`
}
