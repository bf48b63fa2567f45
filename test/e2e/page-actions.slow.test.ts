/**
 * Tests the maintenance actions of the page and the commands for kept databases, with a real PostgreSQL server,
 * Temporal and a worker.
 */
import { mkdir, writeFile } from 'node:fs/promises'
import { join } from 'node:path'
import type { Page } from 'playwright-core'
import { afterAll, beforeAll, describe, expect, it, onTestFinished } from 'vitest'
import { createCleanup } from '../../scripts/quickstart/stack.ts'
import { fetchTargetFingerprint } from '../../scripts/sources/restore-scenario.ts'
import type { SampleSource } from '../../scripts/sources/sample.ts'
import { createCluster } from '../../scripts/toolbox/postgres.ts'
import { loadConfig } from '../../src/config/load.ts'
import { connect, queryColumn } from '../../src/postgres/connection/client.ts'
import { startWebServer } from '../../src/web/listen.ts'
import { createToken } from '../../src/web/tokens.ts'
import { reconcileSchedules } from '../../src/temporal/schedules.ts'
import { openServices } from '../../workers/services.ts'
import { expectAccessible, openBrowser, signIn } from '../support/browser.ts'
import { holdfast } from '../support/cli.ts'
import { type HttpReceiver, startHttpReceiver } from '../support/receivers.ts'
import { openSourceStack, type SourceStack } from '../support/source-stack.ts'

const cleanup = createCleanup()
let cluster: Awaited<ReturnType<typeof createCluster>>
let stack: SourceStack
let hook: HttpReceiver
let tab: Page

beforeAll(async () => {
  cluster = await createCluster({ dbname: 'shop' })
  cleanup.add(() => cluster.destroy())
  hook = await startHttpReceiver()
  cleanup.add(() => hook.close())
  await cluster.query(
    `create role app login password 'secret-1'; create role guest login password 'secret-2'; alter database shop owner to app`,
  )
  await cluster.query('create table orders as select 7 as n', 'shop')
  const connection = cluster.connection('shop')
  const open = (config: object) => async () =>
    ({ driver: 'postgres-logical', config, env: {}, close: async () => {} }) as SampleSource
  const sections = {
    notifications: { allowPrivateAddresses: true, channels: { hook: { type: 'webhook', url: hook.url } } },
    drills: { monthly: { scope: 'restore', source: 'shop' } },
  }
  const shop = open({
    connection,
    restore: { connection: 'user=app password=secret-1' },
    schedules: { logical: { calendar: 'monthly 1 04:05' } },
  })
  stack = await openSourceStack({ shop, other: open({ connection: cluster.connection('postgres') }) }, { sections })
  cleanup.add(() => stack.close())
  const config = await loadConfig(stack.configFile)
  await mkdir(config.access.credentialsDir)
  await writeFile(join(config.access.credentialsDir, 'shop'), connection)
  await writeFile(join(config.access.credentialsDir, 'shop.guest'), 'user=guest password=secret-2')
  await reconcileSchedules(
    stack.client,
    { ...config, notifications: { ...config.notifications, channels: {} } },
    { dryRun: false },
  )
  const token = await createToken(config.access.tokensFile, { name: 'ana', role: 'admin' })
  await stack.run('backup', { source: 'shop', verify: 'full' })
  const page = await startWebServer({ services: openServices(config), config, port: 0 })
  cleanup.add(() => page.stop())
  const browser = await openBrowser()
  cleanup.add(() => browser.close())
  tab = await signIn(browser, page.url, token)
}, 300_000)
afterAll(() => cleanup.end())

const click = (name: string) => tab.getByRole('button', { name, exact: true }).first().click()
const readMain = () => tab.locator('main').textContent()

it('shows a backup and its verification as one row', async () => {
  await tab.goto('/runs?source=shop')
  expect(await tab.locator('tbody td:first-child').allInnerTexts()).toEqual([
    expect.stringMatching(/^Backup of shop.*Verification/s),
  ])
})

it('pauses and resumes a schedule, and names who paused it', async () => {
  const isPaused = async () => (await stack.client.schedule.getHandle('holdfast/shop/logical').describe()).state.paused
  await tab.goto('/sources/shop')
  await click('Pause')
  await tab.getByRole('textbox', { name: 'Reason' }).fill('new disk')
  await click('Pause the schedule')
  await tab.getByText('Paused by ana: new disk').waitFor()
  expect(await isPaused()).toBe(true)
  await click('Resume')
  await tab.getByText('Paused by ana').waitFor({ state: 'detached' })
  expect(await isPaused()).toBe(false)
})

