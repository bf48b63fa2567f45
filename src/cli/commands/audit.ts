/**
 * Implements `audit verify`, which checks the audit log and the set of records, and the acceptance of missing records.
 */
import { hash, randomUUID } from 'node:crypto'
import type { OptionValues } from 'commander'
import {
  AUDIT_SCOPE,
  formatUndeleteCommand,
  LIFECYCLE_HINT,
  listMissingKeys,
  type MissingRecords,
} from '../../contract/expected-records.ts'
import { errors, EXIT, ERRORS } from '../../core/errors.ts'
import { plural } from '../../core/format.ts'
import { listMissingObjectKeys } from '../../repository/catalog/layout.ts'
import { type CommandContext, withServices } from '../context.ts'
import type { CliCommand } from '../global-options-and-errors.ts'
import { formatRepairCommand } from '../../contract/repository-check.ts'

/** Registers the `audit` commands. */
export function addAuditCommands(program: CliCommand): void {
  const audit = program.command('audit').description('check the audit log')
  audit
    .command('verify')
    .description('check the signed chains, and find changed and missing records')
    .handle(verifyAuditLog)
}

async function verifyAuditLog(context: CommandContext): Promise<number> {
  const { describeChain, isChainDamaged, listIntegrityProblems } = await import(
    '../../monitoring/reports/audit-integrity.ts'
  )
  const integrity = await withServices(
    context,
    (await import('../../monitoring/reports/record-completeness.ts')).verifyRecords,
  )
  const { ok, chains, missingRecords, temporal } = integrity
  const isShortened = (writer: string) =>
    listMissingKeys(missingRecords).some((key) => key.startsWith(`${AUDIT_SCOPE}/${writer}/`))
  const isDamaged = chains.some(isChainDamaged)
  const total = chains.reduce((sum, { records }) => sum + records, 0)
  context.output.result(integrity, [
    ...chains.map((chain) => describeChain(chain, integrity, isShortened(chain.writer))),
    ...listIntegrityProblems(integrity).map((problem) => `PROBLEM ${problem}`),
    ...[...Map.groupBy(missingRecords, ({ repository }) => repository)].flatMap(describeLoss),
    temporal && `Only the recovery points that the audit log names were checked. ${temporal}`,
    temporal && missingRecords.length > 0
      ? 'Before a repair, run this command again with Temporal, which must learn of the missing records.'
      : undefined,
    isDamaged
      ? 'The audit log is damaged or was altered. Keep the repository as it is, and find out who can write to it.'
      : undefined,
    ok && total > 0 ? `Checked ${plural(total, 'record')}: none is changed, and the chains have no gap.` : undefined,
    ok && total === 0 ? 'The audit log has no records.' : undefined,
  ])
  if (isDamaged || missingRecords.length > 0) return EXIT.integrity
  if (chains.some(({ problems }) => problems.length > 0)) return ERRORS.UPGRADE_REQUIRED.exitCode
  return ok ? EXIT.ok : EXIT.unreachable
}

const computeFingerprint = (missing: MissingRecords[]): string =>
  hash('sha256', JSON.stringify(listMissingKeys(missing).toSorted())).slice(0, 12)

function describeLoss([repository, missing]: [string, MissingRecords[]]): string[] {
  const keys = listMissingObjectKeys(missing)
  return [
    ...keys.map((key) => `PROBLEM ${repository}: ${key} is missing or invalid, and has no signed deletion`),
    ...(missing[0]?.isOldestFirst ? [`${LIFECYCLE_HINT}.`] : []),
    missing[0]?.canUndelete
      ? `To recover them from older versions in the bucket: ${formatUndeleteCommand(repository)}`
      : 'To recover them, copy the files back from a snapshot of the storage.',
    `To recover them from a replica: ${formatRepairCommand(repository)}`,
    `If the loss is permanent: holdfast accept missing-records ${repository} --confirm ${computeFingerprint(missing)} --reason "…"`,
  ]
}

/**
 * Signs the deletion of the records that the repository `name` has permanently lost, which ends the alarm.
 *
 * @throws CONFIRM_MISMATCH unless `confirm` is the fingerprint of the missing records, which `audit verify` prints.
 */
export function acceptMissingRecords(
  context: CommandContext,
  { name: repository, confirm, reason }: OptionValues,
): Promise<void> {
  return withServices(context, async (services, config) => {
    const catalog = await services.catalog(repository)
    await catalog.checkRepositoryId()
    const { missingRecords } = await (await import('../../monitoring/reports/record-completeness.ts')).verifyRecords(
      services,
      config,
    )
    const missing = missingRecords.filter((found) => found.repository === repository)
    const keys = listMissingKeys(missing)
    if (computeFingerprint(missing) !== confirm)
      throw errors.confirmMismatch(
        `Cannot accept the loss: ${repository} lacks ${plural(keys.length, 'record')}, and ${confirm} is not their fingerprint`,
        {
          object: repository,
          next: 'holdfast audit verify',
        },
      )
    const runId = randomUUID()
    const report = { repository, keys, reason, requestedBy: context.actor }
    const record = {
      at: new Date().toISOString(),
      workflow: 'acceptLoss',
      workflowId: `acceptLoss/${runId}`,
      runId,
      outcome: 'success',
      report,
    }
    await (await import('../../repository/catalog/audit-replication.ts')).appendToAuditLogs(services, config, record, {
      preferred: repository,
    })
    for (const { scope, keys } of missing) await catalog.signDeletion(scope, keys)
    context.output.result(report, [
      `Accepted the loss of ${plural(keys.length, 'record')} in ${repository}.`,
      `If a check has reported them, check again: holdfast repository check ${repository} --read none`,
    ])
  })
}
