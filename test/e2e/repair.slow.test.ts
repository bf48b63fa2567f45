/**
 * Repairs mistakes that later backups already contain, as the README describes, with a real PostgreSQL server, Temporal
 * and a worker.
 */
import { rm, writeFile } from 'node:fs/promises'
import { dirname, join } from 'node:path'
import type { Page } from 'playwright-core'
import { afterAll, beforeAll, expect, it, onTestFinished } from 'vitest'
import { createCleanup } from '../../scripts/quickstart/stack.ts'
import { fetchTargetFingerprint } from '../../scripts/sources/restore-scenario.ts'
import { createAccessibleTempDir, createCluster } from '../../scripts/toolbox/postgres.ts'
import type { RestoreReport } from '../../src/contract/results.ts'
import { expectAccessible, openBrowser, signIn } from '../support/browser.ts'
import { answer, holdfast } from '../support/cli.ts'
import { openPageStack, type PageStack } from '../support/page-stack.ts'

const cleanup = createCleanup()
let shop: PageStack
let tab: Page

beforeAll(async () => {
  shop = await openPageStack()
  cleanup.add(() => shop.close())
  const browser = await openBrowser()
  cleanup.add(() => browser.close())
  tab = await signIn(browser, shop.page.url, shop.tokens.op)
  await sql(`alter table orders add primary key (id), add secret text default 'marker-of-a-default';
    create table customers as select i as id, md5(i::text) as name from generate_series(1, 9000) i`)
}, 300_000)
afterAll(() => cleanup.end())

const sql = (text: string) => shop.cluster.query(text, 'shop')
const countOrders = async () => (await sql('select from orders')).length
const backUp = async () => (await shop.stack.run('backup', { source: 'shop' })).id
const withConfig = (args: string[]) => ['--config', shop.stack.configFile, ...args]
const cli = (...args: string[]) => holdfast(withConfig(args))
const discard = ({ instance }: { instance: string }) => cli('instance', 'discard', 'shop', instance)
const restoreOffline = (into: string, ...args: string[]) =>
  cli('restore', 'shop', '--offline', '--into', join(dirname(shop.stack.configFile), into), ...args)

/** Runs a repair whose closing backup cannot start, because another run has its ID. */
async function repairWithoutBackup(type: string, input: object): Promise<void> {
  const { workflow } = shop.stack.client
  const blocker = await workflow.start('backup', { taskQueue: 'unserved', workflowId: `${type}/closing` })
  const result = await workflow.execute(type, { taskQueue: 'holdfast', workflowId: type, args: [input] })
  await blocker.terminate()
  expect(result).toMatchObject({
    outcome: 'degraded',
    warnings: [{ message: expect.stringContaining('No backup has this repair yet') }],
  })
}

/** Recovers the installation from a kit onto a new server, and returns the output. */
async function recoverFromKit(): Promise<string> {
  const dir = await createAccessibleTempDir('holdfast-repair-')
  onTestFinished(() => rm(dir, { recursive: true, force: true }))
  const server = await createCluster()
  onTestFinished(() => server.destroy())
  await writeFile(join(dir, 'passphrase'), 'seven words that nobody would ever guess')
  const kit = [join(dir, 'kit.age'), '--passphrase-file', join(dir, 'passphrase')]
  await cli('keys', 'export', ...kit)
  const { stdout, stderr } = await holdfast([
    'recover',
    ...kit,
    '--into',
    join(dir, 'new'),
    '--server',
    server.connection('postgres'),
  ])
  return stdout + stderr
}

/** Deletes all orders, and takes three backups. Returns the ID of the last backup with the orders. */
async function makeMistake(): Promise<string> {
  const good = await backUp()
  await sql('delete from orders')
  for (let count = 0; count < 3; count++) await backUp()
  return good
}

it('brings deleted rows back with two commands, three backups later, and ends with a backup', {
  timeout: 300_000,
}, async () => {
  const good = await makeMistake()
  expect((await cli('status')).stdout).toContain(`shop: public.orders shrank from 1,000 rows to 0`)
  expect((await cli('point', 'history', 'shop', 'orders')).stdout).toMatch(
    new RegExp(`${good} +\\S+ +1,000 .*\\n.* 0 +0 +0 +1,000 +lost 1,000 rows`),
  )

  const restored = await cli('restore', 'shop', '--table', 'public.orders')
  expect(restored).toMatchObject({
    code: 0,
    stdout: expect.stringContaining(`${good} was chosen, because public.orders shrank`),
  })
  const [, command = ''] = /to copy back: holdfast (.*)/.exec(restored.stdout) ?? []
  const waiting = await cli(...command.split(' '))
  expect(waiting.code).toBe(9)
  const copied = await cli(...command.split(' '), '--yes')
  expect(copied).toMatchObject({ code: 0, stdout: expect.stringMatching(/backed up in \w+_post_restore/) })
  expect(await countOrders()).toBe(1000)
  expect(copied.stdout).toContain('removed the restored instance')
  expect(await answer(withConfig(['instance', 'list']))).toMatchObject({ instances: [] })

  // The request that was not confirmed has lost its instance.
  const [, run = ''] = /To cancel: holdfast run cancel (\S+)/.exec(waiting.stdout) ?? []
  const readRun = () => answer(withConfig(['run', 'show', run]))
  await expect.poll(readRun, { timeout: 60_000 }).toMatchObject({ status: 'CANCELLED' })

  expect((await cli('status')).stdout).not.toContain('shrank')
  expect(await restoreOffline('after-copy-back')).toMatchObject({
    stdout: expect.stringMatching(/^restored \w+_post_restore/),
  })
})