it('runs the checks of doctor, and reports whether a test message was accepted', async () => {
  await tab.goto('/diagnostics')
  await click('Run the checks')
  await tab.getByText(/\d+ of \d+ checks need attention/).waitFor()
  expect(await readMain()).toContain('the configuration contains a secret')
  await expectAccessible(tab)
  await click('Send a test message')
  await tab.getByText('hook accepted the test message').waitFor()
  expect(JSON.stringify(hook.received)).toContain('Holdfast test message')
  hook.answer = { status: 403 }
  await click('Send a test message')
  await tab.getByText('The test message to hook failed').waitFor()
})

it('runs a drill, and shows the yearly report', async () => {
  await tab.goto('/')
  await click('Run a drill')
  await click('Start the drill')
  await tab.getByRole('heading', { name: /Drill.* has succeeded/ }).waitFor({ timeout: 120_000 })
  await tab.goto('/reports')
  await tab.getByRole('link', { name: 'Yearly report' }).click()
  await tab.getByText('1 backup completed').waitFor()
  await expectAccessible(tab)
  const download = await tab.request.get(`${await tab.getByRole('link', { name: 'JSON' }).getAttribute('href')}`)
  const { since, until } = await download.json()
  expect(Math.ceil((Date.parse(until) - Date.parse(since)) / 86_400_000)).toBe(365)
})

describe('a kept database', () => {
  const LOOKALIKE = 'shop_pre_restore_20200101_000000'
  let database: string
  const listDatabases = () =>
    queryColumn(cluster.connection('shop'), `select datname::text from pg_database where datname ~ '^shop'`)
  const drop = (...args: string[]) =>
    holdfast(['--config', stack.configFile, 'instance', 'discard', '--kept-database', ...args])
  beforeAll(async () => {
    const input = {
      source: 'shop',
      recoveryPoint: 'latest',
      inPlace: true,
      requestedBy: 'bo',
      credentials: '${file:shop}',
    } as const
    const confirm = await fetchTargetFingerprint(stack.run, input)
    database = (await stack.run('restore', { ...input, confirm, safetyBackup: false })).keptAs ?? ''
    await cluster.query(`create database ${LOOKALIKE} owner app`)
  }, 120_000)

  it('is listed, unlike a database with a similar name', async () => {
    const { stdout } = await holdfast([
      '--config',
      stack.configFile,
      'instance',
      'list',
      '--kept-databases',
      'shop',
      '--json',
    ])
    expect(JSON.parse(stdout).databases).toMatchObject([{ name: database, owner: 'app' }])
  })

  it('is the only kind of database that can be dropped, and only through its own source', async () => {
    for (const [source = '', name = ''] of [
      ['shop', 'shop'],
      ['shop', LOOKALIKE],
      ['other', database],
    ])
      expect((await drop(source, name, '--confirm', name)).stderr).toContain(`no recorded restore of ${source} kept it`)
    expect(await listDatabases()).toHaveLength(3)
  })

  it('stays without a matching confirmation, without the rights of its owner, and while it is in use', async () => {
    const preview = await drop('shop', database)
    const fingerprint = /Fingerprint: (\S+)/.exec(preview.stdout)?.[1] ?? ''
    expect(preview).toMatchObject({ code: 9, stdout: expect.stringContaining(`Drop the database ${database}`) })
    expect((await drop('shop', database, '--confirm', 'yes')).stderr).toContain(
      'the confirmation names another database',
    )
    const asGuest = await drop('shop', database, '--confirm', fingerprint, '--credentials', '${file:shop.guest}')
    expect(asGuest.stderr).toContain('lacks the rights of its owner, app')
    await cluster.query(`alter database ${database} allow_connections true`)
    const session = await connect(cluster.connection(database))
    onTestFinished(() => session.end())
    expect((await drop('shop', database, '--confirm', fingerprint)).stderr).toContain(
      'is being accessed by other users',
    )
    expect(await listDatabases()).toContain(database)
  })

  it('is dropped from the page by an owner who is not a superuser, after a confirmation that names it', async () => {
    await tab.goto('/sources/shop')
    await tab.getByRole('link', { name: 'Old databases, kept after a restore' }).click()
    await click('Drop…')
    await tab.getByText(`Drop the database ${database}`).waitFor()
    await click('Yes, drop it')
    await tab.getByText(`The database ${database} was dropped`).waitFor()
    expect((await listDatabases()).sort()).toEqual(['shop', LOOKALIKE])
    await tab.goto('/audit')
    expect(await tab.locator('tbody tr').first().textContent()).toMatch(
      new RegExp(`${database}.*Succeeded.*confirm: ana.*Valid`, 's'),
    )
  })
})
