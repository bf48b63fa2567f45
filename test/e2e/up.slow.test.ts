/**
 * Tests `holdfast up` through one installation's life: first start, reloads, a kill, and the loss of Temporal's state.
 */
import { chmod, mkdir, mkdtemp, open, readdir, readFile, readlink, rename, rm, stat, writeFile } from 'node:fs/promises'
import { createServer } from 'node:net'
import { tmpdir } from 'node:os'
import { join } from 'node:path'
import { afterAll, beforeAll, describe, expect, it, onTestFinished, vi } from 'vitest'
import { parse, stringify } from 'yaml'
import { findProgram } from '../../scripts/toolbox/find.ts'
import { freePort } from '../../scripts/toolbox/ports.ts'
import { listMarkedPids } from '../../src/util/process/find-processes.ts'
import { run } from '../../src/util/process/run.ts'
import { probeListener } from '../../src/util/concurrency/wait.ts'
import type { Overview } from '../../src/monitoring/status/health.ts'
import { connectClient } from '../../src/util/network/temporal-connection.ts'
import { answer, holdfast, inTerminal, refusal } from '../support/cli.ts'
import { getPostponedCalendar } from '../support/postpone-schedules.ts'
import { spawnServer, startServer, WAIT } from '../support/up.ts'

const CALENDAR = getPostponedCalendar()

let dir: string
let file: string
let base: object
let ports: { temporal: number; page: number; ui: number }
let up: Awaited<ReturnType<typeof startUp>>

/** A source whose backup counts its starts in `<name>.starts`, and waits while the file `<name>.hold` exists. */
function createSource(name: string, settings: object = {}) {
  const path = join(dir, name)
  const commands = {
    backup: ['sh', '-c', `echo >> ${path}.starts; while [ -e ${path}.hold ]; do sleep 0.1; done; echo data`],
    restore: ['sh', '-c', 'cat > "$HOLDFAST_DIR/data"'],
    verify: ['sh', '-c', 'grep -q data "$HOLDFAST_DIR/data" && echo ok contents'],
  }
  const schedules = { scheduled: { calendar: CALENDAR } }
  return { [name]: { driver: 'command', commands, repository: 'hot', scratchDir: dir, schedules, ...settings } }
}
const countStarts = async (name: string) => (await readFile(join(dir, `${name}.starts`), 'utf8').catch(() => '')).length

/** Saves the configuration as many editors do: by replacing the file. */
async function save(sources: object, settings: object = {}): Promise<void> {
  await writeFile(`${file}.new`, stringify({ ...base, sources, ...settings }))
  await rename(`${file}.new`, file)
}

const upArgs = () => ['up', '--config', file, '--port', String(ports.page)]
const pageUrl = () => `http://127.0.0.1:${ports.page}`
const listSchedules = async () =>
  (await answer<{ unchanged: string[] }>(['apply', '--dry-run', '--config', file])).unchanged

const listTemporalPids = () => listMarkedPids(join(dir, 'state/temporal/temporal.db'))

const spawnUp = (...args: string[]) => spawnServer([...upArgs(), ...args])
const startUp = (...args: string[]) => startServer([...upArgs(), ...args])

beforeAll(async () => {
  dir = await mkdtemp(join(tmpdir(), 'holdfast-up-'))
  file = join(dir, 'holdfast.yaml')
  ports = { temporal: await freePort(), page: await freePort(), ui: await freePort() }
  await answer(['init', '--no-connection', '--config', file])
  const withRelativePaths = (await readFile(file, 'utf8')).replaceAll(`${dir}/`, '')
  base = { ...parse(withRelativePaths), temporal: { address: `127.0.0.1:${ports.temporal}` } }
  await save(createSource('first'))
})
afterAll(async () => {
  await up?.stop('SIGTERM')
  await rm(dir, { recursive: true, force: true })
})

