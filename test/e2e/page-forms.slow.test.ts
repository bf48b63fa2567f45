/**
 * Submits every form of the web UI in a browser, and checks its effect. The last test fails if a form was not
 * submitted, so the tests of this file run in order and together. Sources are real. Failovers and WAL replay are real
 * workflows with fake activities.
 */
import { mkdir, writeFile } from 'node:fs/promises'
import { join } from 'node:path'
import type { Browser, Locator, Page } from 'playwright-core'
import { afterAll, beforeAll, describe, expect, it, onTestFinished } from 'vitest'
import { createCleanup } from '../../scripts/quickstart/stack.ts'
import type { SamplePage } from '../../scripts/sample-page.ts'
import type { SampleSource } from '../../scripts/sources/sample.ts'
import { createCluster } from '../../scripts/toolbox/postgres.ts'
import { loadConfig } from '../../src/config/load.ts'
import type { Config } from '../../src/config/schema.ts'
import type { FailoverPlan } from '../../src/contract/failover.ts'
import { startRun } from '../../src/temporal/runs/control.ts'
import { reconcileSchedules } from '../../src/temporal/schedules.ts'
import { openBrowser } from '../support/browser.ts'
import { listUntestedForms, submitForm } from '../support/form-coverage.ts'
import { type HttpReceiver, startHttpReceiver } from '../support/receivers.ts'
import { openSourceStack, type SourceStack } from '../support/source-stack.ts'
import { switchingGroupFakes } from '../support/workflows/drill.ts'
import { failoverGroupFakes } from '../support/workflows/pair.ts'
import { createGate, nonRetryableFailure, sourceFakes } from '../support/workflows/source.ts'
import { type Fakes, openStage, type Stage } from '../support/workflows/stage.ts'
import { formatLocalTime } from '../../src/core/format.ts'

// These imports are dynamic, so that form-coverage.ts can mark the forms.
const { openSamplePage, ORDERS_CONFIG } = await import('../../scripts/sample-page.ts')
const { SAMPLE_INSTALLATIONS } = await import('../../scripts/samples/installations.ts')
const { SAMPLE_PAGES } = await import('../../scripts/samples/run-pages.ts')
const { serveInstallation } = await import('../../scripts/samples/serve-installation.ts')
const { startWebServer } = await import('../../src/web/listen.ts')
const { UPDATE_BUTTONS } = await import('../../src/web/pages/run-decision.ts')
const { createSignInLink } = await import('../../src/web/sessions.ts')
const { createToken } = await import('../../src/web/tokens.ts')
const { openServices } = await import('../../workers/services.ts')
const { servePagesWithWal } = await import('../support/undo.ts')
const { openStandbyLab } = await import('../support/warm-standby.ts')

let browser: Browser
let tab: Page
beforeAll(async () => {
  browser = await openBrowser()
})
afterAll(() => browser?.close())

const submit = (label: string, within?: Locator) => submitForm(tab, label, within)
const see = (text: string | RegExp) => tab.getByText(text).filter({ visible: true }).first().waitFor()
const open = (label: string) => tab.getByRole('button', { name: label, exact: true }).first().click()
const fillReason = (reason = 'a test') => tab.getByRole('textbox', { name: 'Reason' }).first().fill(reason)
const choose = (name: RegExp) => tab.getByRole('radio', { name }).check()

async function signInAs(baseURL: string, token: string): Promise<Page> {
  const page = await browser.newPage({ baseURL })
  page.setDefaultTimeout(45_000)
  await page.goto('/sign-in')
  await page.getByLabel('Token').fill(token)
  await submitForm(page, 'Sign in')
  await page.getByRole('button', { name: 'Sign out' }).waitFor()
  return page
}

