/** Implements `status`, which shows the health verdict, the recoverable data and the current runs, or the details of one run. */
import type { Client } from '@temporalio/client'
import type { Command } from 'commander'
import type { Config } from '../../config/schema.ts'
import type { RunView } from '../../contract/messages.ts'
import { errors, EXIT } from '../../core/errors.ts'
import { describeRun, formatProgress, readActivityProgress, type RunListing } from '../../temporal/runs/describe.ts'
import { createOverviewCollector } from '../../status/collect.ts'
import type { Overview } from '../../status/health.ts'
import { type CommandContext, withServices, withTemporalClient } from '../context.ts'
import { formatRunPhase, formatStep } from '../follow.ts'
import type { ActionWrapper } from '../build-program.ts'
import {
  formatReplicas,
  formatRepositoryUsage,
  formatObjectives,
  formatSourceTable,
  formatVerdict,
  formatRecoveryWindows,
} from '../format-status.ts'

interface StatusCommandOptions {
  run?: string
  repoOnly: boolean
  window: boolean
}

/** `slotWaits` has a text like `waiting for a free slot behind backup/orders` for each waiting run, by workflow ID. */
type Status = Overview & { slotWaits?: ReadonlyMap<string, string> }

/** Registers `status`. */
export function addStatusCommands(program: Command, action: ActionWrapper): void {
  program
    .command('status')
    .description('show the health of every source, and the runs in progress')
    .option('--run <id>', 'show one run: its phase, its steps, and what it waits for')
    .option('--repo-only', 'skip Temporal; failed backups, schedules and workers are then not checked', false)
    .option('--window', 'show the recoverable window of physical sources, with its gaps', false)
    .action(
      action(async (context, o: StatusCommandOptions) => {
        if (o.run !== undefined) return showRunStatus(context, o.run)
        return showStatus(context, await withServices(context, (services, config) => collectStatus(services, config, o)), o)
      }),
    )
}

async function collectStatus(
  services: Parameters<typeof createOverviewCollector>[0]['services'],
  config: Config,
  o: StatusCommandOptions,
): Promise<Status> {
  if (o.repoOnly) return createOverviewCollector({ config, services })()
  const { createConnection, missingNamespace } = await import('../../temporal/connection.ts')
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
  { window }: Pick<StatusCommandOptions, 'window'>,
): number {
  const { runs, failures: _, slotWaits, ...shown } = overview
  const sources = overview.sources.map(({ days: _, sizes: __, ...source }) => source)
  const repositories = overview.repositories.filter(({ warnBytes, capBytes }) => (warnBytes ?? capBytes) !== undefined)
  const running = runs.flatMap(({ workflowId, type, startedAt, endedAt }) =>
    endedAt ? [] : { workflowId, type, since: startedAt, waiting: slotWaits?.get(workflowId) },
  )
  const windows = window ? sources.flatMap(formatRecoveryWindows) : []
  output.result({ ...shown, sources, repositories, running }, [
    ...formatSourceTable(overview.sources),
    ...sources.flatMap(formatObjectives),
    ...sources.flatMap(formatReplicas),
    ...repositories.map(formatRepositoryUsage),
    ...(window && windows.length === 0 ? ['no recoverable window: no source archives its WAL'] : windows),
    ...running.map(
      ({ type, workflowId, since, waiting }) => `running ${type} ${workflowId} since ${since}${waiting ? `: ${waiting}` : ''}`,
    ),
    '',
    ...formatVerdict(overview),
  ])
  return getStatusExitCode(overview)
}

/** With --repo-only the verdict is at best `unknown`. The exit code then covers the checks that were asked for. */
function getStatusExitCode({ reasons, sources, temporal }: Overview): number {
  if (reasons.every(({ code }) => code === 'temporalNotChecked')) return EXIT.ok
  return temporal !== undefined || sources.some(({ isUnknown }) => isUnknown) ? EXIT.unreachable : EXIT.degraded
}

/** Prints the state, steps and operator actions of one run, and returns the exit code. */
async function showRunStatus(context: CommandContext, run: string): Promise<number> {
  if (run.trim() === '')
    throw errors.inputInvalid('--run needs the id of a run', { object: '--run', next: 'see the runs under way: holdfast status' })
  const { startedAt, endedAt, view, result: _, ...description } = await withTemporalClient(context, (client) => describeRun(client, run))
  const { status, failure, viewProblem } = description
  const value = { ...description, started: startedAt, ...(endedAt !== undefined && { ended: endedAt }), ...view }
  context.output.result(value, [
    `${run}: ${status}, ${endedAt === undefined ? `since ${startedAt}` : `ended ${endedAt}`}`,
    ...(failure ? [`${failure.code}: ${failure.message}`, `next: ${failure.next}`] : []),
    ...(view ? formatRunView(view) : [`Cannot read its steps: ${viewProblem}`]),
    ...(description.progress ?? []).map(formatProgress).filter(Boolean),
  ])
  return EXIT.ok
}

function formatRunView(view: RunView): string[] {
  return [
    formatRunPhase(view),
    ...view.steps.map(formatStep),
    ...view.log.map((l) => `  ${l.at} ${l.actor}: ${l.action} (${l.reason})${l.refused ? ` REFUSED: ${l.refused}` : ''}`),
  ]
}
