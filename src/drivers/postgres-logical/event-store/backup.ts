/** Backs up an event store from one exported snapshot: a logical dump, plus SQL scripts of the event log, the watermarks and each lens. */
import { messageOf } from '../../../core/errors.ts'
import type { Artifact, Inventory } from '../../../core/records.ts'
import type { BackupOutput, BackupRequest } from '../../job.ts'
import type { ArtifactSink } from '../../../repository/stream/artifact-sink.ts'
import type { DriverContext } from '../../../core/progress.ts'
import { type BackupHooks, backUpDatabase as captureLogical } from '../backup.ts'
import { withTablesOnly } from '../../../postgres/session.ts'
import type { DumpPart } from '../dump/pg-dump.ts'
import { type EventsSourceConfig, toLogicalConfig, type ResolvedEventsConfig } from './config.ts'
import { describeLog, readEventLog, readWatermarks, waitForSettledSequence } from './event-log.ts'

export interface EventsSource {
  /** Name of the source in the configuration. */
  name: string
  config: ResolvedEventsConfig
  connection: string
  lockWaitMs: number
  /** How long to wait for open transactions that may hold an uncommitted event number. */
  settleMs: number
}

export async function backUpEventStore(
  source: EventsSource,
  context: DriverContext,
  request: BackupRequest,
  sink: ArtifactSink,
): Promise<BackupOutput> {
  const { name, config, connection, lockWaitMs, settleMs } = source
  context.onProgress({ phase: 'settle' })
  const horizon = await waitForSettledSequence(connection, config.events, { waitMs: settleMs, signal: context.signal })
  const additions: BackupHooks = {
    async look(client, onWarning) {
      const [log, watermarks] = await withTablesOnly(client, async () => [
        await readEventLog(client, config.events, horizon),
        await readWatermarks(client, config.events),
      ])
      if (log.inFlight.length > 0)
        onWarning(
          `the event log ends at ${log.max}, but is certainly complete only up to ${log.settled}: ${horizon.unsure ?? 'transactions were open during the backup'}`,
        )
      return { ...describeLog(log), ...watermarks }
    },
    async parts({ store, context: within, omissions }) {
      const taken = { artifacts: [] as Artifact[], inventory: {} as Inventory }
      for (const part of listScriptParts(config)) {
        within.onProgress({ phase: part.part })
        try {
          taken.artifacts.push(...(await store(part)))
          if (!part.required) taken.inventory[`part ${part.part}`] = { outcome: 'captured' }
        } catch (error) {
          if (part.required || within.signal.aborted) throw error
          taken.inventory[`part ${part.part}`] = { outcome: 'failed' }
          omissions.add({ cause: 'unavailable', reason: messageOf(error) }, [`the separate dump of ${part.part}`])
        }
      }
      return taken
    },
  }
  return captureLogical({ name, config: toLogicalConfig(config), connection, lockWaitMs }, context, request, sink, additions)
}

function listScriptParts({ parts, events, lenses }: EventsSourceConfig): DumpPart[] {
  const rows = { contents: 'data', script: true } as const
  const all: DumpPart[] = [
    { part: 'eventlog', role: 'eventlog', required: true, selection: { tables: [events.table, events.outbox.table] }, ...rows },
    { part: 'watermarks', role: 'watermarks', required: true, selection: { tables: [events.watermarks.table] }, ...rows },
    ...Object.keys(lenses).map(
      (lens): DumpPart => ({ part: lens, role: 'lens', required: false, selection: { schemas: [lens] }, ...rows }),
    ),
  ]
  return all.filter(({ role }) => parts.includes(role === 'lens' ? 'lenses' : (role as 'eventlog')))
}
