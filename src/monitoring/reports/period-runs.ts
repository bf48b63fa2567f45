/** Reads the audit records of a period, and condenses them into backups, failures and the places of verifications. */
import { z } from 'zod'
import { listReplicaTargets } from '../../config/lookup.ts'
import type { Config } from '../../config/schema.ts'
import { isPartOfDrill } from '../../contract/drills.ts'
import { REPORTED_WORKFLOWS } from '../../contract/run-trace.ts'
import type { AuditRecord } from '../../core/records/audit-record.ts'
import type { Period } from './period.ts'
import { VERIFICATION_DEPTHS } from '../../core/points/verification-depths.ts'
import { getDepthRank } from '../../core/points/verification-failures.ts'
import type { RepositoryOpener } from '../../repository/catalog/audit-replication.ts'
import { verifyAuditLogs } from './audit-integrity.ts'

const optional = <T extends z.ZodType>(schema: T) => schema.optional().catch(undefined)
const text = optional(z.string())
/**
 * The fields of a record's report that a period report uses. Each workflow has its own report, so any field may be
 * absent.
 */
const detailsSchema = z
  .object({
    ...{
      code: text,
      message: text,
      requestedBy: text,
      authentication: text,
      kind: text,
      depth: optional(z.enum(VERIFICATION_DEPTHS)),
      location: text,
    },
    ...{ drill: text, scope: text, target: text, verdict: text, host: text, dueAt: text, repository: text },
    scriptPath: text,
    trace: optional(z.object({ kind: text })),
    verification: optional(z.object({ ok: z.boolean(), depth: z.string() })),
  })
  .catch({})

/** A run that ended in the period. `at` is the time of its end in epoch milliseconds. */
export type PeriodRun = Pick<AuditRecord, 'workflow' | 'subject' | 'workflowId' | 'runId'> &
  z.infer<typeof detailsSchema> & { at: number; result: 'passed' | 'failed' | 'cancelled' }

/**
 * Reads the runs that ended in a period, oldest first, with one request per stored record. Skips invalid records.
 *
 * @returns The `runs`, the result of verifying their records (`auditLog`), and `recordedSince`: the start of the period
 *   or, if the audit log begins later, the time of its first record.
 */
export async function readPeriodRuns(services: RepositoryOpener, config: Config, { since, until }: Period) {
  // Each repository has a copy of a record, and a retry in another repository can store a second record of a run.
  const runs = new Map<string, PeriodRun>()
  let firstAt = until
  const onRecord = (record: AuditRecord) => {
    const run = toPeriodRun(record)
    firstAt = Math.min(firstAt, run.at)
    if (since <= run.at && run.at < until) runs.set(`${record.runId}/${record.subject}/${record.outcome}`, run)
  }
  const auditLog = await verifyAuditLogs(services, config, { onRecord, storedSince: since - CLOCK_MARGIN_MS })
  return { runs: [...runs.values()].sort((a, b) => a.at - b.at), auditLog, recordedSince: Math.max(since, firstAt) }
}

/** A record is stored after its time. The margin allows for a store whose clock is behind. */
const CLOCK_MARGIN_MS = 86_400_000

const NO_END = 'end not recorded'

function toPeriodRun({ workflow, subject, workflowId, runId, at, outcome, report }: AuditRecord): PeriodRun {
  const details = detailsSchema.parse(report)
  const ending = details.verdict ?? outcome
  const result = ['success', 'degraded', 'passed'].includes(ending)
    ? 'passed'
    : ending === 'failed'
      ? 'failed'
      : 'cancelled'
  return {
    ...details,
    ...(outcome === 'started' && { verdict: NO_END }),
    workflow,
    subject,
    workflowId,
    runId,
    at: Date.parse(at),
    result,
  }
}

/** Formats epoch milliseconds as ISO 8601. */
export const toIsoTime = (at: number): string => new Date(at).toISOString()

/**
 * Counts the backups of each configured source, and of each source that has been removed from the configuration since.
 */
export function summarizeBackups({ sources }: Config, runs: readonly PeriodRun[], { since, until }: Period) {
  const bySource = Map.groupBy(
    runs.filter(({ workflow }) => workflow === 'backup'),
    ({ subject = '' }) => subject,
  )
  return [...new Set([...Object.keys(sources), ...bySource.keys()])].map((source) => {
    const all = bySource.get(source) ?? []
    const times = all.filter(({ result }) => result === 'passed').map(({ at }) => at)
    const longestGapMs = [...times, until].reduce(
      (longest, at, index) => Math.max(longest, at - (times[index - 1] ?? since)),
      0,
    )
    const failed = all.filter(({ result }) => result === 'failed').length
    return { source, completed: times.length, failed, longestGapSeconds: Math.round(longestGapMs / 1000) }
  })
}

