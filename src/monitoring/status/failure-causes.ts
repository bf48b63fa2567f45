/** Looks up the error messages behind the health problems of an overview, for the web UI. */
import type { Client } from '@temporalio/client'
import { mapConcurrently } from '../../util/concurrency/parallel.ts'
import { formatFailedCheck } from '../../driver-kit/checks.ts'
import { findLastCheckOrRunEnd } from './failed-runs.ts'
import { toFailure } from '../../temporal/runs/convert-failure.ts'
import type { CollectorOptions } from './collect.ts'
import type { HealthReason, Overview, SourceOverview } from './health.ts'

const TIMEOUT_MS = 3_000

/**
 * Returns a function that sets the `detail` of each source's failed runs and failed verifications to their cause. A
 * cause is read once. If it cannot be read, the problem stays as it is, and still links to its details.
 */
export function createCauseLookup({ client, services, config }: Required<CollectorOptions>) {
  const cache = new Map<string, { version: string; cause: string }>()

  async function readFailedCheck(source: string, id: string): Promise<string | undefined> {
    const catalog = await services.catalog(config.sources[source]?.repository ?? '')
    const records = await catalog.listVerifications(source, id)
    const failed = records.findLast(({ ok, walReplay }) => !ok && !walReplay)?.checks.find(({ ok }) => !ok)
    return failed && formatFailedCheck(failed)
  }

  async function addCause(reason: HealthReason, source: string, { runs, failures }: Overview): Promise<HealthReason> {
    const { code, subject, run, recoveryPoint, detail } = reason
    if (detail !== undefined || (run ?? recoveryPoint) === undefined) return reason
    const key = `${code} ${subject} ${recoveryPoint}`
    // A workflow ID can be reused, so the start time identifies the run. A recovery point can fail for another cause.
    const all = [...runs, ...failures]
    const failed = all.find(({ workflowId, endedAt }) => workflowId === run && endedAt !== undefined)
    if (failed?.failure) return { ...reason, detail: failed.failure.message }
    const version =
      run === undefined ? findLastCheckOrRunEnd(all, 'verifyRestore', source) : `${run} ${failed?.startedAt}`
    const cached = cache.get(key)
    if (cached?.version === version) return { ...reason, detail: cached.cause }
    const read = async () =>
      run === undefined
        ? readFailedCheck(source, recoveryPoint ?? '')
        : readRunError(await client(), run, failed?.runId)
    const cause = await read().catch(() => undefined)
    if (cause !== undefined) cache.set(key, { version, cause })
    return { ...reason, detail: cause }
  }

  return (sources: readonly SourceOverview[], overview: Overview): Promise<SourceOverview[]> =>
    mapConcurrently(sources, async (source) => ({
      ...source,
      reasons: await mapConcurrently(source.reasons, (reason) => addCause(reason, source.source, overview)),
    }))
}

/** Returns the error message of a failed run, or undefined if the run has not failed or Temporal does not answer. */
async function readRunError(client: Client, run: string, runId?: string): Promise<string | undefined> {
  try {
    await client.withDeadline(Date.now() + TIMEOUT_MS, () => client.workflow.getHandle(run, runId).result())
  } catch (error) {
    if (error instanceof Error && error.name === 'WorkflowFailedError') return toFailure(error).message
  }
  return undefined
}
