/** `holdfast up` notices that its own Temporal, disks and mounts are in trouble. */
import { mkdir, mkdtemp, readFile, rm, utimes, writeFile } from 'node:fs/promises'
import { randomBytes } from 'node:crypto'
import { tmpdir } from 'node:os'
import { dirname, join } from 'node:path'
import { afterAll, beforeAll, beforeEach, describe, expect, it, onTestFinished, vi } from 'vitest'
import { parse, stringify } from 'yaml'
import { freePort } from '../../scripts/toolbox/ports.ts'
import { loadConfig } from '../../src/config/load.ts'
import type { RetentionReport } from '../../src/contract/results.ts'
import { listMarkedPids } from '../../src/util/process/find-processes.ts'
import type { Overview } from '../../src/monitoring/status/health.ts'
import { findStall } from '../../src/temporal/liveness.ts'
import { withNewClient } from '../../workers/background-tasks.ts'
import { createSelfCheck } from '../../workers/self-check.ts'
import { answer, holdfast, refusal } from '../support/cli.ts'
import { mountSilentDisk, mountSmallDisk } from '../support/disks.ts'
import { getPostponedCalendar } from '../support/postpone-schedules.ts'
import { type HttpReceiver, startHttpReceiver } from '../support/receivers.ts'
import { type RunningUp, startServer, WAIT } from '../support/up.ts'

let dir: string
let file: string
let pageUrl: string
let receiver: HttpReceiver
let disks: Record<'state' | 'scratch', ReturnType<typeof mountSmallDisk>>
let up: RunningUp

const cli = (...args: string[]) => [...args, '--config', file]
const readHealth = async () => (await fetch(`${pageUrl}/healthz`)).status
const readMessages = () => JSON.stringify(receiver.received.map(({ body }) => body))
const listReasons = async () =>
  (JSON.parse((await holdfast(cli('status', '--json'))).stdout) as Overview).reasons.map(({ code }) => code)
const listTemporalPids = () => listMarkedPids(join(dir, 'state/temporal/temporal.db'))

