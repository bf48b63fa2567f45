/** Tests one-time sign-in links, sessions, and the commands that grant access. */
import { chown, mkdtemp, readdir, readFile, rm, stat, writeFile } from 'node:fs/promises'
import { tmpdir } from 'node:os'
import { join } from 'node:path'
import { afterEach, beforeEach, expect, it, vi } from 'vitest'
import { loadConfig } from '../../../src/config/load.ts'
import { type RunningWebServer, startWebServer } from '../../../src/web/listen.ts'
import { holdfast } from '../../support/cli-streams.ts'

const CONFIG = `
repositories: {}
encryption: { recipients: [age1x] }
signing: { keyId: a, publicKeys: { a: QQ== } }
sources: {}
`
let dir: string
let server: RunningWebServer
const run = (...args: string[]) => holdfast('--config', join(dir, 'holdfast.yaml'), ...args)
const start = async () =>
  startWebServer({ config: await loadConfig(join(dir, 'holdfast.yaml')), services: {} as never, port: 0 })

beforeEach(async () => {
  dir = await mkdtemp(join(tmpdir(), 'holdfast-link-'))
  await writeFile(join(dir, 'holdfast.yaml'), CONFIG)
  // A missing profile makes connections to Temporal fail immediately, instead of after a timeout.
  vi.stubEnv('TEMPORAL_CONFIG_FILE', join(dir, 'missing.toml'))
  server = await start()
  await run('token', 'create', '--name', 'prometheus', '--role', 'viewer')
})
afterEach(async () => {
  vi.useRealTimers()
  await server.stop()
  vi.unstubAllEnvs()
  await rm(dir, { recursive: true })
})

const createLink = async () => new URL((await run('sign-in', '--by', 'ana')).stdout)
const redeem = (link: URL) =>
  fetch(new URL(link.pathname, link), { method: 'POST', body: link.searchParams, redirect: 'manual' })
const cookieOf = ({ headers }: Response) => String(headers.get('set-cookie')).split(';')[0] ?? ''
const signIn = async () => cookieOf(await redeem(await createLink()))
/** Returns 401 without a session, 403 below the role admin, and 400 for an admin, because the body is missing. */
const tryAdminRoute = async (cookie: string) =>
  (await fetch(`${server.url}/api/v1/admin/delete-recovery-point`, { method: 'POST', headers: { cookie } })).status
const advanceClock = (minutes: number) => vi.useFakeTimers({ toFake: ['Date'], now: Date.now() + minutes * 60_000 })

it('prints a link to the running server, which previews do not use up and which signs in exactly one admin', async () => {
  const link = await createLink()
  expect(link.origin).toBe(server.url)
  await fetch(link, { method: 'HEAD' })
  const preview = await fetch(link)
  expect([preview.headers.get('set-cookie'), await preview.text()]).toEqual([
    null,
    expect.stringContaining('Sign in as ana'),
  ])

  const responses = await Promise.all([redeem(link), redeem(link), redeem(link)])
  expect(responses.map(({ status }) => status).sort()).toEqual([303, 401, 401])
  const cookie = cookieOf(responses.find(({ status }) => status === 303) as Response)
  expect(await tryAdminRoute(cookie)).toBe(400)
  expect(await (await fetch(link)).text()).toContain('has expired or was already used')
  expect((await fetch(link, { headers: { cookie }, redirect: 'manual' })).headers.get('location')).toBe('/')
})

it('closes an idle event stream after its session has ended', async () => {
  const cookie = await signIn()
  vi.useFakeTimers({ toFake: ['setInterval', 'clearInterval'] })
  const stream = await fetch(`${server.url}/events`, { headers: { cookie } })
  await fetch(`${server.url}/sign-out`, { method: 'POST', headers: { cookie }, redirect: 'manual' })
  vi.advanceTimersByTime(25_000)
  await expect(stream.text()).rejects.toThrow('terminated')
})

it('does not accept the code of a link as a session', async () => {
  expect(await tryAdminRoute(`holdfast=${(await createLink()).searchParams.get('code')}`)).toBe(401)
})

it('expires links after 15 minutes and sessions after 12 hours, and removes their files', async () => {
  const [cookie, link] = [await signIn(), await createLink()]
  advanceClock(16)
  expect([(await redeem(link)).status, await tryAdminRoute(cookie)]).toEqual([401, 400])
  advanceClock(12 * 60)
  expect(await tryAdminRoute(cookie)).toBe(401)
  await createLink()
  expect((await readdir(join(dir, 'sessions'))).sort()).toEqual([expect.stringMatching(/^link-/), 'page-url'])
})

it('keeps a session across a restart, and ends it on the server at sign-out', async () => {
  const cookie = await signIn()
  await server.stop()
  server = await start()
  expect(await tryAdminRoute(cookie)).toBe(400)
  await fetch(`${server.url}/sign-out`, { method: 'POST', headers: { cookie }, redirect: 'manual' })
  expect(await tryAdminRoute(cookie)).toBe(401)
})

it('stores only hashes, in files that belong to the owner of the folder', async () => {
  const sessions = join(dir, 'sessions')
  await rm(sessions, { recursive: true })
  if (process.getuid?.() === 0) await chown(dir, 4321, 4321)
  const code = String((await createLink()).searchParams.get('code'))
  const [name = ''] = await readdir(sessions)
  expect(name + (await readFile(join(sessions, name), 'utf8'))).not.toContain(code)
  expect(await stat(join(sessions, name))).toMatchObject({ mode: 0o100600, uid: (await stat(dir)).uid })
})

it('token create prints only the token on stdout, and explains its use on stderr', async () => {
  const { stdout, stderr } = await run('token', 'create', '--name', 'ana', '--role', 'admin')
  expect(stdout).toMatch(/^hft_[\w-]{43}\n$/)
  expect(stderr).toContain('shown only once')
  expect(stderr).toContain(`${server.url}/sign-in`)
  expect((await run('token', 'create', '--name', 'bot', '--role', 'viewer', '--agent')).stderr).toContain(
    `${server.url}/mcp`,
  )
})
