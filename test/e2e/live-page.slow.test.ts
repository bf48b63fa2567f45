/** Tests the automatic refresh of the web UI in a browser while the server state changes. */
import type { Browser, Page, Route } from 'playwright-core'
import { afterAll, beforeAll, expect, test } from 'vitest'
import { openSamplePage, type SamplePage } from '../../scripts/sample-page.ts'
import { openBrowser, signIn } from '../support/browser.ts'

let browser: Browser
let page: SamplePage
let tab: Page
let lag = ''
beforeAll(async () => {
  const checked = { at: new Date().toISOString(), ready: true, primary: 'east', standby: 'west', failing: [] }
  const observed = {
    observedAt: checked.at,
    sites: { east: { state: 'primary' }, west: { state: 'standby' } } as const,
    alarms: [],
  }
  page = await openSamplePage(() => ({
    groups: [{ group: 'shop', command: '', observed, checked: { ...checked, lag } }],
  }))
  browser = await openBrowser()
  tab = await signIn(
    browser,
    await page.server.listen({ port: 0, host: '127.0.0.1' }),
    await page.token('ana', 'admin'),
  )
})
afterAll(async () => {
  await browser?.close()
  await page?.close()
})

const shown = (text: string) => tab.getByText(`west, ${text}`).waitFor()

/**
 * Opens the page, changes the state, and delays the refresh response that carries the change. Returns a function that
 * delivers it.
 */
async function openAndHold(): Promise<() => Promise<void>> {
  lag = 'first'
  await tab.goto('/groups/shop')
  await shown('first')
  const next = Promise.withResolvers<Route>()
  await tab.route('**/groups/shop', async (route) => next.resolve(route), { times: 1 })
  lag = 'second'
  const held = await next.promise
  const response = await held.fetch()
  expect(await response.text()).toContain('west, second')
  return async () => {
    const finished = tab.waitForEvent('requestfinished', (request) => request === held.request())
    await held.fulfill({ response })
    await finished
    await tab.evaluate('new Promise((done) => setTimeout(done))')
  }
}

test('a delayed refresh response does not replace a newer state', async () => {
  const arrive = await openAndHold()
  lag = 'third'
  await shown('third')
  await arrive()
  expect(await tab.getByText('west, third').count()).toBe(1)
})

test('a refresh does not discard typed input, and resumes after the field loses focus', async () => {
  const arrive = await openAndHold()
  const reason = tab.getByLabel('Reason').first()
  await reason.fill('east is down')
  await arrive()
  expect(await reason.inputValue()).toBe('east is down')
  await reason.blur()
  await shown('second')
})
