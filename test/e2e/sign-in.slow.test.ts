/**
 * Tests the sign-in pages in a real browser, which enforces the Content Security Policy and SameSite, with a real OIDC
 * provider.
 */
import type { Browser } from 'playwright-core'
import { afterAll, beforeAll, expect, it } from 'vitest'
import { openSamplePage, type SamplePage } from '../../scripts/sample-page.ts'
import { freePort } from '../../scripts/toolbox/ports.ts'
import { createSignInLink } from '../../src/web/sessions.ts'
import { expectAccessible, openBrowser } from '../support/browser.ts'
import { CLIENT_SECRET, startOidcProvider } from '../support/oidc-provider.ts'

let browser: Browser
let provider: Awaited<ReturnType<typeof startOidcProvider>>
let server: SamplePage
let url: string

beforeAll(async () => {
  const port = await freePort()
  const redirectUrl = `http://127.0.0.1:${port}/sign-in/oidc/callback`
  provider = await startOidcProvider(redirectUrl, {
    ana: { email: 'ana@example.com', email_verified: true, groups: ['dba'] },
  })
  const oidc = {
    issuer: provider.issuer,
    clientId: 'holdfast',
    clientSecret: CLIENT_SECRET,
    redirectUrl,
    groups: { dba: 'operator' },
  }
  server = await openSamplePage(() => ({}), { config: JSON.stringify({ access: { oidc } }) })
  url = await server.server.listen({ host: '127.0.0.1', port })
  browser = await openBrowser()
})
afterAll(async () => {
  await browser?.close()
  await server?.close()
  provider?.stop()
})

async function signInAtProvider(account: string) {
  const page = await browser.newPage()
  await page.goto(`${url}/groups`)
  await page.getByRole('link', { name: 'Continue with single sign-on' }).click()
  await page.getByLabel('Account').fill(account)
  await page.getByRole('button', { name: 'Log in' }).click()
  return page
}

it('signs in at the provider, returns to the requested page, and signs out', async () => {
  const page = await signInAtProvider('ana')
  await page.getByText('ana@example.com, operator').waitFor()
  expect(page.url()).toBe(`${url}/groups`)
  await page.getByRole('button', { name: 'Sign out' }).click()
  await page.getByRole('heading', { name: 'Sign in' }).waitFor()
  await expectAccessible(page)
})

it('tells a user without a role what is missing', async () => {
  const page = await signInAtProvider('eve')
  expect(await page.getByRole('alert').textContent()).toContain('eve has no role in Holdfast')
  await expectAccessible(page)
})

it('signs in with a one-time link', async () => {
  const page = await browser.newPage()
  await page.goto((await createSignInLink(server.config.access, { name: 'bo', pageUrl: url })).url)
  await expectAccessible(page)
  await page.getByRole('button', { name: 'Sign in as bo' }).click()
  await page.getByText('bo, admin').waitFor()
})
