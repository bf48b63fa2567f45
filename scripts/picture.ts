/**
 * Takes the README's screenshot of the web page, with sample data. A test fails if the page has changed since the last screenshot.
 *
 * Run `node scripts/picture.ts`. It needs Chromium (Debian: `apt-get install chromium`).
 */
import { createHash } from 'node:crypto'
import { writeFileSync } from 'node:fs'
import { join } from 'node:path'
import { chromium } from 'playwright-core'
import type { PointSummary } from '../src/core/records.ts'
import { assessHealth, type Overview } from '../src/status/health.ts'
import type { RunListing } from '../src/temporal/runs/describe.ts'
import { type SourceFactsInput, buildSourceFacts } from '../src/status/overview.ts'
import { readStyleSheet } from '../src/server/assets.ts'
import { overviewPage } from '../src/server/pages/overview.ts'
import { emptyObservations, openSamplePage } from './sample-page.ts'
import { findProgram } from './toolbox/find.ts'

const ROOT = join(import.meta.dirname, '..')
export const PICTURE = join(ROOT, 'docs/page.png')
/** Stores a hash of the page's HTML and CSS from when the screenshot was taken. A test uses it to detect an outdated screenshot. */
export const FINGERPRINT_FILE = join(ROOT, 'docs/page.sha256')

const NOW = Date.parse('2026-03-10T09:30:00Z')
const ago = (minutes: number) => new Date(NOW - minutes * 60_000).toISOString()
const DAY = 24 * 60

function samplePoints(source: string, count: number, newest: number, bytes: number, verified: (day: number) => boolean | undefined) {
  return Array.from({ length: count }, (_, day): PointSummary => {
    const at = ago(newest + day * DAY)
    const ok = verified(day)
    const id = `${at.slice(0, 19).replace(/[-:]/g, '').replace('T', '_')}_scheduled`
    return {
      ...{ source, id, kind: 'scheduled', driver: '', createdAt: at, completedAt: at, fileCount: 1, tags: [], parents: [], held: false },
      ...{ sizeBytes: Math.round(bytes * (1 - day / 300)), storedBytes: 0, verified: ok === true },
      ...(ok !== undefined && { verification: { depth: 'full', at, ok } }),
    }
  })
}

const completedRun = (type: string, subject: string, minutes: number, seconds: number): RunListing => ({
  ...{ workflowId: `${type}/${subject}/${ago(minutes).slice(0, 10)}`, type, subject, outcome: 'success' },
  ...{ startedAt: ago(minutes), endedAt: ago(minutes - seconds / 60) },
})

export function sampleOverview(): Overview {
  const runs = [
    completedRun('backup', 'orders', 14, 95),
    completedRun('verifyRestore', 'orders', 12, 312),
    completedRun('backup', 'sessions', 190, 7),
  ]
  const factsInput = (
    overrides: Pick<SourceFactsInput, 'driver' | 'points' | 'restoreSeconds' | 'objectives'>,
    next: number,
  ): SourceFactsInput => ({
    ...{ freshness: '25h', runs, now: NOW, next: ago(-next) },
    ...overrides,
  })
  const orders = samplePoints('orders', 88, 14, 48e9, (day) => day !== 31)
  const sessions = samplePoints('sessions', 60, 190, 2.1e9, () => true)
  const uploads = samplePoints('uploads', 40, 2 * DAY, 310e9, (day) => (day % 7 === 2 ? true : undefined))
  const sources = [
    buildSourceFacts(
      'orders',
      factsInput({ driver: 'postgres-physical', points: orders, restoreSeconds: 312, objectives: { rpo: '15m', rto: '1h' } }, 46),
    ),
    buildSourceFacts('sessions', factsInput({ driver: 'redis', points: sessions, restoreSeconds: 9 }, 170)),
    buildSourceFacts('uploads', factsInput({ driver: 'bucket', points: uploads, restoreSeconds: 1900 }, 480)),
  ]
  return assessHealth({ ...emptyObservations(), at: new Date(NOW).toISOString(), sources, runs })
}

/** The user who is signed in on the screenshot. */
const VIEWER = { name: 'ana', role: 'operator' } as const

/** Returns the SHA-256 of the rendered page and its style sheet. */
export function fingerprint(): string {
  const style = readStyleSheet()
  const html = overviewPage(sampleOverview(), { person: { ...VIEWER, by: 'token' }, once: '' })
  return createHash('sha256')
    .update(html + style)
    .digest('hex')
}

async function main(): Promise<void> {
  process.env['TZ'] = 'UTC'
  const page = await openSamplePage(sampleOverview)
  const url = await page.server.listen({ port: 0, host: '127.0.0.1' })
  const token = await page.token(VIEWER.name, VIEWER.role)
  const browser = await chromium.launch({ executablePath: findProgram('chromium') })
  try {
    const context = await browser.newContext({ viewport: { width: 1040, height: 760 } })
    await context.addCookies([{ name: 'holdfast', value: token, url }])
    const tab = await context.newPage()
    await tab.goto(url)
    await tab.screenshot({ path: PICTURE })
  } finally {
    await browser.close()
    await page.close()
  }
  writeFileSync(FINGERPRINT_FILE, `${fingerprint()}\n`)
}

if (import.meta.main) await main()
