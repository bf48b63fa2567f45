/** Gets a repair as SQL from the command line and from the page, and applies it with psql. */
import { execFileSync } from 'node:child_process'
import { stat } from 'node:fs/promises'
import { dirname, join } from 'node:path'
import { afterAll, beforeAll, expect, it, onTestFinished } from 'vitest'
import { loadConfig } from '../../src/config/load.ts'
import { listRecoveries, readPeriodRuns } from '../../src/monitoring/reports/period-runs.ts'
import { openServices } from '../../workers/services.ts'
import { openBrowser, signIn } from '../support/browser.ts'
import { holdfast } from '../support/cli.ts'
import { openPageStack, type PageStack } from '../support/page-stack.ts'

let shop: PageStack
const sql = (text: string) => shop.cluster.query(text, 'shop')
const cli = (...args: string[]) => holdfast(['--config', shop.stack.configFile, ...args])
const countRows = async (condition: string) => (await sql(`select from orders where ${condition}`)).length
const apply = (file: string) =>
  execFileSync(join(shop.cluster.binDir, 'psql'), ['-XAt', '-f', file, shop.cluster.connection('shop')]).toString()

beforeAll(async () => {
  shop = await openPageStack()
  await sql('alter table orders add primary key (id)')
  await shop.stack.run('backup', { source: 'shop' })
}, 300_000)
afterAll(() => shop?.close())

async function listAuditedRuns(): Promise<string[]> {
  const config = await loadConfig(shop.stack.configFile)
  const services = openServices(config)
  onTestFinished(() => services.close())
  const { runs } = await readPeriodRuns(services, config, { since: 0, until: Date.now() })
  return listRecoveries(runs).map(({ workflow, authentication }) =>
    workflow === 'download' ? `download ${authentication ?? 'worker'}` : workflow,
  )
}

it('writes a revert to a file without a confirmation, and audits a download', { timeout: 300_000 }, async () => {
  await sql(`update orders set note = 'wrong' where id <= 10`)
  const { stdout } = await cli('restore', 'shop', '--table', 'orders', '--revert', 'note')
  expect(stdout).toContain('add --sql FILE')
  const [, command = ''] = /to copy back: holdfast (.*)/.exec(stdout) ?? []
  const file = join(dirname(shop.stack.configFile), 'repair.sql')

  const written = await cli(...command.split(' '), '--sql', file)
  expect(written).toMatchObject({ code: 0, stdout: expect.stringContaining('takes no safety backup') })
  expect((await stat(file)).mode & 0o777).toBe(0o600)
  expect(await countRows(`note = 'wrong'`)).toBe(10)
  expect(await listAuditedRuns()).toEqual(['restore', 'download worker'])
  expect((await cli(...command.split(' '), '--sql', file)).stderr).toContain('it exists already')

  expect(apply(file)).toContain('public.orders|0|10|0|0')
  expect(await countRows('note = md5(id::text)')).toBe(1000)
})

it('offers the script of missing rows on the page, only to an admin', { timeout: 300_000 }, async () => {
  await sql('delete from orders where id > 900')
  const restored = await cli('restore', 'shop', '--table', 'orders')
  const [, run = ''] = /Started (\S+)/.exec(restored.stderr + restored.stdout) ?? []
  const browser = await openBrowser()
  onTestFinished(() => browser.close())
  const tab = await signIn(browser, shop.page.url, shop.tokens.admin)
  await tab.goto(`/runs/${encodeURIComponent(run)}`)
  await tab.getByLabel('write the repair as a script').check()
  await tab.getByRole('button', { name: 'Copy back to the live database' }).click()
  const button = tab.getByRole('button', { name: 'Download the script' })
  await button.waitFor({ timeout: 120_000 })
  const [download] = await Promise.all([tab.waitForEvent('download'), button.click()])
  expect(await countRows('true')).toBe(900)
  expect(await listAuditedRuns()).toContain('download token')
  expect(apply(await download.path())).toContain('public.orders|100|0|0|0')

  const post = (url: string, body: object) =>
    fetch(url, {
      method: 'POST',
      headers: { authorization: `Bearer ${shop.tokens.op}`, 'content-type': 'application/json' },
      body: JSON.stringify(body),
    }).then((response) => response.text())
  expect(await post(`${tab.url()}/script`, {})).toContain('the role admin is required')
  const input = { source: 'shop', instance: 'restore-0a1b2c3d4e5f', tables: ['orders'], sql: true }
  expect(await post(`${shop.page.url}/api/v1/admin/copy-back`, input)).toContain('may not download a repair as SQL')
})
