/** Implements `drill`, which tests recovery plans. */
import type { OptionValues } from 'commander'
import { z } from 'zod'
import { loadConfig } from '../../config/load.ts'
import { getDrillConfig } from '../../config/lookup.ts'
import type { DrillConfig } from '../../config/schema.ts'
import { DRILL_SCOPES } from '../../contract/drills.ts'
import type { WorkflowResult } from '../../contract/results.ts'
import { DRILL_UPDATES } from '../../contract/updates-and-signals.ts'
import { errors, EXIT } from '../../core/errors.ts'
import { formatColumns, formatLocalTime } from '../../core/format.ts'
import { reportPagePath } from '../../contract/urls.ts'
import { createDrillInspector, describeDrillState } from '../../monitoring/status/drills.ts'
import { findFirstDrillStarts } from '../../monitoring/status/read-temporal.ts'
import { updateRun } from '../../temporal/runs/control.ts'
import { describeRun } from '../../temporal/runs/describe.ts'
import { findNextDrillTime, findOpenDrill, listOpenDrills, takeOverNextDrill } from '../../temporal/runs/find-drill.ts'
import { formatDrillReport } from '../../results/format-drill.ts'
import {
  byOption,
  type CommandContext,
  DETACH_OPTION,
  oneOf,
  REASON_OPTION,
  withServices,
  withTemporalClient,
  parseTimeArgument,
} from '../context.ts'
import { formatRunPhase, runAndPrint } from '../follow.ts'
import { awaitWorker } from '../await-worker.ts'
import type { CliCommand } from '../global-options-and-errors.ts'

/** The `--next` option, for commands that change a drill before its notice. */
export const NEXT_OPTION = [
  '--next',
  'if the drill is neither announced nor running, apply this to its next due time',
  false,
] as const

/** Registers `drill` and its subcommands. */
export function addDrillCommands(program: CliCommand): void {
  const drill = program.command('drill').description('test a restore or a failover, or hold a tabletop exercise')
  drill
    .command('run <name>')
    .description('run a drill now, or with --scope test a source, set, group or scenario')
    .option('--scope <scope>', DRILL_SCOPES.join(', '), oneOf(DRILL_SCOPES))
    .option('--scenario <name>', 'with --scope: the scenario whose objectives apply')
    .option('--from <point>', 'with --scope restore: newest (default), random or random-time')
    .option('--server <name>', 'with --scope restore: restore PostgreSQL dumps to this server')
    .option('--host <host>', 'with --scope rehearsal: the host of the scratch servers')
    .option('--stay <duration>', 'with --scope failover: how long the other site serves (default: 1h)')
    .option('--answer-within <duration>', 'with --scope tabletop: the time allowed for each answer (default: 1h)')
    .option(...REASON_OPTION)
    .addOption(byOption())
    .option(...DETACH_OPTION)
    .handle(runDrill)
  drill
    .command('list')
    .description('list the drills with their last result, their next due time and their open runs')
    .handle(listDrills)

  drill
    .command('postpone <name>')
    .description(DRILL_UPDATES.postpone.description)
    .requiredOption('--until <time>', 'the new start, like 2026-01-15T12:00:00+01:00', parseTimeArgument)
    .option(...NEXT_OPTION)
    .requiredOption(...REASON_OPTION)
    .addOption(byOption())
    .handle((context, { name, next, requestedBy: actor, ...input }) =>
      updateDrill(context, { name, next }, 'postpone', { ...input, actor }),
    )
  drill
    .command('answer <name> <question> <text>')
    .description(DRILL_UPDATES.answer.description)
    .addOption(byOption())
    .handle((context, { name, question, text, requestedBy: actor }) =>
      updateDrill(context, { name }, 'answer', { actor, question: Number(question), answer: text }),
    )
}

const VERDICT_EXIT_CODES = { passed: EXIT.ok, failed: EXIT.integrity, interrupted: EXIT.busy, cancelled: EXIT.refused }

async function runDrill(context: CommandContext, { name, detach, ...options }: OptionValues): Promise<number> {
  const { findPageUrl } = await import('../../web/sessions.ts')
  const config = await loadConfig(context.options.config)
  if (!options['scope']) getDrillConfig(config, name)
  const pageUrl = await findPageUrl(config)
  const format = (result: WorkflowResult<'drill'>) => [
    ...formatDrillReport(result),
    `Report: ${pageUrl}${reportPagePath(result.runId)}`,
    `    or: holdfast report ${result.runId}`,
  ]
  const input = { ...options, [options['scope'] ? 'subject' : 'drill']: name }
  const result = await runAndPrint(context, 'drill', input, { detach, format })
  return VERDICT_EXIT_CODES[result?.verdict ?? 'passed']
}

/** Sends an update to the open run of a drill. `next` is undefined for a command without the option `--next`. */
export function updateDrill(
  context: CommandContext,
  { name, next }: { name: string; next?: boolean },
  update: keyof typeof DRILL_UPDATES,
  input: Record<string, unknown> & { until?: string },
): Promise<void> {
  const { error } = DRILL_UPDATES[update].schema.safeParse(input)
  if (error) throw errors.inputInvalid(z.prettifyError(error), { object: name })
  return withTemporalClient(context, async (client, config) => {
    const run =
      (await findOpenDrill(client, name)) ??
      (next ? await takeOverNextDrill(client, config, name, input.until) : undefined)
    if (run === undefined) {
      const dueAt = next === false && config.drills[name] && findNextDrillTime(config.drills[name])
      throw errors.notFound(`The drill ${name} is neither announced nor running`, {
        object: name,
        next: dueAt ? `to change the drill that is due at ${dueAt}, add --next` : 'holdfast drill list',
      })
    }
    const { message } = await awaitWorker(context, { run, name: update }, (onSent) =>
      updateRun(client, run, update, input, onSent),
    )
    context.output.result({ workflowId: run, message }, [`${run}: ${message}`])
  })
}

function listDrills(context: CommandContext): Promise<void> {
  return withTemporalClient(context, async (client, config) => {
    const now = Date.now()
    const firstStarts = findFirstDrillStarts(config, await Array.fromAsync(client.schedule.list()))
    const states = await withServices(context, (services) =>
      createDrillInspector(services, config)(now, { runs: [], firstStarts }),
    )
    const drills = states.map((state) => {
      const settings = config.drills[state.drill] as DrillConfig
      return {
        ...state,
        schedule: settings.schedule,
        notice: settings.notice,
        nextDueAt: findNextDrillTime(settings, now),
      }
    })
    const describeOpen = async (workflowId: string) => {
      const { view } = await describeRun(client, workflowId)
      return { workflowId, progress: view ? formatRunPhase(view) : 'unknown' }
    }
    const open = await Promise.all((await listOpenDrills(client)).map(describeOpen))
    const rows = drills.map((entry) => {
      const { drill, scope, subject, nextDueAt, notice = '-' } = entry
      return [
        drill,
        scope,
        subject,
        describeDrillState(entry, now),
        nextDueAt ? formatLocalTime(nextDueAt) : 'on request',
        notice,
      ]
    })
    context.output.result({ drills, open }, [
      ...(rows.length > 0
        ? formatColumns([['DRILL', 'SCOPE', 'SUBJECT', 'LAST RESULT', 'NEXT DUE', 'NOTICE'], ...rows])
        : ['No drill is configured. To add one, see docs/drills.md']),
      ...open.flatMap(({ workflowId, progress }) => ['', `Open: ${workflowId}`, `  ${progress}`]),
    ])
  })
}