it('does not remove an instance that the user has asked to keep', { timeout: 300_000 }, async () => {
  await sql('delete from orders where id > 900')
  const restored = await answer<RestoreReport>(withConfig(['restore', 'shop', '--table', 'orders']))
  await cli('instance', 'keep', 'shop', restored.instance)
  const { stdout } = await cli('instance', 'copy-back', 'shop', restored.instance, '--table', 'orders', '--yes')
  expect(await countOrders()).toBe(1000)
  const [, command = ''] = /to remove the restored instance: holdfast (.*)/.exec(stdout) ?? []
  expect(await cli(...command.split(' '))).toMatchObject({ code: 0 })
})

it('does the same on the page', { timeout: 300_000 }, async () => {
  await makeMistake()
  await tab.goto('/sources/shop/tables?table=orders')
  await tab.locator('holdfast-plot canvas').waitFor()
  await expectAccessible(tab)

  await tab.goto('/sources/shop/restore')
  await tab.getByLabel(/public.orders.*Had 1,000 rows/).check()
  await tab.getByRole('button', { name: 'Restore', exact: true }).click()
  await tab.getByRole('button', { name: 'Copy back to the live database' }).click({ timeout: 120_000 })
  await tab.getByText('are not in the backup, and stay lost').waitFor({ timeout: 120_000 })
  await tab.getByRole('button', { name: 'Yes, copy it back' }).click()
  await tab.getByRole('heading', { name: /has succeeded/ }).waitFor({ timeout: 120_000 })
  expect(await countOrders()).toBe(1000)
})

it('warns of a backup that lacks a copy-back, if the closing backup fails', { timeout: 300_000 }, async () => {
  await makeMistake()
  const { instance } = await answer<RestoreReport>(withConfig(['restore', 'shop', '--table', 'orders']))
  await repairWithoutBackup('copyBack', { source: 'shop', instance, tables: ['orders'], requestedBy: 'bo' })

  const warning = 'lacks the copy-back of public.orders'
  expect(await restoreOffline('lacks-repair')).toMatchObject({ code: 3, stdout: expect.stringContaining(warning) })
  expect((await cli('drill', 'run', '--scope', 'restore', 'shop')).stdout).toContain(warning)
  expect(await recoverFromKit()).toContain(warning)
  await backUp()
  expect(await restoreOffline('has-repair')).toMatchObject({ code: 0 })
})

it('counts copied rows once in the preview of a restore in place', async () => {
  await sql('insert into orders (id) select generate_series(2001, 2400); analyze orders')
  await backUp()
  expect((await cli('point', 'diff', 'shop')).stdout).toContain(
    'public.orders  (about 1400 rows now, 1400 in the backup)',
  )
  await sql('delete from orders where id > 2000')
})

it('explains a mistyped time and a table name that needs quotes, without a run', async () => {
  await sql('create table "PriceList" ()')
  await backUp()
  expect((await cli('restore', 'shop', '--time', '2 minuts ago')).stderr).toContain(`like '20m ago'`)
  expect((await cli('restore', 'shop', '--table', 'PriceList')).stderr).toContain(`--table 'public."PriceList"'`)
})

it('takes the newest backup if only the live table has lost rows', { timeout: 120_000 }, async () => {
  await sql('delete from orders where id > 900')
  const newest = await backUp()
  await sql('delete from orders where id > 100')
  const restored = await answer<RestoreReport>(withConfig(['restore', 'shop', '--table', 'orders']))
  await discard(restored)
  expect(restored.id).toBe(newest)
})

it('selects a dump by time, also offline', { timeout: 120_000 }, async () => {
  const before = await backUp()
  const time = new Date().toISOString()
  const after = await backUp()
  for (const [requested, id] of [
    [time, before],
    [`${time.slice(0, -1).replace('T', ' ')} UTC`, before],
    ['0m ago', after],
  ] as const) {
    const restored = await answer<{ instance: string }>(withConfig(['restore', 'shop', '--time', requested]))
    await discard(restored)
    expect(restored).toMatchObject({ base: id, notes: [expect.stringContaining('is the newest backup at or before')] })
  }
  expect((await restoreOffline('by-time', '--time', time)).stdout).toContain(`restored ${before}`)
})

it('names the columns of a bad migration, and stops defaulting to it after a restore whose backup fails', {
  timeout: 300_000,
}, async () => {
  await sql('analyze')
  const good = await backUp()
  await sql('alter table orders drop note, alter id type bigint; delete from customers; select pg_stat_reset()')
  const bad = await backUp()

  expect((await cli('status')).stdout).toMatch(/(source|customers) shrank/)
  const { stdout: difference } = await cli('point', 'diff', 'shop', good, bad)
  expect(difference).toContain(
    'table public.orders: column id changed from integer to bigint; column note (text) removed',
  )
  expect((await cli('--json', 'point', 'show', 'shop', good)).stdout).not.toContain('marker-of-a-default')
  const { stdout: preview } = await cli('point', 'diff', 'shop', good)
  expect(preview).toContain('column note (text) added')
  expect(preview).toContain('public.customers  (about 0 rows now, 9000 in the backup)')

  const input = { source: 'shop', recoveryPoint: good, inPlace: true, requestedBy: 'bo' } as const
  const confirm = await fetchTargetFingerprint(shop.stack.run, input)
  await repairWithoutBackup('restore', { ...input, confirm, safetyBackup: false })

  expect((await restoreOffline('after-failure')).stdout).toContain(`restored ${good}`)
  expect(await recoverFromKit()).toContain(`shop: restored ${good}`)
  const drill = await cli('drill', 'run', '--scope', 'restore', 'shop')
  expect(drill.stdout).toContain(`the newest recovery point, ${good}`)
  expect((await cli('status')).stdout).not.toMatch(/(source|customers) shrank/)
})
