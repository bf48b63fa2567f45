/**
 * Two control planes share the repositories of one installation: real Temporal servers, workers and folder
 * repositories.
 */
import { cp, mkdir, mkdtemp, readdir, readFile, rename, rm, writeFile } from 'node:fs/promises'
import { tmpdir } from 'node:os'
import { join } from 'node:path'
import type { Client } from '@temporalio/client'
import { afterAll, beforeAll, describe, expect, it } from 'vitest'
import { parse, stringify } from 'yaml'
import { createCleanup } from '../../scripts/quickstart/stack.ts'
import { freePort } from '../../scripts/toolbox/ports.ts'
import { startTemporal } from '../../scripts/toolbox/temporal.ts'
import { parseAddress, type TemporalEndpoint, withShortConnection } from '../../src/util/network/temporal-connection.ts'
import type { Overview } from '../../src/monitoring/status/health.ts'
import type { PointListing } from '../../src/history/list-points.ts'
import { readOwnership } from '../../src/temporal/notices.ts'
import { answer, holdfast, refusal } from '../support/cli.ts'
import { getPostponedCalendar } from '../support/postpone-schedules.ts'
import { startHttpReceiver } from '../support/receivers.ts'
import { startStallingProxy } from '../support/stalling-proxy.ts'
import { type RunningUp, spawnServer, startServer, WAIT } from '../support/up.ts'

const RECORDS = 'holdfast/takeovers'
const cleanup = createCleanup()
afterAll(() => cleanup.end())

/**
 * Creates the repositories `hot` and `dr`, two Temporal servers, and a function that writes the configuration of a
 * machine.
 */
async function createInstallation(source: object) {
  const dir = await mkdtemp(join(tmpdir(), 'holdfast-takeover-'))
  cleanup.add(() => rm(dir, { recursive: true, force: true }))
  const [east, west, receiver] = await Promise.all([startTemporal(), startTemporal(), startHttpReceiver()])
  cleanup.add(async () => void (await Promise.all([east.stop(), west.stop(), receiver.close()])))
  const root = join(dir, 'uploads')
  await mkdir(root)
  await writeFile(join(root, 'invoice.txt'), 'paid')

  const template = join(dir, 'holdfast.yaml')
  await answer(['init', '--no-connection', '--config', template, '--keys', join(dir, 'keys')])
  const repositories = {
    hot: { type: 'folder', path: join(dir, 'hot') },
    dr: { type: 'folder', path: join(dir, 'dr') },
  }
  const schedules = { scheduled: { calendar: getPostponedCalendar() }, retention: { calendar: getPostponedCalendar() } }
  const settings = {
    ...parse(await readFile(template, 'utf8')),
    repositories,
    sources: { uploads: { driver: 'files', root, repository: 'hot', schedules, ...source } },
    notifications: { allowPrivateAddresses: true, channels: { hook: { type: 'webhook', url: receiver.url } } },
  }
  await writeFile(template, stringify(settings))
  for (const name of Object.keys(repositories)) await answer(['repository', 'init', name, '--config', template])

  const addMachine = async (name: string, temporal: object) => {
    const file = join(dir, name, 'holdfast.yaml')
    await mkdir(join(dir, name))
    const written = parse(await readFile(template, 'utf8'))
    await writeFile(file, stringify({ ...written, temporal }))
    await cp(join(dir, 'keys'), join(dir, name, 'keys'), { recursive: true })
    return (...args: string[]) => [...args, '--config', file]
  }
  const listAnnouncements = () =>
    receiver.received.filter(({ body }) => body.title === 'Another control plane has taken over')
  return { dir, east, west, receiver, addMachine, listAnnouncements }
}

type Installation = Awaited<ReturnType<typeof createInstallation>>
type Machine = Awaited<ReturnType<Installation['addMachine']>>

function keep(server: RunningUp): RunningUp {
  cleanup.add(async () => void (await server.stop('SIGKILL')))
  return server
}

const call = <T>(server: TemporalEndpoint, use: (client: Client) => Promise<T>) =>
  withShortConnection(server, 60_000, use)
const listSchedules = async (server: TemporalEndpoint) =>
  (await call(server, ({ schedule }) => Array.fromAsync(schedule.list()))).map(({ scheduleId }) => scheduleId).sort()
const listIds = async (machine: Machine) =>
  (await answer<PointListing>(machine('point', 'list', 'uploads'))).points.map(({ id }) => id)
const listReasons = async (machine: Machine) =>
  (JSON.parse((await holdfast(machine('status', '--json'))).stdout) as Overview).reasons.map(({ code }) => code)

