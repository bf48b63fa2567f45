/**
 * Compares and raises the settings that a hot standby must have at least as high as its primary. With a lower value,
 * the standby pauses its replay, cannot be promoted, shuts down if the replay is resumed, and does not start again.
 *
 * @see https://www.postgresql.org/docs/current/hot-standby.html#HOT-STANDBY-ADMIN
 */
import { readFile } from 'node:fs/promises'
import { join } from 'node:path'
import type { ReadinessCheck, SettingValues, SiteFacts } from '../../contract/failover.ts'
import { getRequiredSettings } from '../../drivers/postgres-physical/recovery-settings.ts'
import { formatSettings } from '../../postgres/server/server-settings.ts'
import { giveToPostgres } from '../../postgres/instance/isolated-instance.ts'
import { writeDurably } from '../../util/filesystem/durable-files.ts'
import { ifMissing, pathExists } from '../../util/filesystem/missing-files.ts'
import { readSiteSetting } from '../archive-status.ts'
import { readSiteControlData } from '../control-data.ts'
import { querySite, type Site } from '../site.ts'

const SETTING_NAMES = [
  'max_connections',
  'max_prepared_transactions',
  'max_locks_per_transaction',
  'max_wal_senders',
  'max_worker_processes',
]

interface LowSetting {
  name: string
  value: number
  minimum: number
}

/**
 * Reads the settings of a site on its host. Never throws: values that cannot be read are left out. A stopped server
 * only has `actual` values if it is a standby, so that the probe of a crashed primary stays fast.
 */
export async function readSiteSettings(site: Site, isRunning: boolean): Promise<NonNullable<SiteFacts['settings']>> {
  const readActual = async () => {
    if (isRunning) return readRunningSettings(site)
    return (await pathExists(join(site.dataDir, 'standby.signal'))) ? readConfiguredSettings(site) : undefined
  }
  const [actual, recorded] = await Promise.all(
    [readActual(), readControlFileSettings(site)].map((read) => read.catch(() => undefined)),
  )
  return { actual, recorded }
}

/**
 * Compares the settings of both sites, in both directions. A value that is too low on the standby `to` blocks the
 * failover. A value that is too low on `from` is advice, because Holdfast raises it when that site becomes the standby.
 * Empty if the standby's settings are unknown.
 */
export function checkStandbySettings(
  group: string,
  from: string,
  to: string,
  facts: Record<string, SiteFacts>,
): ReadinessCheck[] {
  const primary = facts[from]?.settings
  const standby = facts[to]?.settings
  if (!standby?.actual) return []
  const check = { id: 'standby-settings', name: 'standby settings' }
  const primaryValues = primary?.actual ?? primary?.recorded
  const onStandby = findLowSettings(standby.actual, primaryValues, standby.recorded)
  if (onStandby.length > 0) {
    const rebuild = facts[from]?.role === 'primary' ? `. Or run: holdfast standby rebuild ${group}` : ''
    const detail = `${describeLowSettings(to, onStandby)} to replay the WAL of ${from}. ${describeFix(to, onStandby)}${rebuild}`
    return [{ ...check, ok: false, blocking: true, detail }]
  }
  const onPrimary = primaryValues ? findLowSettings(primaryValues, standby.actual) : []
  if (onPrimary.length === 0)
    return [
      { ...check, ok: true, blocking: true, detail: `max_connections and related limits of ${to} are high enough` },
    ]
  const detail = `${describeLowSettings(from, onPrimary)} to become a standby of ${to}. Holdfast raises the value when ${from} rejoins. ${describeFix(from, onPrimary)}`
  return [{ ...check, ok: true, blocking: false, isAdvice: true, detail }]
}

/** Returns the next step for a standby whose replay is paused. Must run on the standby's host. */
export async function adviseOnPausedReplay(standby: Site): Promise<string> {
  const low = findLowSettings(await readRunningSettings(standby), await readControlFileSettings(standby))
  if (low.length > 0) return `${describeLowSettings(standby.name, low)} to continue. ${describeFix(standby.name, low)}`
  return `run select pg_wal_replay_resume() on ${standby.address}:${standby.port}`
}

/**
 * Raises the settings that are too low for a standby of `primary`, in the site's postgresql.auto.conf. Never lowers a
 * value. The change applies at the next start. Idempotent.
 *
 * @throws SOURCE_UNREACHABLE if the primary does not answer.
 */
export async function raiseStandbySettings(site: Site, primary: Site): Promise<void> {
  const [configured, ...minimums] = await Promise.all([
    readConfiguredSettings(site),
    readRunningSettings(primary),
    readControlFileSettings(site),
  ])
  const low = findLowSettings(configured, ...minimums)
  if (low.length === 0) return
  const file = join(site.dataDir, 'postgresql.auto.conf')
  const raised = formatSettings(Object.fromEntries(low.map(({ name, minimum }) => [name, String(minimum)])))
  // If a setting occurs twice, PostgreSQL uses the last line.
  await writeDurably(file, `${(await readFile(file, 'utf8').catch(ifMissing(''))).trimEnd()}\n${raised}`)
  await giveToPostgres(file, site.osUser)
}

function findLowSettings(values: SettingValues, ...minimums: (SettingValues | undefined)[]): LowSetting[] {
  return Object.entries(values)
    .map(([name, value]) => ({ name, value, minimum: Math.max(...minimums.map((other) => other?.[name] ?? 0)) }))
    .filter(({ value, minimum }) => value < minimum)
}

const describeLowSettings = (site: string, low: LowSetting[]): string =>
  `${site} needs ${low.map(({ name, value, minimum }) => `${name} of at least ${minimum} (it has ${value})`).join(' and ')}`

const describeFix = (site: string, low: LowSetting[]): string =>
  `To fix it, run on ${site}: ${low.map(({ name, minimum }) => `alter system set ${name} = ${minimum};`).join(' ')} then restart its server`

async function readRunningSettings(site: Site): Promise<SettingValues> {
  const sql = 'select name, current_setting(name)::int as value from unnest($1::text[]) as name'
  const rows = await querySite<{ name: string; value: number }>(site, sql, SETTING_NAMES)
  return Object.fromEntries(rows.map(({ name, value }) => [name, value]))
}

async function readConfiguredSettings(site: Site): Promise<SettingValues> {
  return Object.fromEntries(
    await Promise.all(SETTING_NAMES.map(async (name) => [name, Number(await readSiteSetting(site, name))])),
  )
}

async function readControlFileSettings(site: Site): Promise<SettingValues> {
  const recorded = getRequiredSettings((await readSiteControlData(site)).raw)
  return Object.fromEntries(SETTING_NAMES.map((name) => [name, Number(recorded[name] ?? 0)]))
}