/**
 * Groups the failed runs by job, repositories and error code, without the runs that drills started. `resolvedAt` is the
 * first success of the same job in those repositories after the group's last failure. A verification must also be as
 * deep as the failed verifications.
 */
export function summarizeFailures(config: Config, runs: readonly PeriodRun[]) {
  const jobs = runs.filter(({ workflow, workflowId }) => !isPartOfDrill(workflow, workflowId))
  const byJob = Map.groupBy(jobs, ({ workflow, subject, drill, scope }) =>
    JSON.stringify([workflow, subject, drill, scope]),
  )
  const groups = [...byJob.values()].flatMap((job) => {
    const failed = job.filter(({ result }) => result === 'failed')
    return [...Map.groupBy(failed, (run) => JSON.stringify([run.code, listRepositories(config, run)])).values()].map(
      (group) => {
        const first = group[0] as PeriodRun
        const last = group.at(-1) as PeriodRun
        const failedRank = group.reduce((deepest, run) => Math.max(deepest, rankDepth(run)), 0)
        const coversRepositories = (run: PeriodRun) =>
          listRepositories(config, last).every((name) => listRepositories(config, run).includes(name))
        const resolved = job.find(
          (run) =>
            run.at > last.at && run.result === 'passed' && rankDepth(run) >= failedRank && coversRepositories(run),
        )
        const { workflow, subject, drill, code, message = `See holdfast report ${last.runId}` } = last
        const times = {
          firstAt: toIsoTime(first.at),
          lastAt: toIsoTime(last.at),
          resolvedAt: resolved && toIsoTime(resolved.at),
        }
        return { workflow, subject: drill ?? subject, code, message, count: group.length, ...times }
      },
    )
  })
  return groups.sort((a, b) => a.firstAt.localeCompare(b.firstAt))
}

/**
 * Returns the repositories of a verification or a replication. Other runs have none, because they may succeed in any
 * repository.
 */
function listRepositories({ sources }: Config, { workflow, subject = '', repository }: PeriodRun): string[] {
  if (!['verifyRestore', 'replicate'].includes(workflow)) return []
  if (repository !== undefined) return [repository]
  const source = sources[subject]
  if (!source) return []
  return workflow === 'replicate' ? listReplicaTargets(source).map(({ to }) => to) : [source.repository]
}

/** Runs without a depth all have the same rank. */
const rankDepth = ({ depth = 'restore' }: PeriodRun): number => getDepthRank({ depth })

/** Counts the passed verifications by source, host and depth. `host` is absent if the records do not name it. */
export function summarizeVerificationHosts(runs: readonly PeriodRun[]) {
  const passed = runs.filter(({ workflow, result }) => workflow === 'verifyRestore' && result === 'passed')
  return [...Map.groupBy(passed, ({ subject, location, depth }) => JSON.stringify([subject, location, depth]))]
    .sort(([a], [b]) => a.localeCompare(b))
    .map(([, group]) => {
      const { subject: source = '', location: host, depth, at } = group.at(-1) as PeriodRun
      return { source, host, depth, count: group.length, lastAt: toIsoTime(at) }
    })
}

/** Lists the drills, restores, failovers, copy-backs and downloads, unless another listed run started them. */
export function listRecoveries(runs: readonly PeriodRun[]) {
  // A repair as SQL copies nothing back, and has its own record as a download.
  const listed = runs.filter(
    ({ workflow, scriptPath }) => [...REPORTED_WORKFLOWS, 'copyBack', 'download'].includes(workflow) && !scriptPath,
  )
  // A download has a record of its start, which is listed only if the record of its end is missing.
  const ended = new Set(listed.filter(({ verdict }) => verdict !== NO_END).map(({ runId }) => runId))
  const recoveries = listed.filter(({ verdict, runId }) => verdict !== NO_END || !ended.has(runId))
  const ids = new Set(recoveries.map(({ workflowId }) => workflowId))
  const hasListedParent = (id: string) => [...id.matchAll(/\//g)].some(({ index }) => ids.has(id.slice(0, index)))
  return recoveries
    .filter(({ workflowId }) => !hasListedParent(workflowId))
    .map(({ at, workflow, subject, drill, scope, target, trace, host, verdict, result, runId, ...run }) => ({
      ...{ at: toIsoTime(at), workflow, subject, drill, scope, host, runId },
      requestedBy: run.requestedBy,
      authentication: run.authentication,
      // A failed restore has its target only in the trace.
      target: workflow === 'restore' ? (target ?? trace?.kind?.replace('restore ', '')) : undefined,
      result: verdict ?? result,
    }))
}
