/** Lists how the promoted standby will differ from the backup, so that the status can show it before the promotion. */
import type { StandbyDifference } from '../contract/warm-standby.ts'
import { type Warning, dedupeWarnings, toWarnings } from '../core/warnings.ts'
import { withDatabase } from '../postgres/connection/client.ts'
import { describeEntry } from '../postgres/backup/dump-toc.ts'
import type { DatabaseSetting } from '../postgres/server/server-settings.ts'
import { maskStrings } from '../postgres/sql/sql-text.ts'
import { formatVisibleSetting } from '../postgres/restore/database-properties.ts'
import { selectSessionSettings } from '../postgres/restore/live-settings.ts'
import { listOmittedExtensions } from '../postgres/load/extension-steps.ts'
import { describeOmittedData } from '../postgres/restore/stage-database.ts'
import { type PlannedStandbyLoad, listDeferredEntries } from './standby-load.ts'
import { type Standby, updateDetails } from './standby-record.ts'
import { syncRoles } from './standby-roles.ts'
import type { LockedStandby } from './standby-server.ts'

/**
 * Returns a warning, with the statement that repairs it, for each setting that the login may not give to the promoted
 * database.
 */
export function describeRejectedSettings({ job, plan, properties, recorded, target }: PlannedStandbyLoad): Warning[] {
  const describe = (setting: DatabaseSetting) => {
    const { role, name } = setting
    const subject = `the promoted database lacks the setting ${name}${role === null ? '' : ` of the role ${role}`}, because the login may not set it`
    // A role's setting for all databases can be repaired at once. Any other setting needs the final database.
    const isSame = (other: DatabaseSetting) => other.role === role && other.name === name
    return recorded.database?.roleSettings?.some(isSame) && !properties.settings.some(isSame)
      ? `${subject}. A superuser can run: ${formatVisibleSetting(job.manifest, setting)}`
      : `${subject}. After the promotion, a superuser can run: ${formatVisibleSetting(job.manifest, setting, target.live)}`
  }
  return toWarnings('settings', ...plan.rejectedSettings.map(describe))
}

/** Returns the warnings about everything that the standby is known to lack, apart from roles and settings. */
export function listKnownLosses({ job: { manifest }, plan }: PlannedStandbyLoad, { details }: Standby): Warning[] {
  const omitted = [...listOmittedExtensions(manifest).map(({ warning }) => warning), ...describeOmittedData(manifest)]
  return [...details.warnings, ...plan.warnings, ...toWarnings('not-restored', ...omitted)]
}

/**
 * The load has attempted to create the other objects that usually need a superuser, and has a warning for each object
 * that the server refused.
 */
function describePrivilegedObjects({ plan }: PlannedStandbyLoad): Warning[] {
  const deferred = listDeferredEntries(plan.entries)
  const messages = [...plan.refusals.keys()]
    .filter(({ id }) => deferred.has(id))
    .map((entry) => {
      const statement = maskStrings(entry.sql).trim().replace(/\n\s*/g, ' ')
      return `the promoted database lacks the ${describeEntry(entry)}, unless the server lets the login create it. After the promotion, a superuser can run: ${statement}`
    })
  return toWarnings('not-restored', ...messages)
}

/**
 * Returns a warning if the server lacks custom parameters or libraries of the source, and the promotion does not set
 * them.
 */
async function describeServerSettings(
  { job, plan, recorded }: PlannedStandbyLoad,
  { database }: Standby,
): Promise<Warning[]> {
  const planned = plan.properties.settings.map(({ name }) => name.toLowerCase())
  const session = Object.fromEntries(
    Object.entries(recorded.session).filter(([name]) => !planned.includes(name.toLowerCase())),
  )
  const settings = await selectSessionSettings(job, { ...recorded, session })
  return toWarnings('settings', ...(await settings.describeDifferences(withDatabase(job.connection, database))))
}

/**
 * Runs {@link syncRoles}, and remembers the compared roles in the standby's record. Returns the differences that
 * remain.
 */
export async function updateRoles(
  locked: LockedStandby,
  planned: PlannedStandbyLoad,
  standby: Standby,
): Promise<StandbyDifference[]> {
  const { compared, differences } = await syncRoles(locked, planned, standby.details.comparedRoles)
  await updateDetails({ ...locked, database: standby.database }, standby, { comparedRoles: compared })
  return differences
}

/**
 * Lists the differences that do not concern roles. The setting `skipUnrestorable` accepts them.
 *
 * @param planned - The plan for the recovery point that the standby has.
 */
export async function listDifferences(
  locked: LockedStandby,
  planned: PlannedStandbyLoad,
  standby: Standby,
): Promise<StandbyDifference[]> {
  const warnings = dedupeWarnings([
    ...describeRejectedSettings(planned),
    ...describePrivilegedObjects(planned),
    ...listKnownLosses(planned, standby),
    ...(await describeServerSettings(planned, standby)),
  ])
  // Only a superuser can see whether a role has received a password since, so these notes cannot be cleared.
  const notes = toWarnings('privileges', ...new Set(standby.details.notes))
  const accept = (warning: Warning): StandbyDifference => ({ ...warning, isAccepted: true })
  return [...(locked.settings.skipUnrestorable ? warnings.map(accept) : warnings), ...notes.map(accept)]
}
