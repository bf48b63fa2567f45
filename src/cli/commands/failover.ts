/** Implements the commands for failover groups: `failover`, `failback`, `rebuild-standby` and `readiness`. */
import type { Command } from 'commander'
import { EXIT } from '../../core/errors.ts'
import { formatFailbackReport, formatFailoverReport, formatStandbyReport } from '../../temporal/runs/format.ts'
import { byOption, type CommandContext, DETACH_OPTION } from '../context.ts'
import type { ActionWrapper } from '../build-program.ts'
import { runWorkflow } from '../follow.ts'

interface FailbackOptions {
  reason: string
  by: string
  detach: boolean
}
interface FailoverOptions extends FailbackOptions {
  planned: boolean
  failedAt?: string
  acceptLoss: boolean
}

/** Registers the commands for failover groups. */
export function addFailoverCommands(program: Command, action: ActionWrapper): void {
  const addSwitchCommand = (name: string, description: string) =>
    program
      .command(`${name} <group>`)
      .description(description)
      .requiredOption('--reason <text>', 'give the reason, which is kept in the record')
      .addOption(byOption())
      .option(...DETACH_OPTION)
  addSwitchCommand('failover', 'make the standby site the primary; another person must approve it')
    .option('--planned', 'switch without losing writes; both sites must work', false)
    .option('--failed-at <time>', 'set when the outage began; the report counts from then')
    .option('--accept-loss', 'continue even if the standby lacks more writes than allowed', false)
    .action(action(failover))
  addSwitchCommand('failback', 'rebuild the failed site, and make it the primary again').action(action(failback))
  program
    .command('rebuild-standby <group>')
    .description('rebuild the standby, whatever state it is in; the primary keeps serving')
    .addOption(byOption())
    .option(...DETACH_OPTION)
    .action(action(rebuildStandby))
  program.command('readiness <group>').description('run every check of a failover, and change nothing').action(action(readiness))
}

async function failover(context: CommandContext, group: string, o: FailoverOptions): Promise<void> {
  const { reason, failedAt, acceptLoss, detach } = o
  const input = { group, mode: o.planned ? 'planned' : 'unplanned', reason, requestedBy: o.by, failedAt, acceptLoss }
  const { workflowId, result } = await runWorkflow(context, 'failover', input, { detach })
  context.output.result(result ?? { workflowId }, result ? formatFailoverReport(result) : [workflowId])
}

async function failback(context: CommandContext, group: string, { reason, by, detach }: FailbackOptions): Promise<void> {
  const input = { group, reason, requestedBy: by }
  const { workflowId, result } = await runWorkflow(context, 'failback', input, { detach })
  context.output.result(result ?? { workflowId }, result ? formatFailbackReport(result) : [workflowId])
}

async function rebuildStandby(context: CommandContext, group: string, { by, detach }: Omit<FailbackOptions, 'reason'>): Promise<void> {
  const input = { group, requestedBy: by }
  const { workflowId, result } = await runWorkflow(context, 'rebuildStandby', input, { detach })
  context.output.result(result ?? { workflowId }, result ? formatStandbyReport(result) : [workflowId])
}

async function readiness(context: CommandContext, group: string): Promise<number> {
  const { result } = await runWorkflow(context, 'evaluateReadiness', { group })
  context.output.result(result, [
    `${group}: ${result?.ready ? 'ready' : 'NOT ready'}: ${result?.from} to ${result?.to}, ${result?.lag.text}`,
    ...(result?.checks ?? []).map(({ ok, name, detail }) => `  ${ok ? 'ok  ' : 'FAIL'} ${name}: ${detail}`),
  ])
  return result?.ready ? EXIT.ok : EXIT.degraded
}