describe('holdfast up', { timeout: 400_000 }, () => {
  let cookie: string
  const readPageStatus = async () =>
    (await (await fetch(`${pageUrl()}/api/v1/status`, { headers: { cookie } })).json()) as Overview
  const listPageSources = async () => (await readPageStatus()).sources.map(({ source }) => source)
  const listPageReasons = async () => (await readPageStatus()).reasons.map(({ code }) => code)
  const readPage = async () => (await fetch(pageUrl(), { headers: { cookie } })).text()

  it('refuses a busy port before it starts Temporal', async () => {
    const occupant = createServer().listen(ports.page, '127.0.0.1')
    onTestFinished(() => void occupant.close())
    expect(await refusal(upArgs())).toMatchObject({ code: 'BUSY', exitCode: 5, object: String(ports.page) })
    await expect(stat(join(dir, 'state/temporal.log'))).rejects.toThrow('ENOENT')
  })

  it('exits with 0 and stops Temporal if it receives SIGTERM during start-up', async () => {
    up = spawnUp()
    await expect.poll(listTemporalPids, { ...WAIT, interval: 50 }).not.toEqual([])
    expect(await up.stop('SIGTERM'), up.output()).toBe(0)
    expect(await listTemporalPids()).toEqual([])
  })

  it('exits with the cause and stops Temporal if the worker or the web server fails to start', async () => {
    const missing = join(dir, 'missing')
    const cause = { message: expect.stringContaining(missing) }
    const quiet = { HOLDFAST_LOG_LEVEL: 'error' }
    expect(await refusal(upArgs(), { ...quiet, HOLDFAST_WORKFLOW_BUNDLE: missing })).toMatchObject({
      ...cause,
      exitCode: 1,
    })
    expect(await refusal([...upArgs(), '--tls-cert', missing, '--tls-key', missing], quiet)).toMatchObject({
      ...cause,
      exitCode: 2,
    })
    expect(await listTemporalPids()).toEqual([])
  })

  it('prints five lines, applies the schedules and verifies a first backup', async () => {
    up = await startUp()
    await up.waitFor('The first backups')
    expect(up.output().trim().split('\n')).toEqual([
      expect.stringMatching(/^Holdfast \S+ is up with 1 source and 3 schedules\./),
      `Page:      ${pageUrl()}`,
      'Sign in:   holdfast sign-in prints a link',
      expect.stringContaining('only for this user and root'),
      expect.stringContaining('holdfast service install'),
      'first: taking and verifying the first backup',
      expect.stringMatching(/^first: the first backup is verified/),
      'The first backups are done: 1 source backed up and verified',
    ])
    expect(await listSchedules()).toEqual(['holdfast/first/scheduled', 'holdfast/keys', 'holdfast/repositories'])
    const client = await connectClient({ address: `127.0.0.1:${ports.temporal}`, namespace: 'default' })
    const { config } = await client.workflowService
      .describeNamespace({ namespace: 'default' })
      .finally(() => client.connection.close())
    expect(Number(config?.workflowExecutionRetentionTtl?.seconds)).toBe(14 * 86_400)

    const body = new URL((await answer<{ url: string }>(['sign-in', '--config', file])).url).searchParams
    const signedIn = await fetch(`${pageUrl()}/sign-in/link`, { method: 'POST', body, redirect: 'manual' })
    cookie = signedIn.headers.getSetCookie()[0]?.split(';')[0] ?? ''
    expect(await listPageSources()).toEqual(['first'])
    await expect.poll(listPageReasons, WAIT).toEqual([])
  })

  it('refuses a second instance, and names the first', async () => {
    const message = expect.stringContaining(`process ${up.pid}`)
    expect(await refusal(upArgs())).toMatchObject({ code: 'BUSY', message, next: expect.stringContaining(pageUrl()) })
  })

  it('backs up added sources two at a time, and finishes a running backup whose source is removed', async () => {
    for (const name of ['slow', 'remote']) await writeFile(join(dir, `${name}.hold`), '')
    const kept = { ...createSource('first'), ...createSource('remote', { host: 'here' }) }
    await save({ ...kept, ...createSource('slow'), ...createSource('queued') })
    await expect.poll(() => Promise.all(['slow', 'remote'].map(countStarts)), WAIT).toEqual([1, 1])
    expect(up.output()).not.toContain('queued:')

    const events = await fetch(`${pageUrl()}/events`, { headers: { cookie, accept: 'text/event-stream' } })
    await save({ ...kept, ...createSource('queued') })
    // The stream must end, so that the browser reconnects and follows the new configuration.
    await expect(events.text()).rejects.toThrow()
    await up.waitFor('3 sources, 5 schedules')
    for (const name of ['slow', 'remote']) await rm(join(dir, `${name}.hold`))
    for (const name of ['slow', 'remote', 'queued']) await up.waitFor(`${name}: the first backup is verified`)
    expect(await Promise.all(['first', 'slow', 'remote', 'queued'].map(countStarts))).toEqual([1, 1, 1, 1])
    expect(await listPageSources()).toEqual(['first', 'remote', 'queued'])
  })

  it('reports an invalid file or a changed Temporal address, and keeps the old configuration', async () => {
    await save(createSource('first', { repository: 'missing' }))
    await up.waitFor(`The previous configuration stays in use: ${file} has one problem`)
    await expect.poll(readPage, WAIT).toContain(`${file} has one problem`)
    await save(createSource('first'), { temporal: { address: '127.0.0.1:1' } })
    await up.waitFor('cannot change while holdfast up runs')
    expect(await listPageSources()).toEqual(['first', 'remote', 'queued'])
    await save(createSource('first'))
    await up.waitFor('1 source, 3 schedules')
    expect(
      (await fetch(`${pageUrl()}/sources/first/restore`, { headers: { cookie }, redirect: 'manual' })).status,
    ).toBe(200)
  })

  it('leaves no Temporal server after SIGKILL', async () => {
    await up.stop('SIGKILL')
    await expect.poll(() => probeListener('127.0.0.1', ports.temporal), WAIT).toBe('no')
  })

  it('starts with the last valid configuration if the file is invalid, and prints a sign-in link to a terminal', async () => {
    await writeFile(file, 'sources: [')
    expect((await stat(join(dir, 'state/last-valid.yaml'))).mode & 0o777).toBe(0o600)
    expect(await refusal(['up', '--config', join(dir, 'other.yaml')])).toMatchObject({ code: 'CONFIG_INVALID' })
    const terminal = inTerminal(upArgs())
    try {
      await expect.poll(terminal.text, WAIT).toContain(`Sign in:   ${pageUrl()}/sign-in/link?code=`)
      expect(terminal.text()).toContain(`The previous configuration stays in use: ${file} has`)
      // The source has its recovery points, so the relative path of the repository has not changed.
      await expect.poll(listPageReasons, WAIT).toEqual(['configRejected'])
      await save(createSource('first'))
      await expect.poll(listPageReasons, WAIT).toEqual([])
    } finally {
      terminal.type('\x03')
    }
    expect(await terminal.ended, terminal.text()).toBe(0)
  })

  it('keeps its schedules across a restart, and serves the temporal program and the Temporal UI', async () => {
    up = await startUp('--no-schedules', '--ui-port', String(ports.ui))
    expect(await listSchedules()).toEqual(['holdfast/first/scheduled', 'holdfast/keys', 'holdfast/repositories'])
    const args = ['schedule', 'list', '--address', `127.0.0.1:${ports.temporal}`]
    expect((await run({ program: findProgram('temporal'), args })).stdout).toContain('holdfast/keys')
    const url = `http://127.0.0.1:${ports.ui}/api/v1/namespaces/default/schedules`
    expect(await (await fetch(url)).text()).toContain('holdfast/keys')
    // A form on another site has no CSRF token.
    const crossSite = await fetch(`${url}/marker`, {
      method: 'POST',
      headers: { origin: 'http://example.com' },
      body: '{}',
    })
    expect(await crossSite.text()).toMatch(/csrf/i)
  })

  it('gives Temporal a network of its own, and no files but its state', async () => {
    const [pid] = await listTemporalPids()
    expect(await readlink(`/proc/${pid}/ns/net`)).not.toBe(await readlink('/proc/self/ns/net'))
    expect(await readdir(`/proc/${pid}/root${dir}`)).toEqual(['state'])
    expect(await readdir(`/proc/${pid}/root${dir}/state`)).toEqual(['temporal'])
  })

  it.runIf(process.getuid?.() === 0)(
    'refuses another local user at Temporal, its UI and the page, and tells that user why',
    async () => {
      const request = async (user: string, port: number, path = '/') => {
        const args = [
          '--silent',
          '--output',
          '/dev/null',
          '--write-out',
          '%{http_code}',
          `http://127.0.0.1:${port}${path}`,
        ]
        return (await run({ program: 'curl', args, user }, { accept: [0, 52, 55, 56] })).stdout
      }
      const requestAll = (user: string) =>
        Promise.all([
          request(user, ports.ui),
          ...['/api/v1/status', '/metrics'].map((path) => request(user, ports.page, path)),
        ])
      expect(await requestAll('root')).toEqual(['200', '200', '200'])
      expect(await requestAll('nobody')).toEqual(['000', '401', '401'])

      // The client gives up root after it has loaded its modules, because another user may not be able to read the
      // checkout.
      const script = `
      const { connectClient } = await import('${new URL('../../src/util/network/temporal-connection.ts', import.meta.url)}')
      const connect = () => connectClient({ address: '127.0.0.1:${ports.temporal}', namespace: 'default' })
      await (await connect()).connection.close()
      process.setuid('nobody')
      await connect().then(({ connection }) => connection.close(), ({ message, next }) => console.log(message, next))`
      const { stdout } = await run({
        program: process.execPath,
        args: ['--input-type=module'],
        stdin: script,
        env: { HOME: '/nonexistent' },
      })
      expect(stdout).toMatch(/holdfast up accepts only its own user and root .* sudo/)
    },
  )

  it('stops all servers at SIGINT', async () => {
    expect(await up.stop('SIGINT'), up.output()).toBe(0)
    expect(up.output().trim().split('\n')).toHaveLength(6)
    expect(up.output()).toContain(`Its UI:    http://127.0.0.1:${ports.ui}; without internal runs: `)
    for (const port of Object.values(ports)) expect(await probeListener('127.0.0.1', port)).toBe('no')
  })

  it('sets a corrupt state file aside, and continues from the repository without it', async () => {
    const stateFile = join(dir, 'state/temporal/temporal.db')
    await rm(`${stateFile}-wal`, { force: true })
    const handle = await open(stateFile, 'r+')
    await handle.write(Buffer.alloc(100_000, 1), 0, 100_000, 8192).finally(() => handle.close())
    await save({ ...createSource('first'), ...createSource('last') })
    up = await startUp()
    await up.waitFor('Lost: the list of runs')
    expect(up.output()).toMatch(
      /temporal\.db was damaged \(.+\), and was moved to \S+temporal\.db\.damaged, so Temporal started empty/,
    )
    expect((await stat(`${stateFile}.damaged`)).size).toBeGreaterThan(100_000)
    await up.waitFor('last: the first backup is verified')
    expect(await countStarts('first')).toBe(1)
    expect(await listSchedules()).toContain('holdfast/first/scheduled')
    expect(await answer(['verify', 'first', '--config', file])).toMatchObject({ ok: true })
  })

  it('continues an interrupted first backup after a restart, without starting another run', async () => {
    await writeFile(join(dir, 'resumed.hold'), '')
    await save(createSource('resumed'))
    await expect.poll(() => countStarts('resumed'), WAIT).toBe(1)
    expect(await up.stop('SIGTERM'), up.output()).toBe(0)
    up = await startUp()
    await up.waitFor('resumed: taking')
    await rm(join(dir, 'resumed.hold'))
    await up.waitFor('resumed: the first backup is verified')
    const client = await connectClient({ address: `127.0.0.1:${ports.temporal}`, namespace: 'default' })
    const { count } = await client.workflow
      .count('WorkflowId = "backup/resumed/first"')
      .finally(() => client.connection.close())
    expect(count).toBe(1)
  })

  it('reports the lost state in the status, also after a restart, until holdfast apply', async () => {
    const readReasons = async (exitCode: number) =>
      (await answer<Overview>(['status', '--config', file], exitCode)).reasons
    await answer(['apply', '--dry-run', '--config', file])
    expect(await readReasons(3)).toMatchObject([
      { code: 'stateLost', detail: expect.stringContaining('pauses of schedules') },
    ])
    await answer(['apply', '--config', file])
    expect(await readReasons(0)).toEqual([])
  })

  it('without a sandbox, says what is exposed, and keeps its backups healthy', async () => {
    await up.stop('SIGTERM')
    await chmod(dir, 0o711)
    await mkdir(join(dir, 'bin'))
    // Stands in for a kernel that forbids user namespaces, and has no Landlock.
    for (const name of ['bwrap', 'perl'])
      await writeFile(join(dir, 'bin', name), '#!/bin/sh\necho no namespaces >&2; exit 1', { mode: 0o755 })
    vi.stubEnv('PATH', `${dir}/bin:${process.env['PATH']}`)
    up = await startUp().finally(vi.unstubAllEnvs)
    expect(up.output()).toMatch(
      /open to all users of this machine.*\nWarning: +no sandbox \(no namespaces\).*\n +next: allow user namespaces/,
    )
    await answer(['backup', 'resumed', '--verify', 'full', '--config', file])

    // These commands could create a sandbox themselves, as on another machine than the worker.
    const stdout = expect.stringMatching(/Holdfast has no sandbox on .* keys.*\n +next: install bubblewrap/)
    expect(await holdfast(['status', '--config', file])).toMatchObject({ code: 0, stdout })
    expect(await holdfast(['doctor', '--only', 'temporal', '--config', file])).toMatchObject({ code: 3, stdout })
    expect(await readPage()).toContain('Holdfast has no sandbox on')
  })

  it('restarts Temporal if it dies', async () => {
    const [temporalPid] = await listTemporalPids()
    process.kill(Number(temporalPid), 'SIGKILL')
    await up.waitFor('The Temporal server was killed')
    await expect.poll(async () => (await fetch(`${pageUrl()}/healthz`)).status, WAIT).toBe(200)
    await answer(['backup', 'resumed', '--config', file])
    expect(await up.stop('SIGTERM'), up.output()).toBe(0)
    expect(await listTemporalPids()).toEqual([])
  })

  it('refuses a Temporal address on another machine', async () => {
    await save(createSource('first'), { temporal: { address: 'temporal.example.com:7233' } })
    expect(await refusal(upArgs())).toMatchObject({
      code: 'CONFIG_INVALID',
      exitCode: 2,
      next: expect.stringContaining('holdfast worker'),
    })
  })
})
