/**
 * Tests the views of the web UI in a browser, with sample installations in which stand-ins replace Temporal and the
 * repositories.
 */
import type { Browser } from 'playwright-core'
import { afterAll, beforeAll, expect, it, onTestFinished } from 'vitest'
import { SAMPLE_INSTALLATIONS, type SampleInstallation } from '../../scripts/samples/installations.ts'
import { serveInstallation } from '../../scripts/samples/serve-installation.ts'
import { VIEWS } from '../../scripts/screenshots.ts'
import { expectAccessible, openBrowser } from '../support/browser.ts'

let browser: Browser
beforeAll(async () => {
  browser = await openBrowser()
})
afterAll(() => browser?.close())

async function openTab(installation: SampleInstallation, javaScriptEnabled = true) {
  const page = await serveInstallation(installation)
  const baseURL = await page.server.listen({ port: 0, host: '127.0.0.1' })
  const extraHTTPHeaders = { authorization: `Bearer ${await page.token('ana', 'admin')}` }
  const tab = await browser.newPage({ baseURL, extraHTTPHeaders, javaScriptEnabled })
  onTestFinished(() => tab.close().finally(() => page.close()))
  return tab
}

it.each(['typical', 'unused', 'starting'] as const)(
  'the views of the %s installation pass the accessibility checks',
  async (name) => {
    const tab = await openTab(SAMPLE_INSTALLATIONS[name])
    for (const path of Object.values(VIEWS[name])) {
      await tab.goto(path)
      await expectAccessible(tab)
    }
  },
)

it('the rows and the filter for 100 sources pass the accessibility checks', async () => {
  const tab = await openTab(SAMPLE_INSTALLATIONS.large)
  await tab.goto('/')
  await tab.getByLabel('Search').fill('billing')
  await tab.getByRole('button', { name: 'Filter' }).click()
  await tab.getByRole('link', { name: 'Clear' }).waitFor()
  await expectAccessible(tab)
})

it('draws the plots under the Content Security Policy, and again after a live update', async () => {
  const installation = structuredClone(SAMPLE_INSTALLATIONS.typical)
  const tab = await openTab(installation)
  const problems: string[] = []
  tab.on('console', (message) => void problems.push(message.text()))
  tab.on('pageerror', ({ message }) => void problems.push(message))
  await tab.goto('/sources/orders')
  await tab.getByRole('img', { name: 'Size of the last 88 backups' }).locator('canvas').waitFor()
  installation.points.shift()
  await tab.getByRole('img', { name: 'Duration of the last 87 backups' }).locator('canvas').waitFor()
  expect(await tab.locator('canvas').count()).toBe(2)
  expect(problems).toEqual([])
})

it('asks for the reason of a hold without JavaScript', async () => {
  const tab = await openTab(SAMPLE_INSTALLATIONS.typical, false)
  await tab.goto('/sources/orders')
  await tab
    .getByRole('row', { name: /On hold/ })
    .getByRole('button', { name: 'More' })
    .click()
  await tab.getByRole('button', { name: 'Release', exact: true }).click()
  await tab.getByRole('textbox', { name: 'Reason' }).fill('case closed')
  const button = tab.getByRole('button', { name: 'Release the recovery point' })
  const [request] = await Promise.all([tab.waitForRequest('**/start/hold-recovery-point'), button.click()])
  expect(request.postDataJSON()).toMatchObject({
    recoveryPoint: '20260306_091600_manual',
    held: 'false',
    reason: 'case closed',
  })
})
