/**
 * Keeps clients away from a former primary while DNS caches still have its address. A client that connected in that
 * time would keep a read-only session, and a connection pooler would keep it for hours.
 *
 * The site gets `reject` rules at the top of pg_hba.conf for every login role except the group's user. They grant
 * nothing, do not affect physical replication or Unix sockets, and can be removed without a restart, which would
 * interrupt synchronous commits.
 */
import { rm } from 'node:fs/promises'
import { join } from 'node:path'
import { queryColumn } from '../../postgres/connection/client.ts'
import { editConfigFile, reloadConfigFiles } from '../../postgres/server/config-files.ts'
import { readJson, writeDurably } from '../../util/filesystem/durable-files.ts'
import { readSiteSetting } from '../archive-status.ts'
import { ensureEpochFolder, epochFolder } from '../epoch.ts'
import { type Site, siteConnectionString } from '../site.ts'

const BEGIN = '# Holdfast rejects clients until their DNS caches have expired, and then removes these lines'
const END = '# end of the lines by Holdfast'
/** The sed script that removes the rules, for the runbook. */
export const REMOVE_RULES_SCRIPT = `/^${BEGIN}$/,/^${END}$/d`
const removeRules = (text: string) => text.replace(new RegExp(`^${BEGIN}\n[^]*?^${END}\n`, 'gm'), '')

/**
 * Omits names that pg_hba.conf cannot express: names with a line break, and names that it would read as a regular
 * expression.
 */
const CLIENT_ROLES_SQL = `select rolname from pg_roles where rolcanlogin and rolname <> session_user and rolname !~ '^/|[\\n\\r]' order by 1`

/** The record of a closed site. It is written before pg_hba.conf changes, and removed last. */
interface Closure {
  epoch: number
  hbaFile: string
}

const closurePath = (site: Site) => join(epochFolder(site), 'closed.json')

/** Makes a stopped site reject clients from its next start on. The roles are read from `primary`. Idempotent. */
export async function closeToClients(site: Site, primary: Site, epoch: number): Promise<void> {
  const [hbaFile, roles] = await Promise.all([
    // The server of a rehearsal must not choose the file that the worker edits.
    site.sandbox ? join(site.dataDir, 'pg_hba.conf') : readSiteSetting(site, 'hba_file'),
    queryColumn(siteConnectionString(primary), CLIENT_ROLES_SQL),
    ensureEpochFolder(site),
  ])
  await writeDurably(closurePath(site), JSON.stringify({ epoch, hbaFile } satisfies Closure))
  const rules = roles.map(
    (role) => `host all "${Buffer.from(role).toString('latin1').replaceAll('"', '""')}" all reject`,
  )
  await editConfigFile(hbaFile, site.osUser, (text) => [BEGIN, ...rules, END, removeRules(text)].join('\n'))
}

/**
 * Lets clients connect again. Does nothing if the site is open, or was closed by a newer run than `epoch`. Idempotent.
 */
export async function openToClients(site: Site, epoch: number): Promise<void> {
  const closure = await readJson<Closure>(closurePath(site))
  if (!closure || closure.epoch > epoch) return
  await editConfigFile(closure.hbaFile, site.osUser, removeRules)
  await reloadConfigFiles(site.dataDir)
  await rm(closurePath(site), { force: true })
}
