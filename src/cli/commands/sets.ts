/** Implements `set`, for sets of sources that are backed up and restored together. */
import { getConfigEntry } from '../../config/lookup.ts'
import type { SetRecord } from '../../core/points/sets.ts'
import { formatWarnings } from '../../results/format-result.ts'
import type { CliCommand } from '../global-options-and-errors.ts'
import {
  AS_OF_OPTION,
  byOption,
  type CommandContext,
  CONFIRM_OPTION,
  DETACH_OPTION,
  REASON_OPTION,
  SCENARIO_OPTION,
  withServices,
} from '../context.ts'
import { formatColumns } from '../../core/format.ts'
import { EXIT, messageOf } from '../../core/errors.ts'
import type { Warning } from '../../core/warnings.ts'

/** Registers `set restore` and `set list`. */
export function addSetCommands(program: CliCommand): void {
  const sets = program
    .command('set')
    .description('list and restore the backups of several sources that belong together')
  sets
    .command('restore <set> [recovery-set]')
    .description('restore a set in place after a total loss; by default the newest complete one')
    .option(...CONFIRM_OPTION)
    .option(...AS_OF_OPTION)
    .option(...SCENARIO_OPTION)
    .option(...REASON_OPTION)
    .addOption(byOption())
    .option(...DETACH_OPTION)
    .startsWorkflow('recoverSite')
  sets
    .command('list [set]')
    .description('list recovery sets, newest first')
    .option(...AS_OF_OPTION)
    .handle(listRecoverySets)
}

async function listRecoverySets(context: CommandContext, { set }: { set?: string }): Promise<number> {
  return withServices(context, async (services, config) => {
    if (set !== undefined) getConfigEntry('set', config.sets, set)
    const repositories = Object.keys(config.repositories)
    const warnings: Warning[] = []
    const warn = (message: string) => warnings.push({ id: 'repository-unreadable', message })
    const list = async (name: string) =>
      (await services.catalog(name)).listSets(set, ({ message }) => warn(`${name}: ${message}`))
    const results = await Promise.allSettled(repositories.map(list))
    const found = results.flatMap((result, at) => {
      if (result.status === 'fulfilled') return [result.value]
      if (results.every(({ status }) => status === 'rejected')) throw result.reason
      warn(`cannot read the repository ${repositories[at]}: ${messageOf(result.reason)}`)
      return []
    })
    // Remove duplicates: a set record is stored in every repository that holds one of its recovery points.
    const records = [...new Map(found.flat().map((record) => [record.id, record])).values()].sort((a, b) =>
      a.id < b.id ? 1 : -1,
    )
    context.output.result(records, [...formatSetTable(records), ...formatWarnings(warnings)])
    return warnings.length > 0 ? EXIT.degraded : EXIT.ok
  })
}

function formatSetTable(records: SetRecord[]): string[] {
  if (records.length === 0) return ['no recovery sets']
  const rows = records.map(({ id, complete, members, checks }) => [
    id,
    complete ? 'complete' : 'INCOMPLETE',
    checks.length === 0 ? '-' : checks.every(({ ok }) => ok) ? 'passed' : 'FAILED',
    members.map((member) => `${member.source} ${member.id ?? '-'}`).join(', '),
  ])
  return formatColumns([['set', 'state', 'checks', 'recovery points'], ...rows])
}
