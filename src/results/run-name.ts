/** Names runs for the terminal, the page, reports and notifications. */
import { isPartOfDrill } from '../contract/drills.ts'
import { capitalize, formatLocalTime, plural, printable } from '../core/format.ts'
import type { RunListing } from '../temporal/runs/describe.ts'

const DISPLAY_NAMES: Record<string, string> = {
  backupSet: 'Backup of the set',
  checkKeys: 'Key check',
  checkRepository: 'Repository check',
  deleteRecoveryPoint: 'Deletion of a recovery point',
  copyBack: 'Copy-back',
  replicate: 'Replication',
  discardInstance: 'Removal of an instance',
  dropKeptDatabase: 'Removal of a kept database',
  evaluateReadiness: 'Readiness check',
  keepInstance: 'Keeping an instance',
  pointInTimeRecovery: 'Point-in-time recovery',
  promoteWarmStandby: 'Promotion of the warm standby',
  recoverSite: 'Recovery of the site',
  rotateKeys: 'Key rotation',
  updateWarmStandby: 'Update of the warm standby',
  verifyRestore: 'Verification',
  walSwitch: 'WAL switch',
}

/**
 * Returns the display name of a run, such as `Verification of orders` or `Restore of orders to server staging`.
 * `subject` is its source, set or failover group.
 */
export function runName(
  run: Pick<RunListing, 'type' | 'subject' | 'isInPlace' | 'restore'> & { workflowId?: string },
): string {
  const { type, subject, restore = {}, isInPlace = restore.target === 'in-place', workflowId } = run
  const words = type.replace(/[A-Z]/g, (letter) => ` ${letter.toLowerCase()}`)
  const name = isInPlace ? 'In-place restore' : (DISPLAY_NAMES[type] ?? capitalize(words))
  const { target, server, tables, time } = restore
  return [
    name,
    tables && `of ${tables.count === 1 ? `table ${printable(tables.first)}` : plural(tables.count, 'table')}`,
    subject && (type === 'backupSet' ? subject : `of ${subject}`),
    target === 'server' && (server ? `to server ${server}` : 'to a server'),
    target === 'new-instance' && !tables && !time && 'to a new instance',
    time && Date.parse(time) && `to ${formatLocalTime(time, 'seconds')}`,
    subject && isPartOfDrill(type, workflowId) && 'in a drill',
  ]
    .filter(Boolean)
    .join(' ')
}