describe('with a real source', () => {
  const cleanup = createCleanup()
  let cluster: Awaited<ReturnType<typeof createCluster>>
  let stack: SourceStack
  let config: Config
  let hook: HttpReceiver
  let url: string
  const count = async (from: string, database = 'shop') =>
    (await cluster.query(`select count(*)::int from ${from}`, database))[0]?.['count']

  beforeAll(async () => {
    cluster = await createCluster({ dbname: 'shop' })
    cleanup.add(() => cluster.destroy())
    hook = await startHttpReceiver()
    cleanup.add(() => hook.close())
    await cluster.query(
      `create table orders (id int primary key); insert into orders select generate_series(1, 100);
       create table lines (id int primary key references orders on delete cascade); insert into lines select id from orders;
       create view totals as select count(*) from orders`,
      'shop',
    )
    const source = { connection: cluster.connection('shop'), schedules: { logical: { calendar: 'monthly 1 04:05' } } }
    const shop = async () =>
      ({ driver: 'postgres-logical', config: source as object, env: {}, close: async () => {} }) as SampleSource
    const sections = {
      notifications: { allowPrivateAddresses: true, channels: { hook: { type: 'webhook', url: hook.url } } },
      drills: { monthly: { scope: 'restore', source: 'shop' } },
      servers: { staging: { connection: cluster.connection('postgres') } },
    }
    stack = await openSourceStack({ shop }, { sections })
    cleanup.add(() => stack.close())
    config = await loadConfig(stack.configFile)
    await mkdir(config.access.credentialsDir)
    await writeFile(join(config.access.credentialsDir, 'shop'), source.connection)
    await reconcileSchedules(
      stack.client,
      { ...config, notifications: { ...config.notifications, channels: {} } },
      { dryRun: false },
    )
    const token = await createToken(config.access.tokensFile, { name: 'ana', role: 'admin' })
    const server = await startWebServer({ services: openServices(config), config, port: 0 })
    cleanup.add(() => server.stop())
    url = server.url
    tab = await signInAs(url, token)
  })
  afterAll(() => tab?.close().finally(() => cleanup.end()))

  it('backs up and verifies', async () => {
    await submit('Back up now')
    await see(/ stored in .*Verification \(\w+\): passed/)
    await tab.goto('/sources/shop')
    await open('More')
    await submit('Verify')
    await see(/ (\d+) of \1 checks passed/)
    await tab.goto('/sources/shop')
    await submit('Back up now', tab.locator('.page-heading'))
    await see(/^Recovery point .* stored in /)
  })

  it.each(['/sources/shop', '/'])('runs a drill from %s', async (path) => {
    await tab.goto(path)
    await open('Run a drill')
    await submit('Start the drill')
    await see(/^Drill.* has succeeded/)
  })

  it('holds and releases a recovery point', async () => {
    for (const [label, result] of [
      ['Hold', 'is on hold.'],
      ['Release', 'is released.'],
    ] as const) {
      await tab.goto('/sources/shop')
      await open('More')
      await open(label)
      await fillReason()
      await submit(`${label} the recovery point`)
      await see(result)
    }
  })

  it('pauses and resumes a schedule', async () => {
    const isPaused = async () =>
      (await stack.client.schedule.getHandle('holdfast/shop/logical').describe()).state.paused
    await tab.goto('/sources/shop')
    await open('Pause')
    await fillReason()
    await submit('Pause the schedule')
    expect(await isPaused()).toBe(true)
    await submit('Resume')
    expect(await isPaused()).toBe(false)
  })

  it('downloads a recovery point', async () => {
    await tab.goto('/sources/shop')
    await open('More')
    await tab.getByRole('link', { name: 'Download' }).first().click()
    const [download] = await Promise.all([tab.waitForEvent('download'), submit('Download ZIP file')])
    expect([download.suggestedFilename(), await download.failure()]).toEqual([
      expect.stringMatching(/^shop-.*\.zip$/),
      null,
    ])
  })

  it('restores to a new instance, keeps it and discards it', async () => {
    await tab.goto('/sources/shop/restore')
    await submit('Restore')
    await see('Restore of shop to a new instance has succeeded')
    await submit('Keep')
    await see('no longer expires.')
    await tab.goto('/instances')
    await tab.getByText('Discard…').click()
    await submit('Yes, discard it')
    await see('was removed.')
    await tab.goto('/instances')
    await see('No restored instances were found')
  })

  it('restores to a server, under a name that looks like a value', async () => {
    await tab.goto('/sources/shop/restore')
    await choose(/^To a server/)
    await tab.getByLabel('Database', { exact: true }).fill('true')
    await submit('Restore')
    await see(/^Restored .* to true on staging\.$/)
    expect(await count('orders', 'true')).toBe(100)
  })

  it('explains a refusal, and returns to the form with its entries', async () => {
    await tab.goto('/sources/shop/restore')
    await choose(/^Some tables/)
    await fillReason('typed before')
    await expect(submit('Restore')).rejects.toThrow('No table is selected')
    await tab.getByRole('link', { name: 'Back to the form' }).click()
    await expect.poll(() => tab.getByLabel('Reason').inputValue()).toBe('typed before')
  })

  it('restores a table, and copies it back, and then the rows that were lost by cascade', async () => {
    await cluster.query('delete from orders where id > 90', 'shop')
    await tab.goto('/sources/shop/restore')
    await choose(/^Some tables/)
    await tab.getByRole('checkbox', { name: 'public.orders' }).check()
    await submit('Restore')
    await see('Restore of table public.orders of shop is ready to be copied back')
    const restoreUrl = tab.url()

    await tab.getByText('Or copy all rows').click()
    await tab.getByLabel('New table').fill('orders_before')
    await submit('Create the new table')
    await see('The copy-back created')
    expect(await count('orders_before')).toBe(100)

    await tab.goto(restoreUrl)
    await tab.getByLabel('write the repair as a script').check()
    await submit('Copy back to the live database')
    await submit('Download the script')

    await tab.goto(restoreUrl)
    await submit('Start and keep')
    await see('no longer expires.')
    await tab.goto(restoreUrl)
    await tab.getByRole('checkbox', { name: /^public.lines/ }).uncheck()
    await submit('Copy back to the live database')
    await submit('Yes, copy it back')
    await see('inserted 10 missing rows into public.orders')
    expect([await count('orders'), await count('lines')]).toEqual([100, 90])

    await submit('Copy back these tables too')
    await submit('Yes, copy it back')
    await see('inserted 10 missing rows into public.lines')
    expect(await count('lines')).toBe(100)
    await submit('Discard')
    await see('was removed.')
  })

  it('copies a row of a large table back without triggers, and restores all its rows on request', async () => {
    await cluster.query(
      `create table pages (id int primary key, body text); insert into pages select generate_series(1, 50), repeat('.', 100000);
       create function skip() returns trigger language plpgsql as 'begin return null; end';
       create trigger skip before insert on pages for each row execute function skip()`,
      'shop',
    )
    await stack.run('backup', { source: 'shop' })
    await cluster.query('delete from pages where id = 1', 'shop')
    await tab.goto('/sources/shop/restore?table=public.pages')
    await submit('Restore')
    await tab.getByLabel('Do not fire these triggers').check()
    const restoreUrl = tab.url()
    await submit('Copy back to the live database')
    await submit('Yes, copy it back')
    await see('inserted 1 missing row into public.pages')

    await tab.goto(restoreUrl)
    await tab.getByText('Or copy all rows').click()
    await submit('Restore all rows first')
    await see('There is nothing to copy back')
    expect(await tab.getByText('Loaded only in part').count()).toBe(0)
  })

  it('copies back a dropped table, and then its view', async () => {
    await cluster.query('drop table orders cascade', 'shop')
    await tab.goto('/sources/shop/restore')
    await tab.getByRole('checkbox', { name: 'public.orders Missing' }).check()
    await submit('Restore')
    await tab.getByRole('checkbox', { name: /^Recreate/ }).uncheck()
    await submit('Copy back to the live database')
    await submit('Yes, copy it back')
    await submit('Recreate them')
    await submit('Yes, copy it back')
    await see(/^The copy-back created the .*view public.totals/)
    expect(await count('totals')).toBe(1)
  })

  it('restores in place after a wrong login, and drops the kept database', async () => {
    await cluster.query('delete from orders', 'shop')
    await tab.goto('/sources/shop/restore')
    await choose(/^In place/)
    await tab.getByText('Use a privileged login').click()
    await tab.getByLabel('Secret reference').fill('${file:missing}')
    await submit('Restore')
    await see('In-place restore of shop has failed')
    await tab.getByLabel('Secret reference').fill('${file:shop}')
    await submit('Try again with this login')
    await submit('Yes, replace it')
    await see(/^Restored .* in place\.$/)
    expect(await count('orders')).toBe(100)

    const kept = `pg_database where datname ~ 'pre_restore'`
    for (const [label, result, remaining] of [
      ['No, cancel the request', 'was cancelled', 1],
      ['Yes, drop it', 'was dropped.', 0],
    ] as const) {
      await tab.goto('/sources/shop/kept-databases')
      await submit('Drop…')
      await submit(label)
      await see(result)
      expect(await count(kept)).toBe(remaining)
    }
  })

  it('filters the runs, in which each kind of restore has its own name', async () => {
    await tab.goto('/runs')
    await tab.getByLabel('Type').selectOption('restore')
    await submit('Filter')
    await tab.getByRole('link', { name: 'Clear' }).waitFor()
    const names = [
      'In-place restore of shop',
      'Restore of shop to server staging',
      'Restore of table public.orders of shop',
    ]
    expect(await tab.locator('tbody td:first-child').allInnerTexts()).toEqual(expect.arrayContaining(names))
    expect(await tab.locator('tbody').textContent()).not.toContain('Drill')
    for (const path of ['/reports', '/audit']) {
      const texts = await Array.fromAsync([1, 2], (page) =>
        tab.goto(`${path}?page=${page}`).then(() => tab.textContent('main')),
      )
      for (const name of names) expect(texts.join(), path).toContain(name)
    }
  })

  it('changes the period of the yearly report', async () => {
    await tab.goto('/yearly-report')
    await tab.getByLabel('From', { exact: true }).fill('2020-01-01')
    await tab.getByLabel('To', { exact: true }).fill('2020-02-01')
    await submit('Filter')
    await see('None ran in the period')
  })

  it('runs the diagnostics', async () => {
    await tab.goto('/diagnostics')
    await submit('Run the checks')
    await see(/\d+ checks/)
    await submit('Send a test message')
    expect(JSON.stringify(hook.received)).toContain('Holdfast test message')
  })

  it('verifies a recovery point of a retired source', async () => {
    const retired = { ...config, sources: {}, drills: {} }
    const server = await startWebServer({ services: openServices(retired), config: retired, port: 0 })
    cleanup.add(() => server.stop())
    const page = await signInAs(
      server.url,
      await createToken(config.access.tokensFile, { name: 'cy', role: 'operator' }),
    )
    await page.goto('/sources/shop')
    await page.getByText('Retired', { exact: true }).waitFor()
    await page.getByRole('button', { name: 'More' }).first().click()
    await submitForm(page, 'Verify')
    await page.getByText(/ (\d+) of \1 checks passed/).waitFor()
    await page.close()
  })

  it('signs out, and signs in with a link', async () => {
    await submit('Sign out')
    await tab.getByRole('heading', { name: 'Sign in' }).waitFor()
    await tab.goto((await createSignInLink(config.access, { name: 'bo', pageUrl: url })).url)
    await submit('Sign in as bo')
    await see('bo, admin')
  })
})