describe('take-over --here', { timeout: 300_000 }, () => {
  let installation: Installation
  let old: Machine
  let next: Machine

  beforeAll(async () => {
    installation = await createInstallation({ retention: { keepLast: 50 } })
    old = await installation.addMachine('old', { address: installation.east.address })
    next = await installation.addMachine('next', { address: installation.west.address })
    // Only the old control plane has rules that would delete something.
    const file = old().at(-1) ?? ''
    await writeFile(file, (await readFile(file, 'utf8')).replace('keepLast: 50', 'keepLast: 1'))
    await Promise.all([answer(old('apply')), answer(next('apply', '--no-schedules'))])
    keep(await startServer(next('worker')))
    for (let count = 0; count < 2; count++) await answer(next('backup', 'uploads', '--verify', 'full'))
  }, 300_000)

  it('keeps a control plane that cannot see the record from deleting the backups of the new one', async () => {
    const { dir } = installation
    expect(await answer(next('take-over', '--here'))).toMatchObject({
      takeover: { number: 1, address: installation.west.address },
      repositories: [{ repository: 'hot' }, { repository: 'dr' }],
    })
    await answer(next('backup', 'uploads', '--verify', 'full'))
    const ids = await listIds(next)

    // An unsigned file in place of the record hides it, and keeps the new control plane from writing it again.
    const hidden = await Promise.all(
      ['hot', 'dr'].map(async (name) =>
        join(dir, name, RECORDS, 'v1', ...(await readdir(join(dir, name, RECORDS, 'v1')))),
      ),
    )
    for (const file of hidden) {
      await rename(file, `${file}.hidden`)
      await writeFile(file, '{}')
    }
    keep(await startServer(old('worker')))
    expect(await refusal(old('prune', 'uploads'))).toMatchObject({
      code: 'TAKEN_OVER',
      message: expect.stringContaining(ids.at(-1) ?? ''),
    })
    await holdfast(old('backup', 'uploads'))
    const after = await listIds(next)
    expect(after).toEqual(expect.arrayContaining(ids))
    expect(after).toHaveLength(ids.length + 1)
    expect(await listSchedules(installation.east)).toContain('holdfast/uploads/scheduled')

    await call(installation.east, ({ schedule }) => schedule.getHandle('holdfast/uploads/retention').pause())
    await expect
      .poll(
        async () =>
          (await call(installation.east, ({ schedule }) => Array.fromAsync(schedule.list()))).some(
            ({ state }) => state.paused,
          ),
        WAIT,
      )
      .toBe(true)
    // A second worker must not repeat the announcement.
    keep(await startServer(old('worker')))
    for (const file of hidden) await rename(`${file}.hidden`, file)
  })

  it('stops the schedules of the old control plane, says so once, and still restores there', async () => {
    const { east, listAnnouncements } = installation
    await expect.poll(() => listSchedules(east), WAIT).toEqual(['holdfast/uploads/retention'])
    await expect.poll(listAnnouncements, WAIT).not.toEqual([])
    expect(await listReasons(old)).toContain('takenOver')
    expect(await listReasons(old)).not.toContain('scheduleMissing')
    expect(await listReasons(next)).not.toContain('takenOver')
    expect(await refusal(old('apply'))).toMatchObject({
      code: 'TAKEN_OVER',
      next: expect.stringContaining('take-over --here'),
    })

    const { instance } = await answer<{ instance: string }>(old('restore', 'uploads'))
    expect(await readdir(join(tmpdir(), instance), { recursive: true })).toContainEqual(
      expect.stringContaining('invoice.txt'),
    )
    await answer(old('instance', 'discard', 'uploads', instance))

    // The status has a problem, which the owner of the repositories would report.
    const messages = installation.receiver.received.length
    const options = { workflowId: 'notify/late', taskQueue: 'holdfast', args: [{ repeatFor: '1s' }] }
    await call(east, ({ workflow }) => workflow.execute('notify', options))
    expect(JSON.stringify(installation.receiver.received.slice(messages))).not.toContain('taken over')
    expect(listAnnouncements()).toHaveLength(1)
  })

  it('goes back with a higher number, and then refuses deletions by the other control plane', async () => {
    expect(await answer(old('take-over', '--here'))).toMatchObject({ takeover: { number: 2 } })
    const ids = await listIds(next)
    const file = next().at(-1) ?? ''
    await writeFile(file, (await readFile(file, 'utf8')).replace('keepLast: 50', 'keepLast: 1'))
    const deletion = await refusal(next('point', 'delete', 'uploads', ids[0] ?? '', '--confirm', ids[0] ?? ''))
    expect(deletion).toMatchObject({ code: 'TAKEN_OVER' })
    expect(await listIds(next)).toEqual(ids)

    await expect.poll(() => listSchedules(installation.west), WAIT).toEqual([])
    await answer(old('prune', 'uploads'))
    expect((await listIds(old)).length).toBeLessThan(ids.length)
    expect(await listReasons(old)).toContain('schedulePaused')
  })
})

