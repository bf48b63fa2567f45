/** Implements the subcommands of `instance` that list, keep and discard restored instances. */
import type { OptionValues } from 'commander'
import { getConfigEntry } from '../../config/lookup.ts'
import type { ListedInstance } from '../../contract/instances.ts'
import { EXIT } from '../../core/errors.ts'
import { describeExpiry, formatHostSuffix, formatWarnings } from '../../temporal/runs/format.ts'
import { byOption, type CommandContext, REASON_OPTION, withTemporalClient } from '../context.ts'
import type { CliCommand } from '../global-options-and-errors.ts'

const HOST_OPTION = ['--host <name>', 'search only this host'] as const

/** Registers `list`, `keep` and `discard` under the command `instance`. */
export function addInstanceLifecycleCommands(instances: CliCommand): void {
  instances.command('list [source]').description('list the restored instances of all hosts, and when they expire').handle(printInstances)
  instances
    .command('keep <source> <instance>')
    .description('keep a restored instance until it is discarded')
    .option(...HOST_OPTION)
    .option(...REASON_OPTION)
    .addOption(byOption())
    .startsWorkflow('keepInstance')
  instances
    .command('discard <source> <instance>')
    .description('stop and delete an instance that a restore created')
    .option(...HOST_OPTION)
    .startsWorkflow('discardInstance')
}

async function printInstances(context: CommandContext, { source }: OptionValues): Promise<number> {
  const { listInstances } = await import('../../temporal/list-instances.ts')
  const listing = await withTemporalClient(context, (client, config) => {
    if (source !== undefined) getConfigEntry('source', config.sources, source)
    return listInstances(client, config, source)
  })
  const { instances, problems } = listing
  const lines = instances.length > 0 ? instances.flatMap(formatInstance) : ['no restored instances were found']
  context.output.result(listing, [...lines, ...formatWarnings(problems)])
  return problems.length > 0 ? EXIT.degraded : EXIT.ok
}

function formatInstance(listed: ListedInstance): string[] {
  const { source, instance, host, state, recoveryPoint, recoveredTo, owner, connect } = listed
  return [
    `${source} ${instance}${formatHostSuffix(host)}: ${state}, ${describeExpiry(listed, Date.now())}`,
    `  restored from ${recoveryPoint}${recoveredTo ? ` to ${recoveredTo}` : ''}${owner ? ` by ${owner}` : ''}`,
    ...(state === 'stopped' ? [] : [`  ${connect}`]),
  ]
}
