/** Implements the commands that act on a running workflow: `follow`, `cancel`, and one command per update, such as `approve`. */
import type { Command } from 'commander'
import { type RunView, UPDATES, viewQuery } from '../../contract/messages.ts'
import { errors, EXIT } from '../../core/errors.ts'
import { byOption, type CommandContext, withTemporalClient } from '../context.ts'
import type { ActionWrapper } from '../build-program.ts'
import { awaitRunResult } from '../follow.ts'
import { cancelRun, updateRun } from '../../temporal/runs/control.ts'

interface UpdateCommandOptions {
  by: string
  reason: string
  plan?: string
  second?: string
}
type UpdateInputBuilder = (options: UpdateCommandOptions, step: string | undefined, view: () => Promise<RunView>) => Promise<object>

/** Registers `follow`, `cancel` and the update commands. */
export function addRunCommands(program: Command, action: ActionWrapper): void {
  program
    .command('follow <run>')
    .description('watch a run until it ends; Ctrl-C does not stop the run')
    .action(
      action((context, run: string) =>
        withTemporalClient(context, async (client) => {
          const result = await awaitRunResult<CommonRunResult>(context, client.workflow.getHandle(run))
          context.output.result(result, formatRunResult(run, result, context.lacking === true))
          return result?.ok === false ? EXIT.integrity : EXIT.ok
        }),
      ),
    )
  program
    .command('cancel <run>')
    .description('stop a run and undo its steps; for a failover use abort')
    .action(
      action((context, run: string) =>
        withTemporalClient(context, async (client) => {
          await cancelRun(client, run)
          context.output.result({ workflowId: run, cancelRequested: true }, [`${run} is stopping. To watch it: holdfast follow ${run}`])
        }),
      ),
    )
  addUpdateCommands(program, action)
}

/** Result fields that several workflow types share. */
interface CommonRunResult {
  id?: string
  /** Set by verifications only. */
  ok?: boolean
  warnings?: string[]
  failures?: string[]
  guaranteesLost?: string[]
}

function formatRunResult(run: string, end: CommonRunResult | undefined, degraded: boolean): (string | undefined)[] {
  const needsAttention = degraded || end?.ok === false
  return [
    `${run} has finished${needsAttention ? ', but something needs attention' : ''}`,
    end?.id && `recovery point ${end.id}`,
    ...(end?.failures ?? []).map((failure) => `FAILED ${failure}`),
    ...(end?.warnings ?? []).map((warning) => `warning: ${warning}`),
    ...(end?.guaranteesLost ?? []).map((guarantee) => `LOST ${guarantee}`),
  ]
}

function addUpdateCommands(program: Command, action: ActionWrapper): void {
  const add = (name: keyof typeof UPDATES, args = '', input: UpdateInputBuilder = async () => ({})) =>
    program
      .command(`${name.replace(/[A-Z]/g, (letter) => `-${letter.toLowerCase()}`)} <run>${args}`)
      .description(UPDATES[name].description)
      .requiredOption('--reason <text>', 'give the reason, which is kept in the record')
      .addOption(byOption())
      .action(
        action((context: CommandContext, run: string, ...rest: unknown[]) =>
          withTemporalClient(context, async (client) => {
            const step = typeof rest[0] === 'string' ? rest[0] : undefined
            const options = rest[step === undefined ? 0 : 1] as UpdateCommandOptions
            const body = await input(options, step, () => client.workflow.getHandle(run).query(viewQuery))
            const update = { actor: options.by, reason: options.reason, ...body }
            const answer = await updateRun(client, run, name, update)
            context.output.result(answer, [`${name}: ${answer.message}`])
          }),
        ),
      )
  add('approve', '', buildApprovalInput).option('--plan <hash>', 'approve only this plan; by default the one that is shown now')
  for (const name of ['reject', 'pause', 'resume', 'abort'] as const) add(name)
  for (const name of ['retryStep', 'skipStep'] as const) add(name, ' <step>', async (_, step) => ({ step }))
  add('attestFenced', '', async ({ second }) => ({ secondPerson: second })).requiredOption('--second <name>', 'name the second person')
}

const buildApprovalInput: UpdateInputBuilder = async ({ plan }, _, view) => {
  const hash = plan ?? (await view()).plan?.hash
  if (!hash) throw errors.approvalRefused('Cannot approve this run: it has no plan', { next: 'holdfast status --run <run>' })
  return { planHash: hash }
}