it('keeps holdfast up in charge after it has lost its state, but not after a takeover by another machine', {
  timeout: 300_000,
}, async () => {
  const { dir, west, addMachine } = await createInstallation({})
  const temporal = { address: `127.0.0.1:${await freePort()}`, namespace: 'default' }
  const machine = await addMachine('single', temporal)
  const startUp = async () => keep(await startServer(machine('up', '--port', '0')))
  const first = await startUp()
  await answer(machine('take-over', '--here'))
  await first.stop('SIGTERM')
  await rm(join(dir, 'single/state'), { recursive: true })

  const second = await startUp()
  await expect
    .poll(() => call(temporal, readOwnership), WAIT)
    .toMatchObject({ own: { number: 1 }, replacedBy: undefined })
  await expect.poll(() => listSchedules(temporal), WAIT).toContain('holdfast/uploads/scheduled')

  await answer((await addMachine('other', { address: west.address }))('take-over', '--here'))
  await second.waitFor('has stopped its schedules, retention and notifications')
  await expect.poll(() => listSchedules(temporal), WAIT).toEqual([])
  expect(await second.stop('SIGTERM')).toBe(0)
})

describe('take-over', { timeout: 300_000 }, () => {
  let installation: Installation
  let proxy: Awaited<ReturnType<typeof startStallingProxy>>
  let machines: Record<'control' | 'database' | 'laptop', Machine>
  let host: RunningUp
  let control: RunningUp
  let spare: RunningUp
  let eastAddress: string

  beforeAll(async () => {
    installation = await createInstallation({ host: 'db2', replicas: ['dr'] })
    const { east, west, addMachine } = installation
    proxy = await startStallingProxy(parseAddress(east.address))
    cleanup.add(proxy.stop)
    eastAddress = `127.0.0.1:${proxy.port}`
    const temporal = { address: eastAddress, standby: { address: west.address } }
    machines = {
      control: await addMachine('control', temporal),
      database: await addMachine('database', temporal),
      laptop: await addMachine('laptop', temporal),
    }
    await answer(machines.control('apply'))
    ;[control, host] = (
      await Promise.all([
        startServer(machines.control('worker')),
        startServer(machines.database('worker', '--roles', 'host:db2')),
      ])
    ).map(keep) as [RunningUp, RunningUp]
    await answer(machines.laptop('backup', 'uploads', '--verify', 'full'))
  }, 300_000)

  it('refuses without a standby, and in holdfast up', async () => {
    const single = await installation.addMachine('single', { address: eastAddress })
    expect(await refusal(single('take-over'))).toMatchObject({ code: 'CONFIG_INVALID', object: 'temporal.standby' })
    expect(await refusal(machines.laptop('up'))).toMatchObject({ code: 'CONFIG_INVALID', object: 'temporal.standby' })
  })

  it('refuses while the first Temporal works on a restore', async () => {
    // The restore waits for its confirmation.
    const workflowId = 'restore/uploads/unconfirmed'
    const args = [{ source: 'uploads', recoveryPoint: 'latest', requestedBy: 'ana', inPlace: true }]
    await call(installation.east, ({ workflow }) =>
      workflow.start('restore', { workflowId, taskQueue: 'holdfast', args }),
    )
    const listRunning = async () =>
      (JSON.parse((await holdfast(machines.laptop('status', '--json'))).stdout) as { running: object[] }).running
    const showRun = async () => (await holdfast(machines.laptop('run', 'show', workflowId))).stdout
    await expect.poll(showRun, WAIT).toContain('holdfast run confirm')
    await expect.poll(listRunning, WAIT).toContainEqual(expect.objectContaining({ workflowId }))
    expect(await refusal(machines.laptop('take-over', '--no-worker'))).toMatchObject({
      code: 'BUSY',
      object: workflowId,
    })
    await answer(machines.laptop('run', 'cancel', workflowId))
    await expect.poll(listRunning, WAIT).toEqual([])
  })

  it('takes over from a silent Temporal with a recovery kit, and the worker of a host and a command follow', async () => {
    const { dir, west } = installation
    const [kit, passphrase] = [join(dir, 'kit.age'), join(dir, 'passphrase')]
    await writeFile(passphrase, 'a passphrase for the test')
    await answer(machines.control('keys', 'export', kit, '--passphrase-file', passphrase))
    await control.stop('SIGKILL')
    // This run is still open when the first Temporal is used again.
    await answer(machines.laptop('verify', 'uploads', '--detach'))
    proxy.stallAt(/./s, { everything: true })
    await rename(join(dir, 'hot'), join(dir, 'hot-lost'))

    spare = keep(spawnServer(['take-over', kit, '--into', join(dir, 'spare'), '--passphrase-file', passphrase]))
    await spare.waitFor(`Worker control,data is connected to ${west.address}`)
    expect(spare.output()).toMatch(/takeover 1\)\.\n {2}hot: NOT recorded.*\n {2}dr: recorded\n/)
    await host.waitFor(`Worker host:db2 is connected to ${west.address}`)
    expect(await listSchedules(west)).toContain('holdfast/uploads/scheduled')
    expect(await answer(machines.laptop('backup', 'uploads'), 3)).toMatchObject({ storedIn: [{ repository: 'dr' }] })
  })

  it('keeps the number if the command is repeated', async () => {
    expect(await answer(machines.laptop('take-over', '--no-worker'), 3)).toMatchObject({
      takeover: { number: 1 },
      terminated: [],
    })
  })

  it('keeps a restarted worker away from the old Temporal, even if nothing else tells it of the takeover', async () => {
    const { dir, west } = installation
    expect(await host.stop('SIGTERM')).toBe(0)
    const file = machines.database().at(-1) ?? ''
    const text = await readFile(file, 'utf8')
    const silentWest = await startStallingProxy(parseAddress(west.address))
    await silentWest.stop()
    const unreachable = `127.0.0.1:${silentWest.port}`
    const stateFile = join(dir, 'database/state/takeover.json')
    const state = await readFile(stateFile, 'utf8')
    await writeFile(stateFile, state.replace(west.address, unreachable))
    await writeFile(
      file,
      text
        .replace(west.address, unreachable)
        .replace(eastAddress, installation.east.address)
        .replace(join(dir, 'dr'), join(dir, 'none')),
    )
    expect(await holdfast(machines.database('worker', '--roles', 'host:db2'))).toMatchObject({
      stderr: expect.stringContaining(`Temporal at ${unreachable} does not answer`),
    })

    await Promise.all([writeFile(file, text), writeFile(stateFile, state)])
    host = keep(await startServer(machines.database('worker', '--roles', 'host:db2')))
    expect(host.output()).toContain(`connected to ${west.address}`)
  })

  it('stops the old control plane when its region returns', async () => {
    const { dir, east, west, listAnnouncements } = installation
    await rename(join(dir, 'hot-lost'), join(dir, 'hot'))
    proxy.recover()
    proxy.disconnect()
    control = keep(await startServer(machines.control('worker')))
    expect(control.output()).toContain(`connected to ${west.address}`)
    await expect.poll(() => listSchedules(east), WAIT).toEqual([])
    await expect.poll(() => readdir(join(dir, 'hot', RECORDS, 'v1')).catch(() => []), WAIT).toHaveLength(1)
    await expect.poll(listAnnouncements, WAIT).toHaveLength(1)
  })

  it('moves the control plane back, and ends the runs that were left open there', async () => {
    const { east, west } = installation
    expect(await answer(machines.laptop('take-over', '--back'))).toMatchObject({
      takeover: { number: 2, address: eastAddress },
      terminated: [expect.stringContaining('uploads')],
    })
    for (const worker of [control, host, spare]) await worker.waitFor(`is connected to ${eastAddress}`)
    await expect.poll(() => listSchedules(west), WAIT).toEqual([])
    expect(await listSchedules(east)).toContain('holdfast/uploads/scheduled')
    expect(await spare.stop('SIGINT')).toBe(3)
    await answer(machines.laptop('backup', 'uploads', '--verify', 'full'))
    expect(await listReasons(machines.laptop)).not.toContain('recordsMissing')
  })

  it('reports an idle Temporal that does not answer', async () => {
    await installation.west.stop()
    await expect.poll(() => listReasons(machines.laptop), { ...WAIT, interval: 5_000 }).toContain('standbyUnreachable')
    const { stdout } = await holdfast(machines.laptop('doctor', '--only', 'temporal'))
    expect(stdout).toContain(`Temporal at ${installation.west.address} does not answer`)
  })

  it('refuses to move to a Temporal that does not answer, and --into without a kit', async () => {
    expect(await refusal(machines.laptop('take-over', '--no-worker'))).toMatchObject({
      message: expect.stringContaining('nothing was changed'),
      next: expect.stringContaining('temporal.standby.address'),
    })
    expect(await refusal(machines.laptop('take-over', '--into', 'elsewhere'))).toMatchObject({ code: 'INPUT_INVALID' })
  })
})
