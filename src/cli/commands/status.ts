/** Implements `status`, which shows the health verdict, the recoverable data and the current runs, or the details of one run. */
import type { Client } from '@temporalio/client'
import type { Command } from 'commander'
import type { Config } from '../../config/schema.ts'
import { EXIT } from '../../core/errors.ts'
import { progressIn, progressText } from '../../runs/progress.ts'
import { createCollect } from '../../state/collect.ts'
import type { Overview, RunSeen } from '../../state/overview.ts'
import { type CommandContext, withServices } from '../context.ts'
import type { Action } from '../program.ts'
import { runStatus } from '../run-status.ts'
import { copiesLines, fillLine, objectiveLines, statusLines, verdictLines, windowLines } from '../status-lines.ts'

interface Options {
  run?: string
  repoOnly: boolean
  window: boolean
}

/** `slotWaits` has a text like `waiting for a free slot behind backup/orders` for each waiting run, by workflow ID. */
type Status = Overview & { slotWaits?: ReadonlyMap<string, string> }

/** Registers `status`. */
export function addStatusCommands(program: Command, action: Action): void {
  program
    .command('status')
    .description('show the health of every source, and the runs in progress')
    .option('--run <id>', 'show one run: its phase, its steps, and what it waits for')
    .option('--repo-only', 'skip Temporal; failed backups, schedules and workers are then not checked', false)
    .option('--window', 'show the recoverable window of physical sources, with its gaps', false)
    .action(
      action(async (context, o: Options) => {
        if (o.run !== undefined) return runStatus(context, o.run)
        return showStatus(context, await withServices(context, (services, config) => collect(services, config, o)), o)
      }),
    )
}

async function collect(services: Parameters<typeof createCollect>[0]['services'], config: Config, o: Options): Promise<Status> {
  if (o.repoOnly) return createCollect({ config, services })()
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
    const overview = await createCollect({ config, services, client })()
    if (overview.temporal !== undefined) return overview
    return { ...overview, slotWaits: await findSlotWaits(await connection.connected(), overview.runs) }
  } finally {
    await connection.close()
  }
}

async function findSlotWaits({ workflow }: Client, runs: readonly RunSeen[]): Promise<Map<string, string>> {
  const waits = new Map<string, string>()
  for (const { workflowId } of runs.filter(({ endedAt }) => endedAt === undefined)) {
    const waiting = progressIn(await workflow.getHandle(workflowId).describe()).find(({ behind }) => behind)
    if (waiting) waits.set(workflowId, progressText(waiting))
  }
  return waits
}

/** Prints the overview as text or JSON, and returns the exit code. */
export function showStatus({ output }: Pick<CommandContext, 'output'>, overview: Status, { window }: Pick<Options, 'window'>): number {
  const { runs, failures: _, slotWaits, ...shown } = overview
  const sources = overview.sources.map(({ days: _, sizes: __, ...source }) => source)
  const repositories = overview.repositories.filter(({ warnBytes, capBytes }) => (warnBytes ?? capBytes) !== undefined)
  const running = runs.flatMap(({ workflowId, type, startedAt, endedAt }) =>
    endedAt ? [] : { workflowId, type, since: startedAt, waiting: slotWaits?.get(workflowId) },
  )
  const windows = window ? sources.flatMap(windowLines) : []
  output.result({ ...shown, sources, repositories, running }, [
    ...statusLines(overview.sources),
    ...sources.flatMap(objectiveLines),
    ...sources.flatMap(copiesLines),
    ...repositories.map(fillLine),
    ...(window && windows.length === 0 ? ['no recoverable window: no source archives its WAL'] : windows),
    ...running.map(
      ({ type, workflowId, since, waiting }) => `running ${type} ${workflowId} since ${since}${waiting ? `: ${waiting}` : ''}`,
    ),
    '',
    ...verdictLines(overview),
  ])
  return exitCodeOf(overview)
}

/** With --repo-only the verdict is at best `unknown`. The exit code then covers the checks that were asked for. */
function exitCodeOf({ reasons, sources, temporal }: Overview): number {
  if (reasons.every(({ code }) => code === 'temporalNotChecked')) return EXIT.ok
  return temporal !== undefined || sources.some(({ isUnknown }) => isUnknown) ? EXIT.unreachable : EXIT.degraded
}
