/**
 * Takes the README's screenshot of the web page, with sample data. A test fails if the page has changed since the last
 * screenshot.
 *
 * Run `node scripts/picture.ts`. It needs Chromium (Debian: `apt-get install chromium fonts-inter`).
 */
import { hash } from 'node:crypto'
import { writeFileSync } from 'node:fs'
import { join } from 'node:path'
import { chromium } from 'playwright-core'
import { readStyleSheet } from '../src/web/assets.ts'
import { SAMPLE_INSTALLATIONS } from './samples/installations.ts'
import { serveInstallation, useSampleClock } from './samples/serve-installation.ts'
import { findProgram } from './toolbox/find.ts'

const ROOT = join(import.meta.dirname, '..')
export const PICTURE = join(ROOT, 'docs/page.png')
/**
 * Stores a hash of the page's HTML and CSS from when the screenshot was taken. A test uses it to detect an outdated
 * screenshot.
 */
export const FINGERPRINT_FILE = join(ROOT, 'docs/page.sha256')

/** Returns the SHA-256 of the rendered page and its style sheet. */
export async function fingerprint(): Promise<string> {
  const restoreClock = useSampleClock()
  const page = await serveInstallation(SAMPLE_INSTALLATIONS.typical)
  try {
    const { body } = await page.server.inject({
      url: '/',
      headers: { authorization: `Bearer ${await page.token('ana', 'operator')}` },
    })
    return hash('sha256', body + readStyleSheet())
  } finally {
    await page.close()
    restoreClock()
  }
}

async function main(): Promise<void> {
  process.env['TZ'] = 'UTC'
  const restoreClock = useSampleClock()
  const page = await serveInstallation(SAMPLE_INSTALLATIONS.typical)
  const url = await page.server.listen({ port: 0, host: '127.0.0.1' })
  const extraHTTPHeaders = { authorization: `Bearer ${await page.token('ana', 'operator')}` }
  const browser = await chromium.launch({ executablePath: findProgram('chromium') })
  try {
    const tab = await browser.newPage({ viewport: { width: 1360, height: 800 }, extraHTTPHeaders })
    await tab.goto(url)
    await tab.screenshot({ path: PICTURE })
  } finally {
    await browser.close()
    await page.close()
    restoreClock()
  }
  writeFileSync(FINGERPRINT_FILE, `${await fingerprint()}\n`)
}

if (import.meta.main) await main()
