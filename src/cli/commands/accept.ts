/** Implements `accept`, with which an operator declares that a finding is expected or permanent. */
import { Argument, type OptionValues } from 'commander'
import { byOption, type CommandContext, REASON_OPTION, withServices } from '../context.ts'
import { runAndPrint } from '../follow.ts'
import type { CliCommand } from '../global-options-and-errors.ts'
import { acceptMissingRecords } from './audit.ts'
import { formatRetentionReport } from './prune.ts'

/** The handler of each finding, with its required and optional options. */
const FINDINGS = {
  shrink: { accept: acceptShrink, required: ['--point', '--reason'], optional: ['--repository'] },
  drop: { accept: acceptDrop, required: [], optional: ['--reason'] },
  gap: { accept: acceptGap, required: [], optional: ['--repository', '--reason'] },
  'missing-records': { accept: acceptMissingRecords, required: ['--confirm', '--reason'], optional: [] },
}

/** Registers `accept`. */
export function addAcceptCommand(program: CliCommand): void {
  const command = program.command('accept')
  command
    .description("accept a source's shrink, drop or gap (and prune), or missing-records")
    .addArgument(new Argument('<finding>', 'the finding to accept').choices(Object.keys(FINDINGS)))
    .argument('<name>', 'the source or, for missing-records, the repository')
    .option('--point <id>', 'shrink: the held recovery point to release')
    .option('--repository <name>', 'shrink, gap: accept it only for the replicas in this repository')
    .option('--confirm <fingerprint>', 'missing-records: the fingerprint that audit verify prints')
    .option(...REASON_OPTION)
    .addOption(byOption())
    .handle(async (context, values) => {
      const { accept, required, optional } = FINDINGS[values['finding'] as keyof typeof FINDINGS]
      command.checkOptions(values['finding'], [...optional, '--by'], required)
      await accept(context, values)
    })
}

function acceptShrink(context: CommandContext, { name: source, point, repository, reason, requestedBy }: OptionValues) {
  const input = { source, recoveryPoint: point, repository, reason, requestedBy, acceptShrink: true }
  const format = () => [`Accepted the current size of ${source}. The shrink guard no longer holds ${point}`]
  return runAndPrint(context, 'holdRecoveryPoint', input, { format })
}

async function acceptDrop(context: CommandContext, { name: source, requestedBy: actor, reason }: OptionValues) {
  const discovery = await import('../../config/discovery/discover-databases.ts')
  await withServices(context, (services, config) => discovery.acceptDrop(config, services, source, { actor, reason }))
  context.output.result({ source }, [`Accepted that the database of ${source} was dropped. Its recovery points stay`])
}

function acceptGap(context: CommandContext, { name: source, repository, requestedBy, reason }: OptionValues) {
  const input = { source, repository, requestedBy, reason, acceptGap: true }
  return runAndPrint(context, 'retention', input, {
    format: (reports) => reports.flatMap((report) => formatRetentionReport(report, false)),
  })
}
