/** Implements `instance`, which lists, keeps and discards restored instances, and copies tables back from them. */
import { Option, type OptionValues } from 'commander'
import { getSourceConfig } from '../../config/lookup.ts'
import { includeIfRetired } from '../../config/discovery/retired-sources.ts'
import type { ListedInstance } from '../../contract/instances.ts'
import { errors, EXIT } from '../../core/errors.ts'
import { formatBytes, formatDuration, formatShortList, printable } from '../../core/format.ts'
import { toWarnings } from '../../core/warnings.ts'
import { formatHostSuffix, formatStartHint, formatWarnings } from '../../results/format-result.ts'
import {
  byOption,
  collectRepeated,
  type CommandContext,
  CONFIRM_OPTION,
  REASON_OPTION,
  withServices,
  withTemporalClient,
} from '../context.ts'
import { runAndPrint } from '../follow.ts'
import { saveRepairScript } from '../save-repair-script.ts'
import type { CliCommand } from '../global-options-and-errors.ts'

/** The `--credentials` option, for commands that write to the live system. */
export const CREDENTIALS_OPTION = [
  '--credentials <reference>',
  "login for this run: a file in the credentials folder, like '${file:orders}'",
] as const
const HOST_OPTION = ['--host <name>', 'search only this host'] as const

/** Registers `instance copy-back`, `instance list`, `instance keep` and `instance discard`. */
export function addInstanceCommands(program: CliCommand): void {
  const instances = program
    .command('instance')
    .description('list, keep and discard restored instances, or copy tables from one')
  instances
    .command('copy-back <source> <instance>')
    .description('copy dropped tables, missing rows or old values from a restored instance')
    .requiredOption('--table <name>', 'copy this table into the live database; repeatable', collectRepeated)
    .option('--into <name>', 'copy all rows into this new table, and leave the live table unchanged')
    .option(
      '--revert <column>',
      'put the old values of this column back, after a safety backup; repeatable',
      collectRepeated,
    )
    .option('--with-dependents', 'also recreate the views, keys and other objects dropped with the tables')
    .addOption(
      new Option('--only-dependents', 'recreate only those objects, for tables that exist again').conflicts([
        'withDependents',
        'into',
      ]),
    )
    .option('--no-triggers', 'do not fire the triggers of the live tables')
    .option('--sql <file>', 'change nothing, and write the repair to this new file as a script for psql')
    .option(...CREDENTIALS_OPTION)
    .option('--yes', 'do not show a preview and ask, unless live rows change; see --confirm')
    .option(...CONFIRM_OPTION)
    .option(...REASON_OPTION)
    .addOption(byOption())
    .handle(async (context, { sql, ...values }) => {
      if (sql !== undefined) await saveRepairScript(context, toCopyBackInput({ ...values, yes: false }), sql)
      else await runAndPrint(context, 'copyBack', toCopyBackInput(values), {})
    })
  instances
    .command('list [source]')
    .description('list the restored instances of all hosts, and when they expire')
    .option('--kept-databases', 'list the old databases that restores in place of the source have kept')
    .handle((context, values) => (values['keptDatabases'] ? printKeptDatabases : printInstances)(context, values))
  instances
    .command('keep <source> <instance>')
    .description('keep a restored instance until it is discarded, and start a waiting one')
    .option(...HOST_OPTION)
    .option(...REASON_OPTION)
    .addOption(byOption())
    .startsWorkflow('keepInstance')
  instances
    .command('discard <source> <instance>')
    .description('stop and delete an instance that a restore created, or a kept database')
    .option(...HOST_OPTION)
    .option('--kept-database', 'drop the old database with this name, which a restore in place has kept')
    .option(...CONFIRM_OPTION)
    .option(...CREDENTIALS_OPTION)
    .option(...REASON_OPTION)
    .addOption(byOption())
    .handle(async (context, { keptDatabase, instance, ...input }) => {
      if (keptDatabase) await runAndPrint(context, 'dropKeptDatabase', { ...input, database: instance }, {})
      else await runAndPrint(context, 'discardInstance', { ...input, instance }, {})
    })
}

function toCopyBackInput({ table, withDependents, onlyDependents, yes, ...input }: OptionValues) {
  if (yes && input['revert'] && !input['confirm'])
    throw errors.inputInvalid('--yes does not confirm a revert, because a revert changes live rows', {
      object: '--yes',
      next: 'leave --yes out to see a preview. In a script, pass the fingerprint from that preview with --confirm',
    })
  return { ...input, tables: table, review: !yes, dependents: onlyDependents ? 'only' : withDependents && 'with' }
}

async function printKeptDatabases(context: CommandContext, { source }: OptionValues): Promise<void> {
  if (!source) throw errors.inputInvalid('--kept-databases needs a source', { next: 'holdfast instance list --help' })
  const { listKeptDatabases } = await import('../../monitoring/status/kept-databases.ts')
  const databases = await withServices(context, (services, config) =>
    listKeptDatabases(services, config, source, () => services.liveConnection(source)),
  )
  const lines = databases.map(
    ({ name, bytes, keptAt }) => `${name}  kept at ${keptAt}  ${bytes === null ? '' : formatBytes(bytes)}`,
  )
  context.output.result({ databases }, lines.length > 0 ? lines : [`${source} has no kept databases`])
}

async function printInstances(context: CommandContext, { source }: OptionValues): Promise<number> {
  const { listInstances } = await import('../../temporal/list-instances.ts')
  const listing = await withTemporalClient(context, async (client, config) => {
    if (source !== undefined)
      await withServices(context, async (services) =>
        getSourceConfig(await includeIfRetired(services, config, source), source),
      )
    return listInstances(client, config, source)
  })
  const { instances, problems } = listing
  const lines = instances.length > 0 ? instances.flatMap(formatInstance) : ['no restored instances were found']
  context.output.result(listing, [...lines, ...formatWarnings(toWarnings('not-checked', ...problems))])
  return problems.length > 0 ? EXIT.degraded : EXIT.ok
}

function formatInstance(listed: ListedInstance): string[] {
  const { source, instance, host, state, recoveryPoint, recoveredTo, owner, connect, tables = [] } = listed
  return [
    `${source} ${instance}${formatHostSuffix(host)}: ${state}, ${describeExpiry(listed, Date.now())}`,
    `  restored from ${recoveryPoint}${recoveredTo ? ` to ${recoveredTo}` : ''}${owner ? ` by ${owner}` : ''}`,
    ...(tables.length > 0 ? [`  tables: ${printable(formatShortList(tables))}`] : []),
    ...(state === 'stopped' ? [] : [`  ${state === 'waiting' ? formatStartHint(listed) : connect}`]),
  ]
}

/** Says when a restored instance expires, or why it does not. `now` is in epoch milliseconds. */
function describeExpiry({ expiresAt, keptBecause, destination }: ListedInstance, now: number): string {
  if (expiresAt === undefined) return `kept, because ${keptBecause}`
  const seconds = (Date.parse(expiresAt) - now) / 1000
  const expiry = seconds > 0 ? `expires in ${formatDuration(seconds)}` : 'expired, and is removed once it is idle'
  return destination === undefined ? expiry : `this entry ${expiry}; ${destination} is never deleted`
}
