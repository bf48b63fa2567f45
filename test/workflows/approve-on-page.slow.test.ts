import type { Browser } from 'playwright-core'
import { afterAll, beforeAll, expect, test } from 'vitest'
import { openSamplePage, type SamplePage } from '../../scripts/sample-page.ts'
import type { FailoverReport } from '../../src/contract/failover.ts'
import { openBrowser, signIn } from '../support/browser.ts'
import { failoverGroupFakes } from '../support/workflows/pair.ts'
import { openStage, type Stage } from '../support/workflows/stage.ts'

let stage: Stage
let browser: Browser
let page: SamplePage
let url: string

const group = { group: 'shop', command: '' }
beforeAll(async () => {
  ;[stage, browser] = await Promise.all([openStage(), openBrowser()])
  const look = () => ({
    at: new Date().toISOString(),
    sources: [],
    groups: [group],
    waiting: [],
    runs: [],
    problems: [],
  })
  page = await openSamplePage(look, { client: async () => stage.client })
  // The activities are fakes, so only the name of the group matters.
  page.config.failoverGroups['shop'] = { sites: {} } as never
  url = await page.server.listen({ port: 0, host: '127.0.0.1' })
})
afterAll(async () => {
  await page?.close()
  await browser?.close()
  await stage?.close()
})

test('a failover started in the web UI can be approved by a second person, but not by the requester', async () => {
  await stage.play(failoverGroupFakes({ approvals: { count: 1, withinMs: 120_000 } }), async () => {
    const ana = await signIn(browser, url, await page.token('ana', 'admin'))
    await ana.goto('/groups/shop')
    await ana.getByLabel('Reason').first().fill('east is down')
    await ana.getByRole('radio', { name: /^Unplanned/ }).check()
    await ana.getByRole('button', { name: 'Fail over' }).click()
    await ana.getByRole('heading', { name: 'Failover of shop is waiting for an operator' }).waitFor()
    await ana.getByLabel('Reason').first().fill('I am sure')
    await ana.getByRole('button', { name: 'Approve this plan' }).click()
    await ana.getByText('ana started this run, so another person must approve it').waitFor()

    const bo = await signIn(browser, url, await page.token('bo', 'approver'))
    await bo.goto('/runs/failover%2Fshop')
    await bo.getByText('Approved by nobody yet; 1 needed').waitFor()
    const request = await bo.locator('.panel', { hasText: 'Approval required' }).textContent()
    expect(request).toMatch(
      /Unplanned switch of shop .*What would be lost.*Requested by.*ana.*Expires.*Reason.*east is down/s,
    )
    await bo.getByLabel('Reason').first().fill('looks right')
    await bo.getByRole('button', { name: 'Approve this plan' }).click()
    await expect
      .poll(() => bo.locator('h1').textContent(), { timeout: 60_000 })
      .toMatch(/^Failover of shop (has succeeded|is done)/)
    await bo.getByText('bo, approve: looks right').waitFor()

    const report = (await stage.client.workflow.getHandle('failover/shop').result()) as FailoverReport
    expect(report.approvals).toEqual(['bo'])
  })
})