it('verifies the first backup of a source, and promotes its warm standby', async () => {
  const cleanup = createCleanup()
  onTestFinished(() => cleanup.end())
  const lab = await openStandbyLab({ sources: { shop: {} } })
  cleanup.add(() => lab.close())
  await lab.write('shop', 'create table orders as select generate_series(1, 100) as id')
  await lab.backUp('shop')
  const config = await loadConfig(lab.stack.configFile)
  const server = await startWebServer({ services: openServices(config), config, port: 0 })
  cleanup.add(() => server.stop())
  tab = await signInAs(server.url, await createToken(config.access.tokensFile, { name: 'ana', role: 'admin' }))
  cleanup.add(() => tab.close())

  await tab.goto('/sources/shop')
  await submit('Verify now')
  await see(/ (\d+) of \1 checks passed/)
  await tab.goto('/sources/shop')
  await submit('Promote the standby…')
  await submit('Yes, promote it')
  await see(/^Promoted .*shop.*, with the data of /)
  expect(await lab.compare('shop')).toEqual([])
})

it('filters many sources', async () => {
  const page = await serveInstallation(SAMPLE_INSTALLATIONS.large)
  try {
    tab = await signInAs(await page.server.listen({ port: 0, host: '127.0.0.1' }), await page.token('ana', 'admin'))
    await tab.getByLabel('Search').fill('no such source')
    await submit('Filter')
    await see('No source matches the filter')
  } finally {
    await tab.close().finally(() => page.close())
  }
})

