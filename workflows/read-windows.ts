/** The workflow that asks the database hosts for the recovery windows of a pgBackRest source. */
import { condition } from '@temporalio/workflow'
import type { WalInspections, WindowQuery } from '../src/contract/recovery-windows.ts'
import { dataWorker } from './lib/activity-options.ts'

/**
 * Asks all hosts at once, so that a silent host delays nothing. An empty host name asks any data worker. Returns an empty
 * object if no host answers. Internal: it changes nothing, and is not shown as a run.
 */
export async function readWindows({ hosts, ...query }: WindowQuery & { hosts: string[] }): Promise<WalInspections> {
  const found: WalInspections = {}
  let pending = hosts.length
  for (const host of hosts)
    dataWorker(host, undefined, { scheduleToCloseTimeout: '10s', retry: { maximumAttempts: 1 } })
      .inspectWindows(query, query.source)
      .then((answer) => {
        for (const [name, inspection] of Object.entries(answer))
          if (!found[name]?.wal?.windows.length) found[name] = inspection
      })
      // The caller reports that no host answered.
      .catch(() => {})
      .finally(() => pending--)
  await condition(() => pending === 0 || Object.keys(found).length > 0)
  // Another host may reach a repository that the first one cannot read.
  await condition(() => pending === 0 || Object.values(found).every(({ wal }) => wal?.windows.length), '1s')
  return found
}