describe.runIf(process.getuid?.() === 0)("Holdfast's own health", { timeout: 400_000 }, () => {
  beforeAll(async () => {
    dir = await mkdtemp(join(tmpdir(), 'holdfast-own-health-'))
    file = join(dir, 'holdfast.yaml')
    receiver = await startHttpReceiver()
    disks = { state: mountSmallDisk(join(dir, 'state'), '64m'), scratch: mountSmallDisk(join(dir, 'scratch'), '16m') }
    await answer(cli('init', '--no-connection'))
    const source = async (name: string) => {
      await mkdir(join(dir, name, 'uploads'), { recursive: true })
      await writeFile(join(dir, name, 'page'), randomBytes(100_000))
      const schedules = { scheduled: { calendar: getPostponedCalendar() } }
      return { driver: 'files', root: join(dir, name), repository: 'hot', scratchDir: join(dir, 'scratch'), schedules }
    }
    const settings = {
      temporal: { address: `127.0.0.1:${await freePort()}` },
      sources: { site: await source('site'), other: await source('other') },
      notifications: { allowPrivateAddresses: true, channels: { hook: { type: 'webhook', url: receiver.url } } },
    }
    await writeFile(file, stringify({ ...parse(await readFile(file, 'utf8')), ...settings }))
    const port = await freePort()
    pageUrl = `http://127.0.0.1:${port}`
    up = await startServer(cli('up', '--port', String(port)))
    for (const name of ['site', 'other']) await up.waitFor(`${name}: the first backup is verified`)
  }, 300_000)
  afterAll(async () => {
    await up?.stop('SIGTERM')
    await receiver?.close()
    for (const disk of Object.values(disks)) disk.unmount()
    await rm(dir, { recursive: true, force: true })
  })
  beforeEach(() => void receiver.received.splice(0))

  it('restarts a killed Temporal, and says so without quoting its log', async () => {
    process.kill(Number((await listTemporalPids())[0]), 'SIGKILL')
    await expect.poll(readMessages, WAIT).toMatch(/The Temporal server was killed\./)
    await expect.poll(readHealth, WAIT).toBe(200)
    await answer(cli('backup', 'site'))
    expect(up.output()).not.toContain('temporalio_')
  })

  it('restores the schedules if Temporal restarts without its state, reports the loss, and prunes nothing until holdfast apply', async () => {
    const listPoints = async () =>
      (await answer<{ points: { id: string }[] }>(cli('point', 'list', 'site'))).points.map(({ id }) => id)
    const before = await listPoints()
    const [pid] = await listTemporalPids()
    for (const suffix of ['', '-wal', '-shm'])
      await rm(join(dir, `state/temporal/temporal.db${suffix}`), { force: true })
    process.kill(Number(pid), 'SIGKILL')
    await up.waitFor('Lost: the list of runs')
    await expect.poll(readHealth, WAIT).toBe(200)
    expect(await answer(cli('apply', '--dry-run'))).toMatchObject({ create: [] })
    await expect.poll(readMessages, WAIT).toContain('Nothing is pruned, and a restore may be unfinished')

    const written = parse(await readFile(file, 'utf8'))
    written.sources.site.retention = { keepLast: 1 }
    await writeFile(file, stringify(written))
    await up.waitFor('Reloaded')
    await answer(cli('backup', 'site', '--verify', 'full'))
    const waits = { suspended: expect.stringContaining('holdfast apply') }
    expect(await answer(cli('prune', 'site'), 3)).toMatchObject([{ ...waits, delete: [] }])
    const [planned] = await answer<RetentionReport[]>(cli('prune', 'site', '--dry-run'), 3)
    expect(planned).toMatchObject({ ...waits, delete: expect.arrayContaining([expect.anything()]) })
    expect(await listPoints()).toEqual(expect.arrayContaining(before))

    await answer(cli('apply'))
    expect(await answer(cli('prune', 'site'))).toMatchObject([{ delete: planned?.delete }])
    await expect.poll(readMessages, WAIT).toContain('This incident is over. The problem was: Temporal lost its state')
  })

  it('is unhealthy while a schedule is missing, and says so itself if the notifier is missing', async () => {
    await withNewClient(await loadConfig(file), ({ schedule }) => schedule.getHandle('holdfast/incidents').delete())
    await expect.poll(readHealth, WAIT).toBe(503)
    await expect.poll(readMessages, WAIT).toContain('Missing: holdfast/incidents')
    await answer(cli('apply'))
    await expect.poll(readHealth, WAIT).toBe(200)
  })

  it('sends a failure to start once an hour, and does not take a second instance for one', async () => {
    const countFailures = () =>
      receiver.received.filter(({ body }) => JSON.stringify(body).includes('holdfast up cannot run')).length
    expect(await refusal(cli('up'))).toMatchObject({ code: 'BUSY' })
    expect(countFailures()).toBe(0)

    const stateDir = join(dir, 'failing-state')
    const startOnBusyPort = () => refusal(cli('up', '--state-dir', stateDir, '--port', new URL(pageUrl).port))
    for (let start = 0; start < 2; start++) await startOnBusyPort()
    expect(countFailures()).toBe(1)
    expect(readMessages()).toContain('the port is in use')

    const longAgo = new Date(Date.now() - 3_601_000)
    await utimes(join(stateDir, 'failure-announced'), longAgo, longAgo)
    await startOnBusyPort()
    expect(countFailures()).toBe(2)
  })

  it('refuses the worker of another installation', async () => {
    const other = join(dir, 'second/holdfast.yaml')
    await mkdir(dirname(other))
    await answer(['init', '--no-connection', '--config', other])
    await writeFile(
      other,
      stringify({ ...parse(await readFile(other, 'utf8')), temporal: (await loadConfig(file)).temporal }),
    )
    expect(await refusal(['worker', '--config', other])).toMatchObject({
      message: expect.stringContaining('another installation'),
    })
  })

  it('reports a Temporal that hangs, and its recovery', async () => {
    const pid = Number((await listTemporalPids())[0])
    process.kill(pid, 'SIGSTOP')
    try {
      await expect.poll(readMessages, WAIT).toContain('Temporal runs no workflows')
      expect(await readHealth()).toBe(503)
    } finally {
      process.kill(pid, 'SIGCONT')
    }
    await expect.poll(readMessages, WAIT).toContain('This incident is over')
    expect(await readHealth()).toBe(200)
  })

  it('finds a Temporal that answers but whose timers are overdue or in the future, and restarts it', async () => {
    const config = await loadConfig(file)
    const findAt = (offsetMs: number) => withNewClient(config, (client) => findStall(client, Date.now() + offsetMs))
    expect(await Promise.all([0, 600_000, -600_000].map(findAt))).toEqual([
      undefined,
      expect.any(String),
      expect.any(String),
    ])

    const temporal = { restart: vi.fn(), isDown: () => false, takeFailure: () => undefined }
    const now = () => Date.now() + 600_000
    const selfCheck = createSelfCheck({
      getConfig: () => config,
      temporal,
      isInService: () => true,
      hasSchedules: true,
      stateDir: dir,
      report() {},
      now,
    })
    for (let check = 0; check < 18; check++) await selfCheck.check()
    expect(selfCheck.listProblems()).toEqual(['Temporal runs no workflows'])
    expect(receiver.received.map(({ body }) => JSON.stringify(body))).toEqual([
      expect.stringContaining('has run nothing since'),
    ])
    expect(temporal.restart).toHaveBeenCalledOnce()
  })

  it('warns before the state disk is full, notifies when it is, and continues afterwards', async () => {
    onTestFinished(disks.state.free)
    await disks.state.fill(5_000_000)
    await expect.poll(listReasons, WAIT).toEqual(['diskLow'])
    const stdout = expect.stringMatching(/WARN disks the state folder: free space: .* free of/)
    expect(await holdfast(cli('doctor', '--only', 'disks'))).toMatchObject({ code: 3, stdout })
    expect(await readHealth()).toBe(200)

    await disks.state.fill()
    await expect.poll(readMessages, WAIT).toContain('The disk of the state folder is full')
    expect(await readHealth()).toBe(503)
    process.kill(Number((await listTemporalPids())[0]), 'SIGKILL')
    await up.waitFor('Temporal runs no workflows')
    disks.state.free()
    await expect.poll(readHealth, WAIT).toBe(200)
    await answer(cli('backup', 'site'))
    await expect.poll(listReasons, WAIT).toEqual([])
  })

  it('names a full scratch disk, and does not blame the backup', async () => {
    onTestFinished(disks.scratch.free)
    await disks.scratch.fill()
    expect(await refusal(cli('verify', 'site'))).toMatchObject({ code: 'SPACE_SHORT' })
    expect(await listReasons()).toEqual(['diskLow'])
    await expect.poll(readMessages, WAIT).toContain('The disk of the scratch folder is full')
    disks.scratch.free()
    await expect.poll(readHealth, WAIT).toBe(200)
  })

  it('backs up the rest of a source with a silent mount, and refuses to restore over it', async () => {
    onTestFinished(mountSilentDisk(join(dir, 'site/uploads')))
    // More attempts than Node has threads.
    for (let attempt = 0; attempt < 5; attempt++) {
      const { code, stdout } = await holdfast(cli('backup', 'site'))
      expect([code, stdout]).toEqual([3, expect.stringMatching(/file systems that do not answer\): uploads\//)])
    }
    const message = expect.stringContaining('site/uploads does not answer')
    expect(await refusal(cli('restore', 'site', '--in-place', '--confirm', 'any'))).toMatchObject({
      code: 'SOURCE_UNREACHABLE',
      message,
    })
    await answer(cli('backup', 'other', '--verify', 'full'))
  })

  it('fails only the backups of a source whose root is silent, and still verifies its recovery points', async () => {
    onTestFinished(mountSilentDisk(join(dir, 'other')))
    expect(await refusal(cli('backup', 'other'))).toMatchObject({
      code: 'SOURCE_UNREACHABLE',
      message: expect.stringContaining('answer'),
    })
    await answer(cli('verify', 'other'))
  })

  it('reports a silent repository, and keeps serving the page', async () => {
    const { path = '' } = (await loadConfig(file)).repositories['hot'] as { path?: string }
    onTestFinished(mountSilentDisk(path))
    await expect.poll(readMessages, WAIT).toContain('The disk of the repository hot is full or does not answer')
    expect(await listReasons()).toContain('repositoryUnreachable')
    const readStatus = async () => (await fetch(`${pageUrl}/api/v1/status`)).text()
    await expect.poll(readStatus, WAIT).toContain('repositoryUnreachable')
  })
})