describe('with fake activities', () => {
  const NO_APPROVAL = { approvals: { count: 0, withinMs: 1 } }
  let stage: Stage
  let page: SamplePage
  let url: string
  let secondToken: string
  const fail = (code: string) => () => Promise.reject(nonRetryableFailure(code, 'it went wrong'))

  beforeAll(async () => {
    stage = await openStage()
    const observe = () => ({ groups: [{ group: 'shop', command: '' }] })
    page = await openSamplePage(observe, { config: ORDERS_CONFIG, client: async () => stage.client })
    page.config.failoverGroups['shop'] = { sites: {} } as never
    page.server.get('/restore-time', { config: { effect: 'reads' } }, ({ person }, reply) =>
      reply.type('text/html').send(SAMPLE_PAGES['restore-time']?.({ person, once: new Date().toISOString() })),
    )
    url = await page.server.listen({ port: 0, host: '127.0.0.1' })
    secondToken = await page.token('cy', 'approver')
    tab = await signInAs(url, await page.token('bo', 'admin'))
  })
  afterAll(async () => {
    await tab?.close()
    await page?.close()
    await stage?.close()
  })

  it.each([
    [/^To a new instance/, []],
    [/^Some tables/, ['public.invoices']],
  ])('restores to a time with the choice %s', async (choice, tables) => {
    await stage.play(sourceFakes(), async () => {
      await tab.goto('/restore-time')
      await tab.getByLabel('Target time').fill(formatLocalTime(new Date('2026-03-10T09:00:30').getTime(), 'seconds'))
      await choose(choice)
      for (const name of tables) await tab.getByRole('checkbox', { name }).check()
      await submit('Restore to this time')
      await see(/^Point-in-time recovery .*to 10 Mar 2026, 09:00:30 \S+ has succeeded/)
      for (const name of tables) await see(`of table ${name} of orders`)
    })
  })

  it('asks again after a request has expired', async () => {
    await stage.play(sourceFakes(), async () => {
      const input = {
        source: 'orders',
        recoveryPoint: 'latest',
        inPlace: true,
        requestedBy: 'ana',
        confirmWithinSeconds: 1,
      }
      await tab.goto(`/runs/${encodeURIComponent((await startRun(stage.client, 'restore', input)).workflowId)}`)
      await submit('Ask again')
      await submit('Yes, replace it')
      await see(/^Restored .* in place\.$/)
    })
  })

  it('cancels a run', async () => {
    const gate = createGate()
    await stage.play(sourceFakes({ preflight: gate.wait(async () => ({})) }), async () => {
      const { workflowId } = await startRun(stage.client, 'backup', { source: 'orders' })
      await gate.reached()
      await tab.goto(`/runs/${encodeURIComponent(workflowId)}`)
      await submit('Cancel')
      await see('Backup of orders was cancelled')
    })
  })

  it('checks the readiness, fails over in both modes, and fails back', async () => {
    for (const mode of [/^Unplanned/, /^Planned/])
      await stage.play(switchingGroupFakes(), async () => {
        await tab.goto('/groups/shop')
        await submit('Run the checks now')
        await see('shop is ready for a failover.')
        await tab.goto('/groups/shop')
        await choose(mode)
        await fillReason()
        await submit('Fail over')
        await see('west is the primary of shop.')
        await tab.goto('/groups/shop')
        await tab.getByLabel('Reason').last().fill('east is back')
        await submit('Fail back')
        await see('east is the primary of shop again.')
      })
  })

  /** Starts a failover in the name of another person, and opens its page. */
  const duringFailover = (plan: Partial<FailoverPlan>, fakes: Fakes, act: () => Promise<void>, mode = 'planned') =>
    stage.play(failoverGroupFakes(plan, fakes), async () => {
      const run = await startRun(stage.client, 'failover', { group: 'shop', mode, reason: 'test', requestedBy: 'ana' })
      await tab.goto('/runs/failover%2Fshop')
      await act().finally(() => run.terminate().catch(() => {}))
    })

  async function decide(label: string, result: string | RegExp): Promise<void> {
    const form = tab.locator('form', { has: tab.getByRole('button', { name: label, exact: true }) })
    await form.getByLabel('Reason').fill('decided')
    await submit(label)
    await see(result)
  }

  it.each([
    ['Approve this plan', 'west is the primary of shop.'],
    ['Reject', 'was rejected'],
    ['Withdraw the request', 'was aborted'],
  ])('decides about a plan with "%s"', (label, result) => duringFailover({}, {}, () => decide(label, result)))

  it('reopens an expired approval', () =>
    duringFailover({ approvals: { count: 1, withinMs: 1 } }, {}, () => decide('Resume', 'bo, resume: decided')))

  it('aborts a running failover', () => {
    const gate = createGate()
    return duringFailover(NO_APPROVAL, { prepareStop: gate.wait(async () => ({ waiting: 0 })) }, async () => {
      await gate.reached()
      await decide('Abort and roll back', 'bo, abort: decided')
      gate.open()
      await see('was aborted')
    })
  })

  it('retries a failed step, and continues as an unplanned failover', () => {
    let attempts = 0
    const awaitReplay = async ({ mayMiss }: { mayMiss?: boolean }) => {
      attempts += 1
      return mayMiss ? { replayedLsn: '0/0', reached: false } : fail('LAG_TOO_LARGE')()
    }
    return duringFailover(NO_APPROVAL, { awaitReplay }, async () => {
      await decide('Retry the step', 'bo, retryStep: decided')
      await expect.poll(() => attempts).toBe(2)
      await decide(`${UPDATE_BUTTONS.continueUnplanned}`, 'west is the primary of shop.')
    })
  })

  it('completes a manual step, and skips a failed one', () => {
    const step = { phase: 'before', text: 'a step', timeoutSeconds: 600, hasState: false, hasUndo: false } as const
    const steps = [
      { ...step, stage: 0, name: 'ask', instructions: 'Ask' },
      { ...step, stage: 1, name: 'pool' },
    ]
    const fakes = {
      checkPlanStep: async () => ({ ok: true, blocking: false, detail: 'fine' }),
      runPlanStep: fail('CHECK_FAILED'),
    }
    return duringFailover({ ...NO_APPROVAL, steps }, fakes, async () => {
      await decide('The step is done', 'bo, completeStep: decided')
      await decide('Skip the step', /Guarantee lost: .*pool/)
    })
  })

  it('attests a fence with a second person', () => {
    const attest = async () => {
      await tab.getByLabel("The second person's token").fill(secondToken)
      await decide(`${UPDATE_BUTTONS.attestFenced}`, 'fenced according to bo and cy')
    }
    return duringFailover(
      { ...NO_APPROVAL, fromReachable: false },
      { fenceOldPrimary: fail('FENCE_UNVERIFIED') },
      attest,
      'unplanned',
    )
  })
})

it('undoes a transaction, also from a server that cannot read the WAL', { timeout: 400_000 }, async () => {
  const { token, withKey, withoutKey } = await servePagesWithWal(`update invoices set note = 'wrong'`)
  for (const [url, button] of [
    [withKey, 'Preview the undo'],
    [withoutKey, 'Find the mistake'],
  ] as const) {
    tab = await signInAs(url, token)
    await tab.goto('/sources/shop/tables?table=invoices')
    await submit('Search the WAL')
    await submit(button)
    await see('updated 50 rows of public.invoices (note)')
    await tab.close()
  }
})

it('has submitted every form, with each of its buttons and choices', () => {
  expect(listUntestedForms(...Object.values(UPDATE_BUTTONS))).toEqual([])
})
