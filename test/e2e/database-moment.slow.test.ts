/** Restores one database to a time between its dumps, from the streamed WAL of its server. The tests build on each other. */
import { afterAll, beforeAll, describe, expect, it, onTestFinished } from 'vitest'
import { type Cluster, createCluster } from '../../scripts/toolbox/postgres.ts'
import { queryColumn } from '../../src/postgres/connection/client.ts'
import { openBrowser } from '../support/browser.ts'
import { type ContinuousInstallation, openContinuous } from '../support/continuous.ts'
import { formatLocalTime } from '../../src/core/format.ts'

let site: ContinuousInstallation
let staging: Cluster
let time: string

const sql = (text: string, database = 'orders') => site.cluster.query(text, database)
const listIds = (cluster = site.cluster, database = 'orders') =>
  queryColumn(cluster.connection(database), 'select id from public.invoices order by id')
const restore = (...args: string[]) => site.cli('restore', 'orders', ...args)
const runPrinted = (text: string, label: string, ...more: string[]) =>
  site.cli(...(new RegExp(`${label}: holdfast (.*)`).exec(text)?.[1]?.split(' ') ?? [text]), ...more)

beforeAll(async () => {
  site = await openContinuous()
  staging = await createCluster()
  await sql('create database billing')
  await sql('create unlogged table sessions as select 1 as id')
  await sql('create table noise (id int); create table invoices (id int)', 'billing')
  await site.install((config) => {
    config.sources['all-databases'].allDatabases.settings = { billing: { excludeTables: ['public.noise'] } }
    config.servers = { staging: { connection: staging.connection() } }
  })
  await sql('insert into invoices values (1), (2)')
  await sql('insert into invoices values (7)', 'billing')
  time = String((await sql(`select to_json(clock_timestamp()) #>> '{}' as now`))[0]?.['now'])
  await sql('delete from invoices where id = 2; insert into invoices values (3)')
  await sql('create table later as select 1 as id', 'billing')
}, 400_000)
afterAll(async () => {
  await site?.discardInstances('orders').finally(site.close)
  await staging?.destroy()
})

describe('restore --time of a dump source', { timeout: 400_000 }, () => {
  it('brings back a row that no dump has, and does not make that moment the default', async () => {
    const { stdout } = await restore('--table', 'public.invoices', '--time', time)
    expect(stdout).toContain('recovered from the WAL')
    expect(JSON.parse((await restore('--json')).stdout).id).toMatch(/_initial$/)
    expect(await runPrinted(stdout, 'to copy back', '--yes')).toMatchObject({ code: 0 })
    expect(await listIds()).toEqual([1, 2, 3])
  })

  it('copies the moment to a server, without the excluded table', async () => {
    await site.cli('restore', 'billing', '--time', time, '--server', 'staging', '--into', 'copy')
    expect(await listIds(staging, 'copy')).toEqual([7])
    expect(await staging.query(`select from pg_class where relname = 'noise'`, 'copy')).toEqual([])
  })

  it('replaces only this database, and only after the loss of unlogged rows was accepted', async () => {
    const [row] = await sql(
      `select system_identifier || '/orders/' || oid as f from pg_control_system(), pg_database where datname = 'orders'`,
    )
    const { stderr } = await restore('--time', time, '--in-place', '--confirm', String(row?.['f']))
    expect(stderr).toMatch(/would empty public.sessions.*use the dump: holdfast restore orders \w+_initial/s)
    expect(await listIds()).toEqual([1, 2, 3])

    const accepted = await runPrinted(stderr, 'to accept that')
    expect(await listIds(), accepted.stderr).toEqual([1, 2])
    expect(await sql('table later', 'billing')).toHaveLength(1)
    // The backup after the copy-back is older than the recovered dump, but newer than its data.
    expect((await site.cli('point', 'list', 'orders')).stdout).toMatch(/post_restore, .*replaced/)
  })

  it('offers the window on the page, whose preview names the unlogged table', async () => {
    const browser = await openBrowser()
    onTestFinished(() => browser.close())
    const page = await browser.newPage()
    const link = /http\S+/.exec((await site.cli('sign-in')).stdout)?.[0] ?? ''
    await page.request.post(new URL('/sign-in/link', link).href, {
      form: Object.fromEntries(new URL(link).searchParams),
    })
    await page.goto(new URL('/sources/orders/restore?time', link).href)
    await page.getByLabel('Target time').fill(formatLocalTime(Date.now(), 'seconds'))
    await page.getByText('In place', { exact: true }).click()
    await page.getByRole('button', { name: 'Restore to this time' }).click()
    await page.getByText('ALL ROWS of the unlogged tables public.sessions').waitFor({ timeout: 180_000 })
  })

  it('recovers up to the last streamed commit after the server was lost, with a warning', async () => {
    await sql('insert into invoices values (4)')
    await site.catchUp()
    await site.cluster.destroy()
    const { code, stdout } = await restore('--time', new Date().toISOString(), '--server', 'staging', '--into', 'last')
    expect([code, stdout]).toEqual([3, expect.stringContaining('leads only to')])
    expect(await listIds(staging, 'last')).toEqual([1, 2, 4])
  })

  it('backs up an empty server that has taken its place, and still recovers the last commit of the lost one', async () => {
    const replacement = await createCluster({ port: site.cluster.port, settings: { max_slot_wal_keep_size: '1GB' } })
    onTestFinished(() => replacement.destroy())
    await replacement.query('create role backup login superuser')
    await expect
      .poll(site.readStatus, { timeout: 180_000, interval: 2_000 })
      .toMatchObject({ window: { windows: [{}, {}] } })
    await restore('--time', new Date().toISOString(), '--server', 'staging', '--into', 'again')
    expect(await listIds(staging, 'again')).toEqual([1, 2, 4])
  })
})
