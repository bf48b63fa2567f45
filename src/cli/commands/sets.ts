/** Implements the commands for sets of sources that are backed up together: `backup-set`, `recover-site` and `sets`. */
import type { Command } from 'commander'
import { getConfigEntry } from '../../config/lookup.ts'
import type { BackupSetResult } from '../../contract/results.ts'
import type { SetRecord } from '../../core/sets.ts'
import { byOption, type CommandContext, DETACH_OPTION, withServices } from '../context.ts'
import { formatColumns } from '../output.ts'
import type { ActionWrapper } from '../build-program.ts'
import { runWorkflow } from '../follow.ts'

/** Registers the commands for recovery sets. */
export function addSetCommands(program: Command, action: ActionWrapper): void {
  program
    .command('backup-set <set>')
    .description('back up the sources of a set at one moment')
    .option(...DETACH_OPTION)
    .action(
      action(async (context, set: string, { detach }: { detach: boolean }) => {
        const { workflowId, result } = await runWorkflow(context, 'backupSet', { set }, { detach })
        context.output.result(result ?? { workflowId }, result ? formatBackupSetResult(result) : [workflowId])
      }),
    )
  program
    .command('recover-site <set> [recovery-set]')
    .description('restore a whole set in place after a total loss (the newest complete one)')
    .option('--confirm <digest>', 'confirm the systems to restore; without it they are only shown')
    .addOption(byOption())
    .option(...DETACH_OPTION)
    .action(action(runRecoverSite))
  program
    .command('sets [set]')
    .description('list recovery sets, newest first')
    .action(action((context, set: string | undefined) => listRecoverySets(context, set)))
}

async function runRecoverSite(
  context: CommandContext,
  set: string,
  recoverySet: string | undefined,
  { confirm, by, detach }: { confirm?: string; by: string; detach: boolean },
): Promise<void> {
  const input = { set, recoverySet, confirm, requestedBy: by }
  const { workflowId, result } = await runWorkflow(context, 'recoverSite', input, { detach })
  const rows = (result?.members ?? []).map(
    ({ source, recoveryPoint, seconds, problem }) =>
      `  ${source}  ${problem ? `FAILED ${problem}` : `${recoveryPoint} in ${seconds.toFixed(1)} s`}`,
  )
  const lines = result && [
    `recovered ${result.recoverySet} in ${result.seconds.toFixed(1)} s`,
    ...rows,
    ...result.warnings.map((warning) => `warning: ${warning}`),
  ]
  context.output.result(result ?? { workflowId }, lines ?? [workflowId])
}

function formatBackupSetResult({ id, members, warnings }: BackupSetResult): string[] {
  return [
    id,
    ...members.map(({ source, id: point, problem }) => `  ${source}  ${point ?? `FAILED ${problem}`}`),
    ...warnings.map((warning) => `warning: ${warning}`),
  ]
}

async function listRecoverySets(context: CommandContext, set: string | undefined): Promise<void> {
  await withServices(context, async (services, config) => {
    if (set !== undefined) getConfigEntry('set', config.sets, set)
    const repositories = Object.keys(config.repositories)
    const found = await Promise.all(repositories.map(async (name) => (await services.catalog(name)).listSets(set)))
    // Remove duplicates: a set record is stored in every repository that holds one of its recovery points.
    const records = [...new Map(found.flat().map((record) => [record.id, record])).values()].sort((a, b) => (a.id < b.id ? 1 : -1))
    context.output.result(records, formatSetTable(records))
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
