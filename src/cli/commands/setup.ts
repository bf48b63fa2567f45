/** Implements the commands that lead from a configuration to a running worker: `doctor`, `apply`, `worker` and `dev`. */
import type { Command } from 'commander'
import { EXIT } from '../../core/errors.ts'
import { listUpcomingClockChanges } from '../../temporal/daylight-saving.ts'
import { reconcileSchedules } from '../../temporal/reconcile-schedules.ts'
import { registerSearchAttributes } from '../../temporal/search-attributes.ts'
import { loadConfig } from '../../config/load.ts'
import { listDefaultRetentionRules } from '../../config/retention-rules.ts'
import { collectRepeated, type CommandContext, withTemporalClient, parsePort } from '../context.ts'
import { listRecoveryPrerequisites, formatRecoveryPrerequisites } from '../doctor/prerequisites.ts'
import { DOCTOR_AREAS, runDoctor, formatDoctorReport } from '../doctor/doctor.ts'
import type { ActionWrapper } from '../build-program.ts'
import { addInitCommand, addRepositoryCommands } from './init.ts'
import { READ_ONLY_NOTICE } from './serve.ts'

/** Registers `init`, `repository`, `doctor`, `apply`, `worker` and `dev`. */
export function addSetupCommands(program: Command, action: ActionWrapper): void {
  addInitCommand(program, action)
  addRepositoryCommands(program, action)

  program
    .command('doctor')
    .description('check everything that the configuration names, and say what to do')
    .option('--bare', 'list only what you need to keep for a total loss, and what is missing', false)
    .option('--only <area>', `check only ${DOCTOR_AREAS.join(', ')}`, collectRepeated)
    .action(
      action(async (context, o: { only?: string[]; bare: boolean }) => {
        if (o.bare) return runDoctorBare(context)
        const findings = await runDoctor(context, o.only)
        context.output.result({ ok: findings.every(({ ok }) => ok), checks: findings }, formatDoctorReport(findings))
        return findings.every(({ ok }) => ok) ? EXIT.ok : EXIT.degraded
      }),
    )

  program
    .command('apply')
    .description('create and update the schedules in Temporal, as configured')
    .option('--dry-run', 'show what would change, and change nothing', false)
    .option('--no-schedules', 'create the search attributes only, as after a total loss')
    .action(
      action((context, o: { dryRun: boolean; schedules: boolean }) =>
        withTemporalClient(context, async (client, config) => {
          const searchAttributes = await registerSearchAttributes(client, o)
          const changes = o.schedules ? await reconcileSchedules(client, config, o) : { create: [], update: [], delete: [], unchanged: [] }
          const schedules = (['create', 'update', 'delete', 'unchanged'] as const).flatMap((what) =>
            changes[what].map((id) => `${what.padEnd(9)} ${id}`),
          )
          const byDefault = listDefaultRetentionRules(config)
          const clocks = o.schedules ? listUpcomingClockChanges(config, Date.now()) : []
          context.output.result({ searchAttributes, ...changes, byDefault, clockChanges: clocks }, [
            ...searchAttributes.map((name) => `create    search attribute ${name}`),
            ...schedules,
            ...clocks.map(({ schedule, said }) => `clocks    ${schedule}: ${said}`),
            ...Object.entries(byDefault).map(([name, rules]) => `default   retention of ${name}: ${rules.join(', ')}`),
            o.schedules ? undefined : 'No schedule was changed. To create them: holdfast apply',
          ])
        }),
      ),
    )

  program
    .command('worker')
    .description('run a worker until it is stopped')
    .option('--roles <list>', 'take these roles: control, data, host:<name>, separated by commas', 'control,data')
    .action(
      action(async (context, o: { roles: string }) => {
        const { options, output } = context
        await context.wiring.serve({
          configFile: options.config,
          roles: o.roles,
          onReady: (place) => output.result(place, [`Worker ${place.roles} is connected to ${place.address}. Ctrl-C stops it`]),
        })
      }),
    )

  addDevCommand(program, action)
}

async function runDoctorBare(context: CommandContext): Promise<number> {
  const { config: file } = context.options
  const found = await listRecoveryPrerequisites(await loadConfig(file), file)
  context.output.result(found, formatRecoveryPrerequisites(found))
  return found.some(({ here }) => here === false) ? EXIT.degraded : EXIT.ok
}

function addDevCommand(program: Command, action: ActionWrapper): void {
  program
    .command('dev')
    .description('run Temporal, a worker and the page, to try Holdfast')
    .option('--db-file <file>', "keep Temporal's state in this file; in memory by default")
    .option('--ui-port <port>', "use this port for the Temporal UI; Temporal's own + 1000 by default")
    .action(
      action(async (context, o: { dbFile?: string; uiPort?: string }) => {
        const uiPort = o.uiPort === undefined ? undefined : parsePort(o.uiPort, { next: 'holdfast dev --ui-port 8233' })
        await context.wiring.dev({
          configFile: context.options.config,
          ...(o.dbFile === undefined ? {} : { dbFile: o.dbFile }),
          ...(uiPort === undefined ? {} : { uiPort }),
          onReady: (place) =>
            context.output.result(place, [
              `Page:        ${place.pageUrl}`,
              `Temporal UI: ${place.uiUrl}`,
              ...(place.canAct ? [] : [READ_ONLY_NOTICE]),
              `The worker is ready (${place.roles}). Ctrl-C stops everything`,
            ]),
        })
      }),
    )
}
