/** Implements the commands that check and apply a configuration: `doctor` and `apply`. */
import type { Client } from '@temporalio/client'
import { Option, type OptionValues } from 'commander'
import { digestConfig } from '../../config/digests.ts'
import { describeDifferingWorker, listDifferingWorkers, recordAppliedConfig } from '../../temporal/applied-config.ts'
import { listDefaultRetentionRules } from '../../config/merge-retention-settings.ts'
import type { Config } from '../../config/schema.ts'
import { listWrittenSources } from '../../config/discovery/server-sources.ts'
import { discoverDatabases } from '../../config/discovery/discover-databases.ts'
import { testChannels } from './notify.ts'
import { EXIT, errors } from '../../core/errors.ts'
import { readNotice, writeNotice } from '../../temporal/notices.ts'
import { listUpcomingClockChanges, reconcileSchedules } from '../../temporal/schedules.ts'
import { registerSearchAttributes } from '../../temporal/search-attributes.ts'
import type { CliCommand } from '../global-options-and-errors.ts'
import {
  collectRepeated,
  type CommandContext,
  loadCommandConfig,
  withServices,
  withTemporalClient,
} from '../context.ts'
import { DOCTOR_AREAS, type DoctorArea, type DoctorCheck, formatDoctorReport } from '../../monitoring/doctor/report.ts'
import { resolveStateDir } from '../../util/process/state-lock.ts'
import { runChecks } from '../../monitoring/doctor/doctor.ts'
import {
  formatRecoveryPrerequisites,
  listRecoveryPrerequisites,
} from '../../monitoring/doctor/recovery-prerequisites.ts'

/** Registers `doctor` and `apply`. */
export function addSetupCommands(program: CliCommand): void {
  program
    .command('doctor')
    .description('check everything that the configuration names, and print the problems')
    .option('--all', 'also print the checks that passed, and hints', false)
    .option('--bare', 'list only what a recovery from a total loss needs, and what is missing', false)
    .option('--only <area>', `one of ${DOCTOR_AREAS.join(', ')}`, collectRepeated)
    .addOption(
      new Option(
        '--notify [channel]',
        'only send a test message through each notification channel, or through one',
      ).conflicts(['all', 'bare', 'only']),
    )
    .handle((context, { bare, only, all, notify }) => {
      if (notify) return testChannels(context, notify === true ? undefined : notify)
      return bare ? checkPrerequisites(context) : checkInstallation(context, all, only)
    })
  program
    .command('apply')
    .description('update the Temporal schedules, and record the configuration for the workers')
    .option('--dry-run', 'show what would change', false)
    .option('--no-schedules', 'create only the search attributes, as after a total loss')
    .handle(applyConfig)
}

/**
 * Runs the checks of the selected areas.
 *
 * @throws INPUT_INVALID if an area is unknown.
 * @throws CONFIG_INVALID if the configuration cannot be loaded.
 */
async function runDoctor(context: CommandContext, only: readonly string[] = DOCTOR_AREAS): Promise<DoctorCheck[]> {
  const unknown = only.find((area) => !DOCTOR_AREAS.includes(area as DoctorArea))
  const next = `choose from ${DOCTOR_AREAS.join(', ')}`
  if (unknown) throw errors.inputInvalid(`holdfast doctor has no area "${unknown}"`, { object: unknown, next })
  return withServices(context, (services, config) =>
    runChecks(services, config, only, resolveStateDir(context.options.config)),
  )
}

async function checkInstallation(context: CommandContext, showAll: boolean, areas?: string[]): Promise<number> {
  const checks = await runDoctor(context, areas)
  const ok = checks.every((check) => check.ok)
  context.output.result({ ok, checks }, formatDoctorReport(checks, showAll))
  return ok ? EXIT.ok : EXIT.degraded
}

async function checkPrerequisites({ options, output }: CommandContext): Promise<number> {
  const prerequisites = await listRecoveryPrerequisites(await loadCommandConfig({ options }), options.config)
  output.result(prerequisites, formatRecoveryPrerequisites(prerequisites))
  return prerequisites.some(({ isPresent }) => isPresent === false) ? EXIT.degraded : EXIT.ok
}

async function discover({ wiring }: CommandContext, config: Config) {
  const services = await wiring.openServices({ ...config, sources: listWrittenSources(config) })
  return discoverDatabases(config, services).finally(() => services.close())
}

/**
 * Applies the configuration to Temporal. With `takeOver`, first claims the repositories, and also replaces the
 * schedules of another installation.
 */
export function applyConfig(
  context: CommandContext,
  { dryRun, schedules }: OptionValues,
  takeOver?: (client: Client, config: Config) => Promise<{ claim: object; lines: string[] }>,
): Promise<void> {
  return withTemporalClient(context, async (client, loaded) => {
    const { config, problems } =
      schedules && !dryRun && loaded.serverSources ? await discover(context, loaded) : { config: loaded, problems: [] }
    const searchAttributes = await registerSearchAttributes(client, { dryRun })
    const { claim, lines = [] } = (await takeOver?.(client, config)) ?? {}
    const changes = schedules
      ? await reconcileSchedules(client, config, { dryRun, takeOver: Boolean(takeOver) })
      : { create: [], update: [], delete: [], unchanged: [] }
    const unrecorded = dryRun ? [] : await recordAppliedConfig(client, config)
    const differingWorkers = await listDifferingWorkers(client, await digestConfig(config))
    const hasAcknowledgedStateLoss = schedules && !dryRun && Boolean(await readNotice(client, 'stateLost'))
    if (hasAcknowledgedStateLoss) await writeNotice(client, 'stateLost', '')
    const byDefault = listDefaultRetentionRules(config)
    const clockChanges = schedules ? listUpcomingClockChanges(config, Date.now()) : []
    context.output.result(
      {
        searchAttributes,
        ...changes,
        byDefault,
        clockChanges,
        discoveryProblems: problems,
        differingWorkers,
        ...claim,
      },
      [
        ...lines,
        ...problems.map((problem) => `warning: cannot look for new databases of ${problem}`),
        ...searchAttributes.map((name) => `create    search attribute ${name}`),
        ...(['create', 'update', 'delete', 'unchanged'] as const).flatMap((kind) =>
          changes[kind].map((id) => `${kind.padEnd(9)} ${id}`),
        ),
        ...clockChanges.map(({ schedule, description }) => `clocks    ${schedule}: ${description}`),
        ...Object.entries(byDefault).map(([name, rules]) => `default   retention of ${name}: ${rules.join(', ')}`),
        ...unrecorded.map(
          (source) =>
            `warning: this machine cannot read the secret that names the server of ${source}, so workers with another server go unnoticed. Run holdfast apply where it can be read`,
        ),
        ...differingWorkers.map(
          (worker) =>
            `warning: ${describeDifferingWorker(worker)}. ${worker.parts.every((part) => part === 'warm standby') ? 'It updates no warm standby there' : 'It prunes nothing there, and its backups do not count,'} until it has this holdfast.yaml`,
        ),
        hasAcknowledgedStateLoss ? "cleared   the notice that Temporal's state was lost; retention resumes" : undefined,
        schedules ? undefined : 'No schedule was changed. To create them: holdfast apply',
      ],
    )
  })
}
