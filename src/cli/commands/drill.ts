/** Implements `drill`, which tests recovery plans. */
import type { OptionValues } from 'commander'
import { loadConfig } from '../../config/load.ts'
import { DRILL_SCOPES } from '../../contract/drills.ts'
import type { WorkflowResult } from '../../contract/results.ts'
import { EXIT } from '../../core/errors.ts'
import { reportPagePath } from '../../server/urls.ts'
import { formatDrillReport } from '../../temporal/runs/format-drill.ts'
import { byOption, type CommandContext, DETACH_OPTION, oneOf, REASON_OPTION } from '../context.ts'
import { runAndPrint } from '../follow.ts'
import type { CliCommand } from '../global-options-and-errors.ts'

/** Registers `drill` and its subcommands. */
export function addDrillCommands(program: CliCommand): void {
  const drill = program.command('drill').description('test a restore or a failover, or hold a tabletop exercise')
  drill
    .command('run <name>')
    .description('run a configured drill now; with --scope, test the source, set, failover group or scenario of this name')
    .option('--scope <scope>', DRILL_SCOPES.join(', '), oneOf(DRILL_SCOPES))
    .option('--scenario <name>', 'with --scope: the scenario whose objectives apply')
    .option('--from <point>', 'with --scope restore: newest (default), random or random-time')
    .option('--host <host>', 'with --scope rehearsal: the host of the scratch servers')
    .option('--stay <duration>', 'with --scope failover: how long the other site serves (default: 1h)')
    .option('--answer-within <duration>', 'with --scope tabletop: the time allowed for each answer (default: 1h)')
    .option(...REASON_OPTION)
    .addOption(byOption())
    .option(...DETACH_OPTION)
    .handle(runDrill)
}

const VERDICT_EXIT_CODES = { passed: EXIT.ok, failed: EXIT.integrity, interrupted: EXIT.busy, cancelled: EXIT.refused }

async function runDrill(context: CommandContext, { name, detach, ...options }: OptionValues): Promise<number> {
  const { findPageUrl } = await import('../../server/sessions.ts')
  const pageUrl = await findPageUrl(await loadConfig(context.options.config))
  const format = (result: WorkflowResult<'drill'>) => [
    ...formatDrillReport(result),
    `Report: ${pageUrl}${reportPagePath(result.runId)}`,
    `    or: holdfast report ${result.runId}`,
  ]
  const input = { ...options, [options['scope'] ? 'target' : 'drill']: name }
  const result = await runAndPrint(context, 'drill', input, { detach, format })
  return VERDICT_EXIT_CODES[result?.verdict ?? 'passed']
}
