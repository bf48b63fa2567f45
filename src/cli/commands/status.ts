/** Implements `status`, which shows the overall health, the recoverable data and the runs in progress. */
import type { Client } from '@temporalio/client'
import type { Config } from '../../config/schema.ts'
import { EXIT } from '../../core/errors.ts'
import { formatProgress, readActivityProgress, type RunListing } from '../../temporal/runs/describe.ts'
import { createOverviewCollector } from '../../monitoring/status/collect.ts'
import { describeDrillState } from '../../monitoring/status/drills.ts'
import type { Overview } from '../../monitoring/status/health.ts'
import { EXPORT_KIT_COMMAND, findKitReminder } from '../../monitoring/status/recovery-kit.ts'
import { describeMissingSandboxes } from '../../temporal/task-queues.ts'
import { type CommandContext, withServices } from '../context.ts'
import type { OpenedServices } from '../../history/opened-services.ts'
import { describeTableShrinks } from '../../core/retention/shrink.ts'
import { isAwaitingConfirmation } from '../../monitoring/status/failover-groups.ts'
import { formatConfirmCommand } from '../../results/format-decision.ts'
import type { CliCommand } from '../global-options-and-errors.ts'
import {
  formatGroupAlarms,
  formatHistories,
  formatReplicas,
  formatProjection,
  formatRepositoryUsage,
  formatObjectives,
  formatRetiredSources,
  formatSiteLosses,
  formatSourceTable,
  formatVerdict,
  formatRecoveryWindows,
  formatWarmStandby,
} from '../format-status.ts'
import { adviseOnTableChange } from '../../core/retention/table-changes.ts'

/**
 * The data that `holdfast status` prints. `slotWaits` maps the workflow ID of each run that waits for a concurrency
 * slot to a text like `waiting for a free slot behind backup/orders`.
 */
type Status = Overview & { slotWaits?: ReadonlyMap<string, string>; kitReminder?: string }

/** Registers `status`. */
export function addStatusCommand(program: CliCommand): void {
  program
    .command('status')
    .description('show the health of every source, and the runs in progress')
    .option('--repo-only', 'skip Temporal; failed backups, schedules and workers are then not checked', false)
    .option('--window', 'show the recoverable window of each source, with its gaps', false)
    .handle(async (context, { repoOnly, window }) => {
      const status = await withServices(context, async (services, config) => {
        const overview = await (repoOnly
          ? createOverviewCollector({ config, services })()
          : collectStatus(services, config))
        return { ...overview, kitReminder: await findKitReminder(config, services, overview.unreachable) }
      })
      return showStatus(context, status, { window })
    })
}

async function collectStatus(services: OpenedServices, config: Config): Promise<Status> {
  const { createConnection, missingNamespace } = await import('../../util/network/temporal-connection.ts')
  const connection = createConnection(config.temporal)
  const client = async (): Promise<Client> => {
    const connected = await connection.connected()
    const describe = () => connected.workflowService.describeNamespace({ namespace: config.temporal.namespace })
    // A mistyped namespace is a configuration error. The collector reports every other error.
    const missing = await connected.withDeadline(Date.now() + 10_000, describe).then(() => undefined, missingNamespace)
    if (missing) throw missing
    return connected
  }
  try {
    const overview = await createOverviewCollector({ config, services, client })()
    if (overview.temporal !== undefined) return overview
    return { ...overview, slotWaits: await findSlotWaits(await connection.connected(), overview.runs) }
  } finally {
    await connection.close()
  }
}

async function findSlotWaits({ workflow }: Client, runs: readonly RunListing[]): Promise<Map<string, string>> {
  const waits = new Map<string, string>()
  for (const { workflowId } of runs.filter(({ endedAt }) => endedAt === undefined)) {
    const waiting = readActivityProgress(await workflow.getHandle(workflowId).describe()).find(({ behind }) => behind)
    if (waiting) waits.set(workflowId, formatProgress(waiting))
  }
  return waits
}

/** Prints the overview as text or JSON, and returns the exit code. */
export function showStatus(
  { output }: Pick<CommandContext, 'output'>,
  overview: Status,
  { window }: { window: boolean },
): number {
  const { runs, failures: _, slotWaits, ...shown } = overview
  const sources = overview.sources.map(({ days: _, ...source }) => source)
  const repositories = overview.repositories.filter(
    ({ warnBytes, maxBytes, projection }) => (warnBytes ?? maxBytes ?? projection) !== undefined,
  )
  const running = runs.flatMap((run) => {
    const { workflowId, type, startedAt, endedAt } = run
    const waiting = isAwaitingConfirmation(run)
      ? `waiting for a confirmation: ${formatConfirmCommand(workflowId)}`
      : slotWaits?.get(workflowId)
    return endedAt ? [] : { workflowId, type, since: startedAt, waiting }
  })
  const windows = window ? sources.flatMap(formatRecoveryWindows) : []
  const exposure = describeMissingSandboxes(overview.queues)
  output.result({ ...shown, sources, repositories, running }, [
    ...formatGroupAlarms(overview),
    ...formatSourceTable(overview.sources, Date.parse(overview.at)),
    formatRetiredSources(overview.retiredSources),
    ...formatHistories(overview.sources),
    ...sources.flatMap(formatObjectives),
    ...sources.flatMap(formatReplicas),
    ...overview.sources.flatMap(formatWarmStandby),
    ...formatSiteLosses(overview.sources),
    ...sources.flatMap(({ source, history, tableShrinks = [] }) =>
      describeTableShrinks(source, tableShrinks, history?.walSource !== undefined).map((line) => `${source}: ${line}`),
    ),
    ...sources.flatMap(({ source, history, tableChanges = [] }) =>
      tableChanges.map(
        (change) => `${source}: ${adviseOnTableChange(source, change, history?.walSource !== undefined)}`,
      ),
    ),
    ...repositories.flatMap((usage) => [formatRepositoryUsage(usage), formatProjection(usage)]),
    ...overview.drills.map((status) => `drill ${status.drill}: ${describeDrillState(status, Date.parse(overview.at))}`),
    ...(window && windows.length === 0 ? ['no recoverable window: no source archives its WAL'] : windows),
    ...running.map(
      ({ type, workflowId, since, waiting }) =>
        `running ${type} ${workflowId} since ${since}${waiting ? `: ${waiting}` : ''}`,
    ),
    '',
    overview.kitReminder && `REMINDER ${overview.kitReminder}. Run: ${EXPORT_KIT_COMMAND}`,
    exposure && `WARNING ${exposure.detail}\n  next: ${exposure.next}`,
    ...formatVerdict(overview),
  ])
  return getStatusExitCode(overview)
}

/**
 * Returns the exit code of `holdfast status`. With `--repo-only`, the health is `unknown` because Temporal is not
 * queried, but that alone does not cause a non-zero exit code.
 */
function getStatusExitCode({ reasons, sources, temporal }: Overview): number {
  if (reasons.every(({ code }) => code === 'temporalNotChecked')) return EXIT.ok
  return temporal !== undefined || sources.some(({ isUnknown }) => isUnknown) ? EXIT.unreachable : EXIT.degraded
}
