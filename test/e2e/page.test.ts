/** Tests the main flows of the web UI in a browser, with a real PostgreSQL, Temporal server and worker. */
import type { Browser, Page } from 'playwright-core'
import { afterAll, beforeAll, describe, expect, it } from 'vitest'
import { run } from '../../src/util/process/run.ts'
import { openBrowser, signIn } from '../support/browser.ts'
import { openPageStack, type PageStack } from '../support/page-stack.ts'

let cluster: PageStack['cluster']
let page: PageStack['page']
let tokens: PageStack['tokens']
let close: PageStack['close']
let browser: Browser

beforeAll(async () => {
  ;[{ cluster, page, tokens, close }, browser] = await Promise.all([openPageStack(), openBrowser()])
  await cluster.query(
    `alter table orders add primary key (id); create table lines (id int primary key, order_id int references orders on delete cascade);
     create view totals as select count(*)::int as rows from orders`,
    'shop',
  )
})
afterAll(async () => {
  await browser?.close()
  await close?.()
})

describe('the web UI', () => {
  let op: Page
  const ended = () =>
    op.getByRole('heading', { name: /has succeeded|is incomplete|has failed/ }).waitFor({ timeout: 120_000 })

  it('flags a source without backups, and backs it up and verifies it with one click', async () => {
    op = await signIn(browser, page.url, tokens.op)
    await op.getByText('No backup was ever taken.').waitFor()
    await op.getByRole('button', { name: 'Back up now' }).click()
    await ended()
    await op.getByText(/ stored in .*Verification \(full\): passed/).waitFor()
    await op.getByRole('heading', { name: 'Backup of shop has succeeded' }).waitFor()
    await op.goto('/')
    await op.getByRole('heading', { name: 'The source can be recovered.' }).waitFor()
  })

  it('restores to a new instance that runs and contains the rows', async () => {
    await op.goto('/sources/shop/restore')
    await op.getByRole('button', { name: 'Restore', exact: true }).click()
    await ended()
    const [command] = await op.locator('code:visible', { hasText: 'psql' }).allTextContents()
    const [, connection = ''] = /^psql "(.*)"$/.exec(command ?? '') ?? []
    const { stdout } = await run({ program: 'psql', args: ['-Atc', 'select count(*) from orders', connection] })
    expect(stdout.trim()).toBe('1000')
    await op.goto('/instances')
    await op.getByText('Running', { exact: true }).waitFor()
    await op.getByRole('button', { name: 'Keep' }).click()
    await ended()
    await op.goto('/instances')
    await op.getByText('Kept because op asked for it').waitFor()
    await op.getByText('Discard…').click()
    await op.getByRole('button', { name: 'Yes, discard it' }).click()
    await ended()
  })

  it('restores a dropped table, previews the change and copies the table back', async () => {
    await cluster.query('drop table orders cascade', 'shop')
    await op.goto('/sources/shop/restore')
    await op.getByLabel('Filter 2 tables').fill('ord')
    await op.getByRole('checkbox', { name: 'public.lines' }).waitFor({ state: 'hidden' })
    await op.getByRole('checkbox', { name: 'public.orders Missing 1,000 rows' }).check()
    await op.getByRole('button', { name: 'Restore', exact: true }).click()
    await op.getByText('Show their SQL').click({ timeout: 120_000 })
    await op.locator('pre', { hasText: 'CREATE VIEW public.totals' }).waitFor()
    await op.getByRole('button', { name: 'Copy back' }).click()
    await op.getByRole('button', { name: 'Yes, copy it back' }).click({ timeout: 60_000 })
    await op.getByText('The copy-back created public.orders with 1000 rows').waitFor({ timeout: 120_000 })
    await op.getByRole('heading', { name: /has succeeded/ }).waitFor()
    const restored = `select rows, convalidated from totals, pg_constraint where contype = 'f'`
    expect(await cluster.query(restored, 'shop')).toEqual([{ rows: 1000, convalidated: true }])
    await op.getByText('The restored instance was removed').waitFor()
  })

  it('restores in place after confirmation', async () => {
    await cluster.query('delete from orders', 'shop')
    await op.goto('/sources/shop/restore')
    await op.getByRole('radio', { name: /^In place/ }).check()
    await op.getByRole('button', { name: 'Restore', exact: true }).click()
    await op.getByRole('button', { name: 'Yes, replace it' }).click({ timeout: 60_000 })
    await op.getByLabel('Result').getByText('Details').click({ timeout: 120_000 })
    await op.getByText(/^safety backup \d/).waitFor()
    expect(await cluster.query('select count(*)::int as rows from orders', 'shop')).toEqual([{ rows: 1000 }])
  })

  it('shows a viewer CLI commands instead of buttons', async () => {
    const vi = await signIn(browser, page.url, tokens.vi)
    await vi.goto('/sources/shop')
    await vi.getByText('holdfast backup shop', { exact: true }).waitFor()
    expect(await vi.getByRole('button', { name: 'Back up now' }).count()).toBe(0)
  })
})
