/**
 * Quickstart step 9: failback. The crashed primary's WAL directory is put back, the writes that never reached the
 * standby are exported, and the site becomes the primary again.
 */
import { rename } from 'node:fs/promises'
import type { FailbackReport } from '../../src/contract/failover.ts'
import { awaitStreaming } from '../toolbox/pair.ts'
import { readWrittenIds, awaitUnattendedResult, type QuickstartSession } from './session.ts'
import { approveAs, lostWalPaths } from './steps-failover.ts'
import { awaitWrites, findMissingIds, readWriterLog } from './writer-log.ts'

const WRITES_BEFORE_APPROVAL = 10_000

export async function failBack(session: QuickstartSession): Promise<string> {
  const { stack, report } = session
  const oldPrimary = session.standby
  const { walDir, movedWalDir } = lostWalPaths(oldPrimary)
  await rename(movedWalDir, walDir)
  const started = Date.now()
  const handle = await stack.client.workflow.start('failback', {
    taskQueue: 'holdfast',
    workflowId: 'failback-shop',
    args: [{ group: 'shop', reason: 'the old primary site is available again', requestedBy: 'quickstart' }],
  })
  session.say(`failback: ${stack.temporal.uiUrl}/namespaces/default/workflows/failback-shop`)
  await approveAs(handle, 'second-person', 'the standby is streaming', () =>
    awaitWrites(session.writerLog, started, WRITES_BEFORE_APPROVAL, 300_000),
  )
  const result = await awaitUnattendedResult<FailbackReport>(handle)
  session.standby = session.primary
  session.primary = oldPrimary
  await awaitWrites(session.writerLog, Date.now(), 50)
  const ended = Date.now()
  const { acknowledged } = await readWriterLog(session.writerLog, started, ended)
  const lost = findMissingIds(acknowledged, await readWrittenIds(session.primary))
  const seconds = (ended - started) / 1000
  report.failback = { method: result.method, seconds, acknowledged: acknowledged.size, lost: lost.length }
  if (report.failover)
    report.failover.reportedLost = result.lostWrites.tables
      .filter((table) => table.name.endsWith('public.writes'))
      .reduce((sum, table) => sum + table.rows, 0)
  await awaitStreaming(session.primary)
  const slots = await session.primary.query(
    `select slot_name, active from pg_replication_slots where slot_name = '${stack.pair.slot}'`,
  )
  if (slots[0]?.['active'] !== true) throw new Error(`the slot ${stack.pair.slot} is not in use on the primary`)
  if (!result.backup) throw new Error('the new timeline has no backup')
  report.backups.push({ source: 'shop', id: result.backup, driver: 'postgres-physical', storedBytes: 0, seconds: 0 })
  return `${result.method}; the failback lost ${lost.length} of ${acknowledged.size} acknowledged writes; exported ${report.failover?.reportedLost ?? 0} writes that the crash left unreplicated; backup ${result.backup}`
}
