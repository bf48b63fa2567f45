/** Previews and confirms table repairs in the database `orders` of a continuous installation. */
import { expect, onTestFinished } from 'vitest'
import { loadConfig } from '../../src/config/load.ts'
import type { RestoreReport } from '../../src/contract/results.ts'
import { listTablesToCopyBack } from '../../src/contract/table-preview.ts'
import { formatWorkflowResult } from '../../src/results/format-result.ts'
import { startWebServer } from '../../src/web/listen.ts'
import { createToken } from '../../src/web/tokens.ts'
import { openServices } from '../../workers/services.ts'
import { type ContinuousInstallation, openContinuous, SOURCE } from './continuous.ts'

/** Restores a table without a time. `text` is the output for a terminal. */
export async function previewRepair(site: ContinuousInstallation, table: string, ...options: string[]) {
  const { code, stdout, stderr } = await site.cli('restore', 'orders', '--json', '--table', table, ...options)
  expect(stdout, stderr).toContain('"instance"')
  const report = JSON.parse(stdout) as RestoreReport
  return { ...report, code, text: formatWorkflowResult('restore', report).join('\n') }
}

/** Copies back all that a preview offers, and discards an instance that is left. Returns the output. */
export async function confirmRepair(
  site: ContinuousInstallation,
  { instance, tables, revert = [], undo, dependents }: RestoreReport,
  exitCode = 0,
) {
  const [row] = await site.cluster.query(
    `select system_identifier || '/orders/' || oid as id from pg_control_system(), pg_database where datname = 'orders'`,
  )
  const options = [
    ...listTablesToCopyBack(tables).map((name) => `--table=${name}`),
    ...revert.map((name) => `--revert=${name}`),
    ...(undo && dependents ? ['--with-dependents'] : []),
    undo || revert.length > 0 ? `--confirm=${row?.['id']}` : '--yes',
  ]
  const { code, stdout, stderr } = await site.cli('instance', 'copy-back', 'orders', instance, ...options)
  expect(code, stdout + stderr).toBe(exitCode)
  if (exitCode !== 0) await site.cli('instance', 'discard', 'orders', instance)
  return stdout
}

/**
 * Installs Holdfast with the source `shop`, and runs `mistake` there. Serves the page twice in this process: with and
 * without the private key. Returns both URLs and an admin's token.
 */
export async function servePagesWithWal(mistake: string) {
  const site = await openContinuous()
  onTestFinished(() => site.discardInstances('shop').finally(site.close))
  await site.install(({ sources }) => {
    sources.shop = {
      driver: 'postgres-logical',
      connection: site.cluster.connection('orders'),
      repository: 'hot',
      walSource: SOURCE,
    }
  })
  for (const sql of ['insert into invoices select generate_series(1, 50)', mistake])
    await site.cluster.query(sql, 'orders')
  await site.catchUp()

  const loaded = await loadConfig(`${site.home}/holdfast.yaml`)
  const token = await createToken(loaded.access.tokensFile, { name: 'ana', role: 'admin' })
  const serve = async (identityFile: string | undefined) => {
    const config = { ...loaded, encryption: { ...loaded.encryption, identityFile } }
    const server = await startWebServer({ services: openServices(config), config, port: 0 })
    onTestFinished(() => server.stop())
    return server.url
  }
  return { token, withKey: await serve(loaded.encryption.identityFile), withoutKey: await serve(undefined) }
}
