/** Looks at how everything stands, and tells those who have to know. */
import type { Client } from '@temporalio/client'
import { Context } from '@temporalio/activity'
import type { Due, Message, Ping, Watch } from '../src/contract/notify.ts'
import type { WorkflowResult } from '../src/contract/results.ts'
import { HoldfastError } from '../src/core/errors.ts'
import { dueNow } from '../src/notify/look.ts'
import { ping, send } from '../src/notify/send.ts'
import { failureOf } from '../src/runs/failure.ts'
import { createCollect } from '../src/state/collect.ts'
import { failedRuns } from '../src/state/failed-runs.ts'
import { SWITCHES } from '../src/state/groups.ts'
import type { Overview, RunSeen } from '../src/state/overview.ts'
import type { Services } from './services.ts'

export interface NotifyActivities {
  /** Throws TEMPORAL_UNREACHABLE where runs are unknown: incidents would seem to be over. */
  lookForIncidents(before: Watch | null): Promise<Due>
  /** What was lacking although it was sent. */
  sendMessage(message: Message): Promise<{ lacking?: string }>
  /** Of the watching itself where no source is named. */
  ping(about: Partial<Ping>): Promise<void>
}

export function createNotifyActivities(services: Services): NotifyActivities {
  const { config } = services
  const collect = createCollect({ config, services, client: async () => services.client })
  const said = new Map<string, string>()
  return {
    async lookForIncidents(before) {
      const overview = await collect()
      if (overview.temporal !== undefined) throw new HoldfastError('TEMPORAL_UNREACHABLE', overview.temporal)
      const reasons = await reasonsOf(overview, services.client, said)
      return dueNow({ overview, reasons }, config, before ?? (await lastWatch(services.client)))
    },
    async sendMessage(message) {
      const lacking = await send(config, message, Context.current().cancellationSignal)
      return lacking === undefined ? {} : { lacking }
    },
    ping: (about) => ping(config, about),
  }
}

/** What the last run ended with. Temporal gives it to the next one of a schedule, but server 1.31 does not: everything would be told each minute. */
async function lastWatch({ workflow }: Client): Promise<Watch | undefined> {
  for await (const { workflowId, runId } of workflow.list({
    query: "WorkflowType = 'notify' AND ExecutionStatus = 'Completed'",
    pageSize: 1,
  }))
    return (await workflow.getHandle(workflowId, runId).result()) as WorkflowResult<'notify'>
  return undefined
}

/** What the ended runs that are told of say themselves; asked once of each. */
async function reasonsOf(overview: Overview, client: Client, said: Map<string, string>): Promise<Map<string, string>> {
  const { groups } = overview
  const runs = [...overview.runs, ...overview.failures]
  const causes = overview.reasons.map(({ run }) => runs.find(({ workflowId, outcome }) => workflowId === run && outcome === 'failed'))
  const ended = [...failedRuns(overview), ...causes]
  const switches = groups.map(({ group }) => runs.find(({ type, about }) => about === group && SWITCHES.includes(type)))
  const reasons = new Map<string, string>()
  for (const run of new Set([...ended, ...switches])) {
    if (run?.endedAt === undefined) continue
    // A failover has the same id each time.
    const key = `${run.workflowId} ${run.startedAt}`
    const words = said.get(key) ?? (await wordsOf(run, client))
    said.set(key, words)
    reasons.set(run.workflowId, words)
  }
  for (const key of said.keys()) if (!runs.some(({ workflowId, startedAt }) => key === `${workflowId} ${startedAt}`)) said.delete(key)
  return reasons
}

async function wordsOf({ workflowId }: RunSeen, client: Client): Promise<string> {
  try {
    const { to, rtoSeconds, loss } = (await client.workflow.getHandle(workflowId).result()) as WorkflowResult<'failover'>
    return `${to} is the primary now, after ${Math.round(rtoSeconds)} s; ${loss.text}`
  } catch (error) {
    return failureOf(error).message
  }
}
