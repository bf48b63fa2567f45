/** Implements `run`, which shows and follows workflow runs, and sends operator actions such as approve or pause. */
import type { Client } from '@temporalio/client'
import type { OptionValues } from 'commander'
import { formatNextAttempt } from '../../monitoring/status/failed-runs.ts'
import { listRunCommands } from '../../contract/run-commands.ts'
import { type RunView, UPDATES } from '../../contract/updates-and-signals.ts'
import { errors, EXIT } from '../../core/errors.ts'
import { printable } from '../../core/format.ts'
import type { Warning } from '../../core/warnings.ts'
import { cancelRun, confirmRun, updateRun } from '../../temporal/runs/control.ts'
import {
  describeRun,
  describeRunNow,
  formatProgress,
  type RunDescription,
  type RunOrigin,
} from '../../temporal/runs/describe.ts'
import { formatConfirmCommand, formatDecision } from '../../results/format-decision.ts'
import { formatWarnings, formatWorkflowResult } from '../../results/format-result.ts'
import { awaitWorker } from '../await-worker.ts'
import type { CliCommand } from '../global-options-and-errors.ts'
import { byOption, type CommandContext, REASON_OPTION, withTemporalClient } from '../context.ts'
import { followRun, formatRunCommands, formatRunPhase, formatStep } from '../follow.ts'
import { NEXT_OPTION, updateDrill } from './drill.ts'

/**
 * Registers `run show`, `run follow`, `run confirm`, `run cancel`, and one subcommand per workflow update, such as
 * `run approve`.
 */
export function addRunCommands(program: CliCommand): void {
  const runs = program.command('run').description('show, follow, confirm, approve, pause or stop a run')
  runs.command('show <run>').description('show the phase and steps of a run, and what it waits for').handle(showRun)
  runs
    .command('follow <run>')
    .description('watch a run until it ends; Ctrl-C does not stop the run')
    .handle(followToEnd)
  runs
    .command('confirm <run>')
    .description('confirm a waiting restore in place, copy-back or deletion, and follow it')
    .option('--preview <number>', 'do not ask: confirm the preview with this number', Number)
    .addOption(byOption())
    .handle(confirmAndFollow)
  runs
    .command('cancel <run>')
    .description('stop a run and roll back its steps; drill/NAME selects the open run of a drill')
    .option(REASON_OPTION[0], 'required for a failover, failback, standby rebuild or drill')
    .option(...NEXT_OPTION)
    .addOption(byOption())
    .handle(stopRun)

  const addUpdate = (update: keyof typeof UPDATES, usage: string) =>
    runs
      .command(usage)
      .description(UPDATES[update].description)
      .requiredOption(...REASON_OPTION)
      .addOption(byOption())
      .handle((context, values) => sendUpdate(context, update, values))
  addUpdate('approve', 'approve <run>').option('--plan <hash>', 'approve only this plan (default: the current plan)')
  for (const update of ['reject', 'pause', 'resume'] as const) addUpdate(update, `${update} <run>`)
  addUpdate('retryStep', 'retry-step <run> <step>')
  addUpdate('skipStep', 'skip-step <run> <step>')
  addUpdate('completeStep', 'complete-step <run> <step>')
  addUpdate('attestFenced', 'attest-fenced <run>').requiredOption('--second <name>', 'name of the second person')
  addUpdate('continueUnplanned', 'continue-unplanned <run>').option(
    '--accept-loss',
    'continue even if the standby may lack writes',
  )
}

async function stopRun(
  context: CommandContext,
  { run, next, reason, requestedBy: actor }: OptionValues,
): Promise<void> {
  const name = /^drill\/([^/]+)$/.exec(run)?.[1]
  if (name) return updateDrill(context, { name, next }, 'abort', { actor, reason })
  if (next)
    throw errors.inputInvalid('--next needs drill/NAME instead of a run', { next: 'holdfast run cancel --help' })
  await withTemporalClient(context, (client) =>
    awaitWorker(context, { run, name: 'abort' }, (onSent) =>
      cancelRun(client, run, reason && { actor, reason }, onSent),
    ),
  )
  context.output.result({ workflowId: run, cancelRequested: true }, [
    `${run} is stopping. To watch it: holdfast run follow ${run}`,
  ])
}

function sendUpdate(context: CommandContext, update: keyof typeof UPDATES, values: OptionValues): Promise<void> {
  const { run, requestedBy: actor, reason, step, second: secondPerson, plan, acceptLoss } = values
  return withTemporalClient(context, async (client) => {
    const response = await awaitWorker(context, { run, name: update }, async (onSent) => {
      const planHash = update === 'approve' ? (plan ?? (await readPlanHash(client, run))) : undefined
      return updateRun(client, run, update, { actor, reason, step, secondPerson, planHash, acceptLoss }, onSent)
    })
    context.output.result(response, [`${update}: ${response.message}`])
  })
}

