/** Previews and confirms table repairs in the database `orders` of a continuous installation. */
import { expect } from 'vitest'
import type { RestoreReport } from '../../src/contract/results.ts'
import { listTablesToCopyBack } from '../../src/contract/table-preview.ts'
import { formatWorkflowResult } from '../../src/temporal/runs/format.ts'
import type { ContinuousInstallation } from './continuous.ts'

/** Restores a table without a time. `text` is the output for a terminal. */
export async function previewRepair(site: ContinuousInstallation, table: string, ...options: string[]) {
  const { code, stdout, stderr } = await site.cli('restore', 'orders', '--json', '--table', table, ...options)
  expect(stdout, stderr).toContain('"instance"')
  const report = JSON.parse(stdout) as RestoreReport
  return { ...report, code, text: formatWorkflowResult('restore', report).join('\n') }
}

/** Copies back all that a preview offers, and discards its instance. Returns the output. */
export async function confirmRepair(
  site: ContinuousInstallation,
  { instance, tables, revert }: RestoreReport,
  exitCode = 0,
) {
  const [row] = await site.cluster.query(
    `select system_identifier || '/orders/' || oid as id from pg_control_system(), pg_database where datname = 'orders'`,
  )
  const options = [
    ...listTablesToCopyBack(tables).map((name) => `--table=${name}`),
    ...(revert ? [...revert.map((name) => `--revert=${name}`), `--confirm=${row?.['id']}`] : ['--yes']),
  ]
  const { code, stdout, stderr } = await site.cli('instance', 'copy-back', 'orders', instance, ...options)
  expect(code, stdout + stderr).toBe(exitCode)
  await site.cli('instance', 'discard', 'orders', instance)
  return stdout
}
