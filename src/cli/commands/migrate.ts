/** Implements `migrate`, which runs a configured schema migration after a backup, and restores that backup if the migration fails. */
import type { Command } from 'commander'
import { loadConfig } from '../../config/load.ts'
import type { MigrationResult } from '../../contract/results.ts'
import { errors } from '../../core/errors.ts'
import { byOption, type CommandContext, DETACH_OPTION } from '../context.ts'
import type { ActionWrapper } from '../build-program.ts'
import { runWorkflow } from '../follow.ts'

interface MigrateOptions {
  to: string
  run?: string
  from?: string
  description?: string
  by: string
  detach: boolean
}
/** Registers `migrate`. */
export function addMigrateCommand(program: Command, action: ActionWrapper): void {
  program
    .command('migrate <source>')
    .description('back up, migrate the schema and check it; restore the backup if that fails')
    .requiredOption('--to <schemaVersion>', 'set the schema version to migrate to')
    .option('--run <name>', 'choose the migration, if the source has several')
    .option('--from <schemaVersion>', 'record the schema version before the migration')
    .option('-d, --description <text>', 'describe the recovery point')
    .addOption(byOption())
    .option(...DETACH_OPTION)
    .action(action(migrate))
}

async function migrate(context: CommandContext, source: string, o: MigrateOptions): Promise<void> {
  const { to: schemaVersion, from, description, by: requestedBy, detach } = o
  const run = o.run ?? (await selectOnlyMigration(context, source))
  const input = { source, schemaVersion, run, from, description, requestedBy }
  const { workflowId, result } = await runWorkflow(context, 'migrate', input, { detach })
  context.output.result(result ?? { workflowId }, result ? formatMigrationResult(source, schemaVersion, result) : [workflowId])
}

async function selectOnlyMigration({ options }: CommandContext, source: string): Promise<string> {
  const { sources } = await loadConfig(options.config)
  const names = Object.keys(sources[source]?.migrations ?? {})
  if (names[0] !== undefined && names.length === 1) return names[0]
  throw errors.inputInvalid(`${source} has ${names.length === 0 ? 'no migration' : `the migrations ${names.join(', ')}`}`, {
    object: source,
    next: names.length === 0 ? `add one to sources.${source}.migrations in holdfast.yaml` : `choose one: --run ${names[0]}`,
  })
}

function formatMigrationResult(
  source: string,
  schemaVersion: string,
  { run, recoveryPoint, verification, output, seconds, warnings }: MigrationResult,
): string[] {
  const verificationNote = verification ? `, verification (${verification.depth}) ${verification.ok ? 'passed' : 'FAILED'}` : ''
  return [
    `${source} was migrated to ${schemaVersion} by ${run} in ${seconds.toFixed(1)} s`,
    ...(output ? output.split('\n').map((line) => `  ${line}`) : []),
    `backup from before: ${recoveryPoint}${verificationNote}`,
    ...warnings.map((warning) => `warning: ${warning}`),
  ]
}
