/** Implements the commands for failover groups: `failover`, `failback`, `plan` and `standby`. */
import type { OptionValues } from 'commander'
import { getConfigEntry } from '../../config/lookup.ts'
import { errors, EXIT } from '../../core/errors.ts'
import type { CliCommand } from '../global-options-and-errors.ts'
import {
  byOption,
  type CommandContext,
  DETACH_OPTION,
  REASON_OPTION,
  SCENARIO_OPTION,
  loadCommandConfig,
  parseTimeArgument,
} from '../context.ts'
import { runWorkflow } from '../follow.ts'
import { usesPatroni } from '../../config/nodes.ts'

/** Registers `failover`, `failback`, `plan`, `standby check` and `standby rebuild`. */
export function addFailoverCommands(program: CliCommand): void {
  program
    .command('failover <group>')
    .description('make the standby site the primary; another person must approve it')
    .requiredOption(...REASON_OPTION)
    .option('--to <site>', 'refuse unless this site is the standby, so that a repeat cannot switch back')
    .option('--planned', 'switch without losing writes; both sites must be up', false)
    .option(
      '--failed-at <time>',
      'start of the outage; by default the last successful probe of the primary',
      parseTimeArgument,
    )
    .option('--accept-loss', 'continue even if the standby lacks more writes than allowed', false)
    .option('--skip-step <name...>', 'skip these steps of the group, for example if they need the failed site')
    .option(...SCENARIO_OPTION)
    .addOption(byOption())
    .option(...DETACH_OPTION)
    .startsWorkflow('failover', undefined, ({ planned, skipStep, ...input }) => ({
      ...input,
      mode: planned ? 'planned' : 'unplanned',
      skipSteps: skipStep,
    }))
  program
    .command('failback <group>')
    .description('rebuild the failed site, and make it the primary again')
    .requiredOption(...REASON_OPTION)
    .option(...SCENARIO_OPTION)
    .addOption(byOption())
    .option(...DETACH_OPTION)
    .startsWorkflow('failback')
  program
    .command('plan <group>')
    .description('print the steps of a failover; needs only the configuration')
    .option('--to <site>', 'site that becomes the primary (default: the site that is normally the standby)')
    .option('--runbook', 'print a Markdown runbook with the commands for a failover without Holdfast', false)
    .handle(printPlan)

  const standby = program.command('standby').description('check or rebuild the standby site of a failover group')
  standby
    .command('check <group>')
    .description('run the readiness checks of a failover, without changing anything')
    .handle(checkReadiness)
  standby
    .command('rebuild <group>')
    .description('rebuild the standby site from any state, while the primary keeps serving')
    .option(...REASON_OPTION)
    .addOption(byOption())
    .option(...DETACH_OPTION)
    .startsWorkflow('rebuildStandby')
}

async function checkReadiness(context: CommandContext, { group }: OptionValues): Promise<number> {
  const result = await runWorkflow(context, 'evaluateReadiness', { group })
  context.output.result(result, [
    `${group}: ${result.ready ? 'ready' : 'NOT ready'}: ${result.from} to ${result.to}, ${result.lag.text}`,
    ...result.checks.map(
      ({ ok, isAdvice, name, detail }) => `  ${ok ? (isAdvice ? 'note' : 'ok  ') : 'FAIL'} ${name}: ${detail}`,
    ),
  ])
  return result.ready ? EXIT.ok : EXIT.degraded
}

async function printPlan(
  { options, output }: CommandContext,
  { group: name, to: site, runbook }: OptionValues,
): Promise<void> {
  const { buildProcedure } = await import('../../failover/runbook/procedure.ts')
  const { renderPlan, renderRunbook } = await import('../../failover/runbook/render.ts')
  const config = await loadCommandConfig({ options })
  const group = getConfigEntry('failover group', config.failoverGroups, name)
  const hasCommands = !usesPatroni(group)
  if (runbook && !hasCommands)
    throw errors.inputInvalid(
      `Cannot print the commands for ${name}: they are for single servers, and would work against Patroni`,
      {
        object: name,
        next: 'to switch without Holdfast, follow docs/patroni.md#without-holdfast',
      },
    )
  const getOtherSite = (one: string) => Object.keys(group.sites).find((other) => other !== one) ?? ''
  const to: string = site ?? getOtherSite(group.primary)
  getConfigEntry('site', group.sites, to)
  const from = getOtherSite(to)
  const procedures = (['planned', 'unplanned'] as const).map((mode) =>
    buildProcedure({ config, group, from, to, mode }),
  )
  if (!hasCommands)
    for (const { steps, rollback } of procedures) for (const step of [...steps, ...rollback]) step.commands = []
  const plan = { group: name, from, to, procedures }
  output.result(plan, runbook ? renderRunbook(plan).split('\n') : renderPlan(plan))
}
