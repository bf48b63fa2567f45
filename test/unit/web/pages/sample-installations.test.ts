/**
 * Tests the views of the web UI with sample installations, in which stand-ins replace Temporal and the repositories.
 */
import { describe, expect, it, onTestFinished, vi } from 'vitest'
import { openSamplePage } from '../../../../scripts/sample-page.ts'
import { SAMPLE_INSTALLATIONS, type SampleInstallation } from '../../../../scripts/samples/installations.ts'
import { serveInstallation } from '../../../../scripts/samples/serve-installation.ts'
import type { Role } from '../../../../src/contract/queues-and-roles.ts'
import { computeRepositoryUsage } from '../../../../src/core/retention/quota.ts'
import { parseCalendar } from '../../../../src/core/time/schedule-calendar.ts'
import { describeCalendar } from '../../../../src/web/pages/policies.ts'
import { AT, well } from '../../../support/notifications.ts'

const { small, typical, large, outage, empty, unused, starting } = SAMPLE_INSTALLATIONS

async function open(installation: SampleInstallation, role: Role = 'admin') {
  const page = await serveInstallation(installation)
  onTestFinished(() => page.close())
  const headers = { authorization: `Bearer ${await page.token('ana', role)}`, accept: 'text/html' }
  return async (url: string) =>
    (await page.server.inject({ url, headers })).body.replaceAll('&#61;', '=').replaceAll('&#38;', '&')
}
const findAll = (body: string, pattern: RegExp) => [...body.matchAll(pattern)].map(([, found]) => found)
const listSources = (body: string) => findAll(body, /"Source"><a href="\/sources\/([\w-]+)"/g)
const listPoints = (body: string) => findAll(body, /<small class="quiet">(\d{8}_\w+)</g)

