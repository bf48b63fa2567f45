/** Tests how the command line and the page show mistakes that leave most rows of a table in place. */
import type { Page } from 'playwright-core'
import { afterAll, beforeAll, expect, it } from 'vitest'
import { createCleanup } from '../../scripts/quickstart/stack.ts'
import { expectAccessible, openBrowser, signIn } from '../support/browser.ts'
import { holdfast } from '../support/cli.ts'
import { openPageStack } from '../support/page-stack.ts'

const cleanup = createCleanup()
let shop: Awaited<ReturnType<typeof openPageStack>>
let tab: Page
let good: string

const write = (sql: string) => shop.cluster.query(`${sql}; select pg_stat_force_next_flush()`, 'shop')
const backUp = async () => (await shop.stack.run('backup', { source: 'shop' })).id
const cli = async (...args: string[]) => (await holdfast(['--config', shop.stack.configFile, ...args])).stdout

beforeAll(async () => {
  shop = await openPageStack()
  cleanup.add(() => shop.close())
  const browser = await openBrowser()
  cleanup.add(() => browser.close())
  tab = await signIn(browser, shop.page.url, shop.tokens.op)
  await write(`create table contacts (id serial primary key, user_id int);
    insert into contacts (user_id) select i % 50 from generate_series(1, 3100) i;
    create table records as select i as id, md5(i::text) as content from generate_series(1, 2041) i`)
  good = await backUp()
  await write(`delete from contacts where user_id = 7; insert into contacts (user_id) select 1 from generate_series(1, 70);
    update records set content = '192.0.2.99'; delete from orders where id <= 400`)
  await backUp()
  await backUp()
}, 300_000)
afterAll(() => cleanup.end())

it('shows the writes in the history, and advises on their repair', async () => {
  const history = await cli('point', 'history', 'shop', 'contacts')
  expect(history).toMatch(/3,108 +70 +0 +62 +unusually many rows deleted/)
  expect(history).toContain(`holdfast restore shop ${good} --table public.contacts`)
  const advice = 'holdfast restore shop --table public.records --revert COLUMN'
  expect(await cli('point', 'history', 'shop', 'records')).toContain(advice)
  expect(await cli('status')).toContain(advice)

  await tab.goto('/sources/shop/tables?table=records')
  await tab.getByRole('row', { name: /unusually many rows updated/ }).waitFor()
  await expectAccessible(tab)
})

it('opens the form for a revert, which shows a recovery point only if it will restore it', async () => {
  await tab.goto('/sources/shop')
  await tab.getByRole('link', { name: 'About 400 rows deleted, of 1,000' }).waitFor()
  await expectAccessible(tab)
  await tab.getByRole('link', { name: 'About 2,041 rows updated' }).click()
  await tab.getByText('The columns of public.records are: content, id.').waitFor()
  expect(await tab.getByRole('checkbox', { name: /public.records About 2,041/ }).isChecked()).toBe(true)
  expect(await tab.getByLabel('Only rows that match').count(), 'an operator may not download').toBe(0)
  await expectAccessible(tab)

  const parts = [tab.getByText('Chosen for the tables'), tab.getByText('ID', { exact: true })]
  const listVisible = () => Promise.all(parts.map((part) => part.isVisible()))
  expect(await listVisible()).toEqual([true, false])
  await tab.getByRole('radio', { name: /^To a new instance/ }).check()
  expect(await listVisible()).toEqual([false, true])
})

it('repairs a deletion from its link, which ends only that mark', { timeout: 300_000 }, async () => {
  await tab.goto('/sources/shop')
  await tab.getByRole('link', { name: 'About 62 rows deleted' }).click()
  await tab.getByText(good).waitFor()
  await tab.getByRole('button', { name: 'Restore', exact: true }).click()
  await tab.getByRole('button', { name: 'Copy back to the live database' }).click({ timeout: 120_000 })
  await tab.getByRole('button', { name: 'Yes, copy it back' }).click({ timeout: 120_000 })
  await tab.getByRole('heading', { name: /has succeeded/ }).waitFor({ timeout: 120_000 })
  expect(await shop.cluster.query('select from contacts where user_id = 7', 'shop')).toHaveLength(62)
  expect((await cli('status')).match(/\S+ were \w+/g)).toEqual([
    'public.orders were deleted',
    'public.records were updated',
  ])
})