async function readPlanHash(client: Client, run: string): Promise<string> {
  const { view, viewProblem } = await describeRun(client, run)
  if (view?.plan) return view.plan.hash
  const next = `holdfast run show ${run}`
  if (view) throw errors.approvalRefused('Cannot approve this run: it has no plan', { next })
  throw errors.workerUnreachable(`Cannot read the plan of ${run}, so nothing was approved: ${viewProblem}`, {
    next: `start holdfast up or a control worker, and check the plan: ${next}`,
  })
}

function confirmAndFollow(context: CommandContext, { run, preview, requestedBy: actor }: OptionValues): Promise<void> {
  return withTemporalClient(context, async (client) => {
    const { type, view } = await awaitWorker(context, { run, name: 'confirm' }, async (onSent) => {
      const description = await describeRunNow(client, run)
      if (preview !== undefined) await confirmRun(client, run, { actor, preview }, { onSent })
      return description
    })
    if (preview === undefined && view && view.decision?.kind !== 'confirmation')
      throw errors.notFound(`${run} is not waiting for a confirmation`, {
        object: run,
        next: `holdfast run show ${run}`,
      })
    const result = await followRun(context, client.workflow.getHandle(run))
    context.output.result(result, formatWorkflowResult(type, result))
  })
}

/** The result fields that several workflow types share. Only the result of a verification has `ok`. */
type CommonRunResult = Partial<{
  id: string
  ok: boolean
  warnings: Warning[]
  failures: string[]
  guaranteesLost: string[]
}>

async function followToEnd(context: CommandContext, { run }: OptionValues): Promise<number> {
  const result = await withTemporalClient(context, async (client) => {
    // Refreshes the preview, if the run is waiting for a person.
    await describeRunNow(client, run)
    return followRun<CommonRunResult>(context, client.workflow.getHandle(run))
  })
  const { id, ok, failures = [], warnings, guaranteesLost = [] } = result ?? {}
  context.output.result(result, [
    `${run} has finished${context.isDegraded || ok === false ? ', but something needs attention' : ''}`,
    id && `recovery point ${id}`,
    ...failures.map((failure) => `FAILED ${failure}`),
    ...formatWarnings(warnings),
    ...guaranteesLost.map((guarantee) => `LOST ${guarantee}`),
  ])
  return ok === false ? EXIT.integrity : EXIT.ok
}

async function showRun(context: CommandContext, { run }: OptionValues): Promise<void> {
  if (run.trim() === '')
    throw errors.inputInvalid('The ID of the run is empty', { object: 'run', next: 'list the runs: holdfast status' })
  const {
    startedAt,
    endedAt,
    view,
    result: _,
    ...description
  } = await withTemporalClient(context, (client) => describeRunNow(client, run))
  const { status, origin, failure, lastAttempt, viewProblem, progress = [] } = description
  const decision = view?.decision
  const commands = view ? listRunCommands(run, view) : []
  context.output.result({ ...description, started: startedAt, ended: endedAt, ...view, commands }, [
    `${run}: ${failure?.code === 'CONFIRM_EXPIRED' ? 'EXPIRED' : lastAttempt ? 'WAITING' : status}, ${endedAt === undefined ? `since ${startedAt}` : `ended ${endedAt}`}`,
    origin && formatOrigin(origin),
    ...(failure ? [`${failure.code}: ${failure.message}`, `next: ${failure.next}`] : []),
    ...(lastAttempt ? formatLastAttempt(lastAttempt) : []),
    ...(view ? formatRunView(view) : [`Cannot read its steps: ${viewProblem}`]),
    ...progress.map(formatProgress).filter(Boolean),
    ...(decision ? formatDecision(decision) : []),
    decision?.kind === 'confirmation' ? `To confirm: ${formatConfirmCommand(run, decision.preview.number)}` : undefined,
    ...formatRunCommands(commands),
  ])
}

const formatOrigin = ({ startedBy, schedule, parent, reason }: RunOrigin): string =>
  `started by ${startedBy ?? (schedule ? `the schedule ${schedule}` : (parent ?? 'an unknown client'))}${reason ? `: ${printable(reason)}` : ''}`

const formatLastAttempt = (attempt: NonNullable<RunDescription['lastAttempt']>): string[] => [
  `The last attempt ${attempt.outcome === 'failed' ? 'failed' : 'was incomplete'}: ${attempt.failure.code}: ${attempt.failure.message}`,
  formatNextAttempt(attempt) ?? 'There is no further attempt, because its schedule is paused.',
  `next: ${attempt.failure.next}`,
]

function formatRunView(view: RunView): string[] {
  return [
    formatRunPhase(view),
    ...view.steps.map(formatStep),
    ...view.log.map(
      ({ at, actor, action, reason, refused }) =>
        `  ${at} ${actor}: ${action} (${reason})${refused ? ` REFUSED: ${refused}` : ''}`,
    ),
  ]
}
