/** Implements the commands that check and apply a configuration: `doctor` and `apply`. */
import type { Client } from '@temporalio/client'
import type { OptionValues } from 'commander'
import { listDefaultRetentionRules } from '../../config/merge-retention-settings.ts'
import type { Config } from '../../config/schema.ts'
import { listWrittenSources } from '../../config/server-sources.ts'
import { discoverDatabases } from '../../storage/discover-databases.ts'
import { claimRepositories } from '../../temporal/repository-ownership.ts'
import { formatClaim } from './take-over.ts'
import { EXIT, errors } from '../../core/errors.ts'
import { readNotices, writeNotice } from '../../temporal/notices.ts'
import { listUpcomingClockChanges, reconcileSchedules } from '../../temporal/schedules.ts'
import { registerSearchAttributes } from '../../temporal/search-attributes.ts'
import type { CliCommand } from '../global-options-and-errors.ts'
import { collectRepeated, type CommandContext, getCurrentUser, loadCommandConfig, withServices, withTemporalClient } from '../context.ts'
import { DOCTOR_AREAS, type DoctorArea, type DoctorCheck, formatDoctorReport } from '../../doctor/report.ts'
import { resolveStateDir } from '../../process/state-lock.ts'
import { runChecks } from '../../doctor/doctor.ts'
import { formatRecoveryPrerequisites, listRecoveryPrerequisites } from '../../doctor/recovery-prerequisites.ts'

/** Registers `doctor` and `apply`. */
export function addSetupCommands(program: CliCommand): void {
  program
    .command('doctor')
    .description('check everything that the configuration names, and print the problems')
    .option('--all', 'also print the checks that passed, and hints', false)
    .option('--bare', 'list only what a recovery from a total loss needs, and what is missing', false)
    .option('--only <area>', `one of ${DOCTOR_AREAS.join(', ')}`, collectRepeated)
    .handle((context, { bare, only, all }) => (bare ? checkPrerequisites(context) : checkInstallation(context, all, only)))
  program
    .command('apply')
    .description('create and update the Temporal schedules from the configuration')
    .option('--dry-run', 'show what would change', false)
    .option('--no-schedules', 'create only the search attributes, as after a total loss')
    .option('--take-over', 'claim the repositories and the schedules; the former control plane stops', false)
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
  return withServices(context, (services, config) => runChecks(services, config, only, resolveStateDir(context.options.config)))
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

async function claimFor({ wiring }: CommandContext, client: Client, config: Config) {
  const services = await wiring.openServices(config)
  return claimRepositories({ ...services, config, client }, { person: getCurrentUser() }).finally(() => services.close())
}

function applyConfig(context: CommandContext, { dryRun, schedules, takeOver }: OptionValues): Promise<void> {
  return withTemporalClient(context, async (client, loaded) => {
    const { config, problems } =
      schedules && !dryRun && loaded.serverSources ? await discover(context, loaded) : { config: loaded, problems: [] }
    const searchAttributes = await registerSearchAttributes(client, { dryRun })
    const claim = takeOver && !dryRun ? await claimFor(context, client, config) : undefined
    context.isDegraded = claim?.repositories.some(({ problem }) => problem !== undefined)
    const changes = schedules
      ? await reconcileSchedules(client, config, { dryRun, takeOver })
      : { create: [], update: [], delete: [], unchanged: [] }
    const hasAcknowledgedStateLoss = schedules && !dryRun && Boolean((await readNotices(client)).stateLost)
    if (hasAcknowledgedStateLoss) await writeNotice(client, 'stateLost', '')
    const byDefault = listDefaultRetentionRules(config)
    const clockChanges = schedules ? listUpcomingClockChanges(config, Date.now()) : []
    context.output.result({ searchAttributes, ...changes, byDefault, clockChanges, discoveryProblems: problems, ...claim }, [
      ...(claim ? formatClaim(claim.takeover, claim.repositories) : []),
      ...problems.map((problem) => `warning: cannot look for new databases of ${problem}`),
      ...searchAttributes.map((name) => `create    search attribute ${name}`),
      ...(['create', 'update', 'delete', 'unchanged'] as const).flatMap((kind) => changes[kind].map((id) => `${kind.padEnd(9)} ${id}`)),
      ...clockChanges.map(({ schedule, description }) => `clocks    ${schedule}: ${description}`),
      ...Object.entries(byDefault).map(([name, rules]) => `default   retention of ${name}: ${rules.join(', ')}`),
      hasAcknowledgedStateLoss ? "cleared   the notice that Temporal's state was lost; retention resumes" : undefined,
      schedules ? undefined : 'No schedule was changed. To create them: holdfast apply',
    ])
  })
}