describe('the start page', () => {
  it('shows problems first and with their causes, and has a row for each source', async () => {
    const body = await (await open(large))('/')
    expect(listSources(body).slice(0, 4)).toEqual(['billing-ca', 'payments-br', 'inventory-au', 'accounts-ap'])
    expect(listSources(body)).toHaveLength(100)
    expect(findAll(body, /"reason"><div><b><a href="(\/sources)/g)).toHaveLength(3)
    expect(body).toContain('the connection was refused')
    expect(body).toContain('rows of public.invoices: expected 18204, found 18190')
  })

  it('explains a problem once if it affects many sources', async () => {
    const body = await (await open(outage))('/')
    expect(listSources(body)).toHaveLength(40)
    expect(findAll(body, /(the connection was refused)/g)).toHaveLength(1)
    expect(body).toMatch(/The same applies to <a href="\/sources\/accounts-au"/)
  })

  it('shows the time of a backup with its seconds, and that of an old one with its year', async () => {
    const body = await (await open(outage))('/')
    expect(body).toMatch(/"Can go back to"><time [^>]*>\d Feb 2025, \d\d:\d\d:\d\d /)
  })

  it("lists the user's data first, in a user's words, and hides what is not configured", async () => {
    const body = await (await open(small))('/')
    expect(listSources(body)).toEqual(['shop', 'holdfast-config'])
    expect(body).toMatch(/data-label="Can go back to"><time datetime="2026-03-08T03:30/)
    expect(body).not.toMatch(/postgres-logical|\bhot\b|Failover groups/)
    expect(await (await open(typical))('/runs')).toContain('Failover groups')
  })

  it('shows an accepted drop last, and neither as healthy nor with a loss', async () => {
    const dropped = { database: 'blog', at: AT, isAccepted: true }
    const sources = [{ ...well, source: 'blog', lossSeconds: 86_400, dropped }, well]
    const page = await openSamplePage(() => ({ sources }))
    onTestFinished(() => page.close())
    const { body } = await page.server.inject({ url: '/', headers: { host: 'localhost' } })
    expect(listSources(body)).toEqual(['orders', 'blog'])
    expect(body).toMatch(/badge neutral">Dropped<.*"Would lose at most">–/)
  })

  it('filters by name and state, and refuses an unknown state', async () => {
    const get = await open(large)
    expect(listSources(await get('/?q=Billing&health='))).toHaveLength(10)
    expect(listSources(await get('/?q=billing&health=failing'))).toEqual(['billing-ca'])
    expect(await get('/?q=nothing')).toContain('No source matches the filter')
    expect(await get('/?health=green')).toContain('The address has an invalid parameter: health')
  })

  it.each([
    ['without sources', empty, 'No source is configured yet.'],
    ['without backups', unused, 'Take the first backups.'],
    ['during the first backups', starting, 'The first backups are running.'],
  ])('shows first steps and nothing red %s', async (_, installation, headline) => {
    const body = await (await open(installation))('/')
    expect(body).toContain(`${headline}</h1>`)
    expect(body).toContain('First steps')
    expect(body).not.toMatch(/class="[^"]*\b(bad|ill|well)"/)
  })

  it('stops asking for a service once systemd runs this process', async () => {
    const points = ['blog', 'crm', 'shop'].flatMap((source) => starting.points.map((point) => ({ ...point, source })))
    const get = await open({ ...unused, points })
    expect(await get('/')).toContain('holdfast service install')
    vi.stubEnv('SYSTEMD_EXEC_PID', String(process.pid))
    onTestFinished(() => void vi.unstubAllEnvs())
    expect(await get('/')).toMatch(/Keep Holdfast running<\/b><p class="quiet">Done/)
  })

  it.each([
    ['has lost its recovery points', 'success'],
    ['failed its first backup', 'failed'],
  ] as const)('does not treat a source as new that %s', async (_, outcome) => {
    const runs = starting.runs.filter(({ endedAt }) => endedAt).map((run) => ({ ...run, outcome }))
    const body = await (await open({ ...unused, runs }))('/')
    expect(body).toContain('<h1 class="ill">')
    expect(body).toMatch(/notice bad"><div class="reason"><div><b><a href="\/sources\/blog"/)
  })

  it('warns about backups on the machine of the data, and stays green', async () => {
    const points = ['blog', 'crm', 'shop'].flatMap((source) => starting.points.map((point) => ({ ...point, source })))
    const body = await (await open({ ...unused, points }))('/')
    expect(body).toContain('<h1 class="well">')
    expect(body).toContain('>/var/tmp</a>')
    expect(body).toContain('The backups of blog, crm and shop are on the same machine as the data.')
    expect(await (await open(typical))('/')).not.toContain('same machine')
  })
})

describe('the page of a source', () => {
  it('pages through all recovery points, newest first', async () => {
    const get = await open(typical)
    const ids = []
    for (let url: string | undefined = '/sources/orders'; url; ) {
      const body = await get(url)
      ids.push(...listPoints(body))
      url = findAll(body, /href="([^"#]+)#points">Older/g)[0]
    }
    expect(ids).toEqual(typical.points.filter(({ source }) => source === 'orders').map(({ id }) => id))
    expect(listPoints(await get('/sources/orders?page=99'))).toEqual(ids.slice(80))
  })

  it('links each day of the calendar to its recovery points, and labels a safety backup', async () => {
    const get = await open(typical)
    const body = await get('/sources/orders')
    expect(findAll(body, /<h3>(\w+ 2026)</g)).toEqual(['January 2026', 'February 2026', 'March 2026'])
    const day = await get(findAll(body, /<a class="backup" href="([^"#]+)/g)[0] ?? '')
    expect(listPoints(day)).toEqual(['20260308_091600_pre_restore'])
    expect(day).toContain('Safety backup</b>')
  })

  it.each([
    ['viewer', []],
    ['operator', ['Restore', 'More', 'Verify']],
    ['admin', ['Restore', 'More', 'Verify', 'Release', 'Download']],
  ] as const)('offers the role %s only the actions that it may use', async (role, actions) => {
    const [row = ''] = findAll(
      await (await open(typical, role))('/sources/orders'),
      /(20260306_091600_manual<.*?)<\/tr>/gs,
    )
    expect(findAll(row, />(\w+)<\/(?:a|button)>/g)).toEqual(actions)
  })

  it('describes the retention of each repository', async () => {
    const body = await (await open(typical))('/sources/orders')
    expect(body).toMatch(/Kept in main.*the newest 7, all of the last 90 days and one per month for 12 months/)
    expect(body).toMatch(/Kept in offsite.*the newest 30 and one per year for 5 years/)
  })

  it.each([
    ['daily', 'Every day at 03:00 UTC'],
    ['Mon-Wed,Sat 22:30', 'Monday to Wednesday and Saturday at 22:30 UTC'],
    ['monthly 2 04:05', 'Day 2 of every month at 04:05 UTC'],
    ['hourly :15', 'Every hour at :15'],
    ['every 6h', 'Every 6 hours'],
    ['every 1m', 'Every minute'],
    ['0 8-18 * * 1-5', 'Cron: 0 8-18 * * 1-5 (UTC)'],
  ])('describes the calendar %s', (calendar, text) => {
    expect(describeCalendar(parseCalendar(calendar), 'UTC')).toBe(text)
  })
})

it('pages through the runs, and refuses a filter that could change the Temporal query', async () => {
  const get = await open(typical)
  const countRuns = async (url: string) => findAll(await get(url), /"Run"><a href="(\/runs\/)/g).length
  expect([await countRuns('/runs'), await countRuns('/runs?page=2')]).toEqual([25, typical.runs.length - 3 - 25])
  expect(await get('/runs?outcome=success')).toContain('href="/runs?outcome=success&page=2">Older')
  expect(await get("/runs?source=a'b")).toContain('invalid parameter: source')
})

it.each(['100GB', '1500GB'])('shows the limit %s of a repository as configured', async (max) => {
  const page = await openSamplePage(() => ({ repositories: [computeRepositoryUsage('hot', { max }, [])] }), {
    config: 'repositories: { hot: { type: folder, path: /hot } }',
  })
  onTestFinished(() => page.close())
  expect((await page.server.inject({ url: '/repositories', headers: { host: 'localhost' } })).body).toContain(
    `Limit: ${max}`,
  )
})
