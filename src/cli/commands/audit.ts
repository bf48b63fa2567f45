/** Implements `audit verify`, which checks the signed chains of the audit log. */
import { EXIT } from '../../core/errors.ts'
import { plural } from '../../core/format.ts'
import { type CommandContext, withServices } from '../context.ts'
import type { CliCommand } from '../global-options-and-errors.ts'

/** Registers `audit verify`. */
export function addAuditCommands(program: CliCommand): void {
  program
    .command('audit')
    .description('check the audit log')
    .command('verify')
    .description('check the signed chains, and find changed and missing records')
    .handle(verifyAuditLog)
}

async function verifyAuditLog(context: CommandContext): Promise<number> {
  const { describeHeadCoverage, listIntegrityProblems, verifyAuditLogs } = await import('../../reports/audit-integrity.ts')
  const integrity = await withServices(context, verifyAuditLogs)
  const { ok, chains, invalidHeads } = integrity
  const isDamaged = invalidHeads.length > 0 || chains.some(({ problems }) => problems.length > 0)
  const total = chains.reduce((sum, { records }) => sum + records, 0)
  const hasChainWithoutHead = chains.some(({ head }) => !head)
  context.output.result(integrity, [
    ...chains.flatMap((chain) => [
      `${chain.repository}, written by ${chain.writer}: ${plural(chain.records, 'record')}, ${chain.problems.length > 0 ? 'DAMAGED' : 'intact'}`,
      `  ${describeHeadCoverage(chain)}`,
    ]),
    ...listIntegrityProblems(integrity).map((problem) => `PROBLEM ${problem}`),
    hasChainWithoutHead ? 'To store heads in a second repository, add it to the replicas of a source.' : undefined,
    isDamaged ? 'The audit log is damaged or was altered. Keep the repository as it is, and find out who can write to it.' : undefined,
    ok && total > 0 ? `Checked ${plural(total, 'record')}: none is changed, and the chains have no gap.` : undefined,
    ok && total === 0 ? 'The audit log has no records.' : undefined,
  ])
  return isDamaged ? EXIT.integrity : ok ? EXIT.ok : EXIT.unreachable
}
