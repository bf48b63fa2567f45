/** Browser helpers for tests of the web UI. */
import { readFile } from 'node:fs/promises'
import { createRequire } from 'node:module'
import { type Browser, chromium, type Page } from 'playwright-core'
import { expect } from 'vitest'
import { findProgram } from '../../scripts/toolbox/find.ts'

export const openBrowser = (): Promise<Browser> => chromium.launch({ executablePath: findProgram('chromium') })

/** Opens a page in a new browser context and signs in through the form. */
export async function signIn(browser: Browser, url: string, token: string): Promise<Page> {
  const context = await browser.newContext({ baseURL: url })
  const page = await context.newPage()
  await page.goto('/')
  await page.getByLabel('Token').fill(token)
  await page.getByRole('button', { name: 'Sign in' }).click()
  await page.getByRole('button', { name: 'Sign out' }).waitFor()
  return page
}

const AXE = createRequire(import.meta.url).resolve('axe-core')

const VIOLATIONS = `axe.run({ resultTypes: ['violations'] }).then(({ violations }) => violations.map(({ id, nodes }) => id + ': ' + nodes.map(({ html }) => html).join(' ')))`

/**
 * Asserts that the page has no axe-core violations and no horizontal scrolling at phone size, in light and dark mode.
 */
export async function expectAccessible(page: Page): Promise<void> {
  await page.setViewportSize({ width: 390, height: 844 })
  // The Content Security Policy blocks foreign scripts, so inject axe-core through the debugger protocol.
  await page.evaluate(`${await readFile(AXE, 'utf8')};0`)
  for (const colorScheme of ['light', 'dark'] as const) {
    await page.emulateMedia({ colorScheme })
    const found = await page.evaluate(VIOLATIONS)
    expect(found, `${page.url()}, ${colorScheme}`).toEqual([])
    expect(
      await page.evaluate('Math.max(0, document.documentElement.scrollWidth - innerWidth)'),
      `${page.url()} scrolls sideways`,
    ).toBe(0)
  }
}
