/**
 * Backs up an event store from one exported snapshot. In addition to the logical dump, stores SQL scripts of the event log, the projector
 * watermarks and each lens (a schema that a projector fills).
 */
import { messageOf } from '../../../core/errors.ts'
import type { Artifact, Inventory } from '../../../core/records.ts'
import type { Client } from '../../../postgres/client.ts'
import { withTablesOnly } from '../../../postgres/session-settings.ts'
import type { BackupJob, BackupOutput } from '../../job.ts'
import { backUpDatabase } from '../backup.ts'
import { type EventStoreConfig, listParts } from '../config.ts'
import type { DumpPart } from '../dump/pg-dump.ts'
import { describeLog, readEventLog, readWatermarks, waitForSettledSequence } from './event-log.ts'

export async function backUpEventStore(job: BackupJob<EventStoreConfig>): Promise<BackupOutput> {
  const { events } = job.config
  job.onProgress({ phase: 'wait for open transactions' })
  const boundary = await waitForSettledSequence(job)
  return backUpDatabase(job, async ({ read, store, omissions, signal, onWarning }) => {
    const readState = async (client: Client) =>
      [await readEventLog(client, events, boundary), await readWatermarks(client, events)] as const
    const [log, watermarks] = await read((client) => withTablesOnly(client, () => readState(client)))
    const reason = boundary.unsettledReason ?? 'transactions were open during the backup'
    if (log.inFlight.length > 0)
      onWarning(`the event log ends at ${log.max}, but is known to be complete only up to ${log.settled}: ${reason}`)

    const inventory: Inventory = { ...describeLog(log), ...watermarks }
    const artifacts: Artifact[] = []
    for (const part of listScriptParts(job.config)) {
      job.onProgress({ phase: part.part })
      try {
        artifacts.push(...(await store(part)))
        if (!part.required) inventory[`part ${part.part}`] = { outcome: 'stored' }
      } catch (error) {
        if (part.required || signal.aborted) throw error
        inventory[`part ${part.part}`] = { outcome: 'failed' }
        omissions.add({ cause: 'unavailable', reason: messageOf(error) }, [`the separate dump of ${part.part}`])
      }
    }
    return { artifacts, inventory }
  })
}

function listScriptParts(config: EventStoreConfig): DumpPart[] {
  const { table, outbox, watermarks, lenses } = config.events
  const rows = { contents: 'data', script: true } as const
  const all: DumpPart[] = [
    { part: 'eventlog', role: 'eventlog', required: true, selection: { tables: [table, outbox.table] }, ...rows },
    { part: 'watermarks', role: 'watermarks', required: true, selection: { tables: [watermarks.table] }, ...rows },
    ...Object.keys(lenses).map((lens) => ({ part: lens, role: 'lens', required: false, selection: { schemas: [lens] }, ...rows })),
  ]
  const parts: string[] = listParts(config)
  return all.filter(({ role }) => parts.includes(role === 'lens' ? 'lenses' : role))
}
