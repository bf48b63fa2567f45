/**
 * Takes screenshots of every view of the web UI with sample data, at phone and desktop width, in light and dark mode.
 *
 * Run `node scripts/screenshots.ts FOLDER [VIEW…]`. It needs Chromium, and uses the font Inter if that is installed.
 */
import { join } from 'node:path'
import { chromium } from 'playwright-core'
import { SAMPLE_INSTALLATIONS } from './samples/installations.ts'
import { SAMPLE_PAGES } from './samples/run-pages.ts'
import { serveInstallation, useSampleClock } from './samples/serve-installation.ts'
import { findProgram } from './toolbox/find.ts'

/** Returns the views whose size depends on the number of sources. */
const listSizedViews = (size: string, source: string) => ({
  [`overview-${size}`]: '/',
  [`source-${size}`]: `/sources/${source}`,
  [`runs-${size}`]: '/runs',
  [`repositories-${size}`]: '/repositories',
  [`audit-${size}`]: '/audit',
})

/** The path of each view, by sample installation. */
export const VIEWS: Record<keyof typeof SAMPLE_INSTALLATIONS, Record<string, string>> = {
  typical: {
    overview: '/',
    source: '/sources/orders',
    'source-menu': '/sources/orders',
    'source-failing': '/sources/uploads?day=2026-03-08',
    groups: '/groups',
    group: '/groups/shop',
    runs: '/runs',
    repositories: '/repositories',
    audit: '/audit',
    reports: '/reports',
    report: '/reports/latest',
    'not-found': '/sources/nowhere',
    'sign-in': '/sign-in',
    ...Object.fromEntries(Object.keys(SAMPLE_PAGES).map((view) => [view, `/samples/${view}`])),
  },
  large: {
    'overview-100': '/',
    'overview-filtered': '/?q=billing',
    'group-not-ready': '/groups/payments',
    'repositories-100': '/repositories',
  },
  small: listSizedViews('small', 'shop'),
  outage: listSizedViews('40', 'billing-de'),
  frequent: { 'overview-frequent': '/' },
  empty: { 'overview-empty': '/', 'groups-empty': '/groups', 'runs-empty': '/runs', 'audit-empty': '/audit' },
  unused: { 'overview-unused': '/', 'source-unused': '/sources/shop', 'repositories-local': '/repositories' },
  starting: { 'overview-starting': '/' },
}

async function main([folder, ...selected]: string[]): Promise<void> {
  if (folder === undefined) throw new Error('Usage: node scripts/screenshots.ts FOLDER [VIEW…]')
  process.env['TZ'] = 'UTC'
  useSampleClock()
  const browser = await chromium.launch({ executablePath: findProgram('chromium') })
  try {
    for (const [installation, views] of Object.entries(VIEWS)) {
      const page = await serveInstallation(SAMPLE_INSTALLATIONS[installation as keyof typeof VIEWS])
      try {
        const baseURL = await page.server.listen({ port: 0, host: '127.0.0.1' })
        const tab = await browser.newPage({
          baseURL,
          extraHTTPHeaders: { authorization: `Bearer ${await page.token('ana', 'admin')}` },
        })
        for (const [view, path] of Object.entries(views).filter(
          ([view]) => selected.length === 0 || selected.includes(view),
        )) {
          await tab.goto(path)
          if (view === 'source-menu') await tab.getByRole('button', { name: 'More' }).first().click()
          for (const width of [390, 1440])
            for (const colorScheme of ['light', 'dark'] as const) {
              await tab.setViewportSize({ width, height: 800 })
              await tab.emulateMedia({ colorScheme })
              await tab.screenshot({ path: join(folder, `${view}-${width}-${colorScheme}.png`), fullPage: true })
            }
        }
        await tab.close()
      } finally {
        await page.close()
      }
    }
  } finally {
    await browser.close()
  }
}

if (import.meta.main) await main(process.argv.slice(2))
