/**
 * Runs a control worker and data workers with a configuration file each, on a Temporal server that grants only the
 * rights of a writer.
 */
import { mkdir, readFile, rm, writeFile } from 'node:fs/promises'
import { join } from 'node:path'
import type { Client } from '@temporalio/client'
import { afterAll, beforeAll, describe, expect, test } from 'vitest'
import { parse, stringify } from 'yaml'
import { createCleanup } from '../../scripts/quickstart/stack.ts'
import { startDenyingProxy } from '../../scripts/toolbox/denying-proxy.ts'
import { createAccessibleTempDir, createCluster } from '../../scripts/toolbox/postgres.ts'
import { startTemporal } from '../../scripts/toolbox/temporal.ts'
import type { BackupResult } from '../../src/contract/results.ts'
import { EXIT } from '../../src/core/errors.ts'
import type { Overview } from '../../src/monitoring/status/health.ts'
import { describeRun } from '../../src/temporal/runs/describe.ts'
import { registerSearchAttributes } from '../../src/temporal/search-attributes.ts'
import { connectClient } from '../../src/util/network/temporal-connection.ts'
import { holdfast, interrupt } from '../support/cli.ts'
import { type RunningUp, startServer, WAIT } from '../support/up.ts'
import { freePort } from '../../scripts/toolbox/ports.ts'

type Cluster = Awaited<ReturnType<typeof createCluster>>
type Change = (config: ReturnType<typeof parse>) => void

const cleanup = createCleanup()
const workers = new Map<string, RunningUp>()
let home: string
let client: Client
let proxy: Awaited<ReturnType<typeof startDenyingProxy>>
let current: Cluster
let former: Cluster

const getFile = (name = 'holdfast') => join(home, `${name}.yaml`)
const cli = (...args: string[]) => holdfast(['--config', getFile(), ...args])
const json = async <T>(...args: string[]): Promise<T> => JSON.parse((await cli('--json', ...args)).stdout)
const listReasons = async () => (await json<Overview>('status')).reasons
const listDiffering = async () => (await listReasons()).filter(({ code }) => code === 'workerDiffers')
const listIds = async () =>
  (await json<{ points: { id: string }[] }>('point', 'list', 'shop')).points.map(({ id }) => id)
const countInvoices = async (cluster: Cluster) => (await cluster.query('select from invoices', 'shop')).length
const useFormerServer: Change = ({ sources }) => {
  sources.shop.connection = former.connection('shop')
}

/** Writes the file of a worker: the operator's file, with a change. */
async function configure(name: string, change: Change = () => {}): Promise<void> {
  const config = parse(await readFile(getFile(), 'utf8'))
  change(config)
  await writeFile(getFile(name), stringify(config))
}

async function startWorker(name: string, roles: string): Promise<void> {
  const TMPDIR = join(home, `tmp-${name}`)
  await mkdir(TMPDIR, { recursive: true, mode: 0o755 })
  workers.set(name, await startServer(['--config', getFile(name), 'worker', '--roles', roles], { TMPDIR }))
}

async function stopWorker(name: string): Promise<void> {
  await workers.get(name)?.stop('SIGTERM')
  workers.delete(name)
}

/** Starts a restore in place, and returns its run once it waits for the confirmation. */
async function requestRestore(): Promise<string> {
  const { workflowId } = await json<{ workflowId: string }>('restore', 'shop', '--in-place')
  return workflowId
}

beforeAll(async () => {
  home = await createAccessibleTempDir('hf-workers-')
  cleanup.add(() => rm(home, { recursive: true, force: true }))
  const temporal = await startTemporal()
  cleanup.add(() => temporal.stop())
  client = await connectClient({ address: temporal.address, namespace: 'default' })
  cleanup.add(() => client.connection.close())
  proxy = await startDenyingProxy(temporal.address)
  cleanup.add(() => proxy.stop())
  const open = async (rows: number) => {
    const cluster = await createCluster({ dbname: 'shop' })
    cleanup.add(() => cluster.destroy())
    await cluster.query(`create table invoices as select generate_series(1, ${rows}) as id`, 'shop')
    return cluster
  }
  ;[current, former] = await Promise.all([open(200), open(150)])
  cleanup.add(() => Promise.all([...workers.keys()].map(stopWorker)).then(() => {}))

  expect(await cli('init', '--connection', current.connection('shop'))).toMatchObject({ code: EXIT.ok })
  await configure('holdfast', (config) => {
    const [repository] = Object.keys(config.repositories)
    const [driver, connection] = ['postgres-logical', current.connection('shop')]
    const schedules = { logical: { calendar: 'quarterly' } }
    const retention = { keepLast: 1 }
    config.sources = { shop: { driver, connection, repository, schedules, retention, freshness: 'off' } }
    config.temporal = { address: `127.0.0.1:${proxy.port}` }
  })
}, 240_000)
afterAll(cleanup.end, 120_000)

describe('with the rights of a writer', () => {
  test('apply prints the commands that create the search attributes, and works once they exist', async () => {
    const refused = await cli('apply')
    expect(refused.stderr).toContain('the call AddSearchAttributes')
    expect(refused.stderr).toContain(
      'temporal operator search-attribute create --namespace default --name HoldfastKind',
    )

    await registerSearchAttributes(client)
    expect(await json('apply')).toMatchObject({ create: expect.arrayContaining(['holdfast/shop/logical']) })
  })

  test('names any other refused call', async () => {
    proxy.denied.add('ListSchedules')
    const { code, stderr } = await cli('apply').finally(() => proxy.denied.clear())
    expect(stderr).toContain('TEMPORAL_DENIED: Temporal refuses the call ListSchedules')
    expect(code).toBe(EXIT.refused)
  })

  test('workers take a verified backup, and a takeover is recorded', async () => {
    for (const name of ['control', 'first']) await configure(name)
    await Promise.all([startWorker('control', 'control'), startWorker('first', 'data')])
    expect(await cli('take-over', '--here')).toMatchObject({ code: EXIT.ok })
    expect(await cli('backup', 'shop', '--verify', 'full')).toMatchObject({ code: EXIT.ok })
    expect(await listReasons()).toEqual([])
    expect((await cli('doctor', '--only', 'temporal')).stdout).not.toContain('FAIL')
  })
})

describe('if a worker has another server', () => {
  let good: string | undefined

  test('it reloads its file, and the status, apply and doctor name it', async () => {
    ;[good] = await listIds()
    await configure('first', useFormerServer)
    const text = `The configuration of the worker ${workers.get('first')?.pid}@`
    await expect.poll(listDiffering, WAIT).toEqual([expect.objectContaining({ text: expect.stringContaining(text) })])
    expect((await cli('apply')).stdout).toContain(text)
    const doctor = await cli('doctor', '--only', 'temporal')
    expect(doctor).toMatchObject({ code: EXIT.degraded, stdout: expect.stringContaining('in the server of shop') })
  })

  test('its backup is marked, prunes nothing, and is no default', async () => {
    const backup = await json<BackupResult>('backup', 'shop', '--verify', 'full')
    expect(backup).toMatchObject({ outcome: 'degraded', warnings: [{ id: 'unapplied-config' }] })
    expect(await listIds()).toEqual(expect.arrayContaining([good, backup.id]))
    expect((await json<Overview>('status')).sources[0]).toMatchObject({ newest: good })
    expect(await json('restore', 'shop')).toMatchObject({ id: good })
  })

  test('it deletes nothing on request', async () => {
    const marked = (await listIds()).find((id) => id !== good) ?? ''
    const { stderr } = await cli('point', 'delete', 'shop', marked, '--confirm', marked)
    expect(stderr).toContain('CONFIG_DIFFERS')
    expect(await listIds()).toHaveLength(2)
  })

  test('it rotates no keys', async () => {
    expect((await cli('keys', 'rotate')).stderr).toContain('CONFIG_DIFFERS')
  })

  test('a scheduled backup waits until it has the applied configuration', async () => {
    await client.schedule.getHandle('holdfast/shop/logical').trigger()
    const findRun = async () =>
      (await client.schedule.getHandle('holdfast/shop/logical').describe()).info.recentActions[0]?.action.workflow
        .workflowId
    await expect.poll(findRun, WAIT).toBeDefined()
    const run = (await findRun()) ?? ''
    const getLastStep = async () => (await describeRun(client, run)).view?.steps.at(-1)?.id
    await expect.poll(getLastStep, WAIT).toBe('awaitConfig')

    await configure('first')
    expect(await client.workflow.getHandle(run).result()).toMatchObject({ outcome: 'success', warnings: [] })
    expect(await listDiffering()).toEqual([])
  })

  test('it leaves backups to a worker that has the applied configuration', async () => {
    await configure('second', useFormerServer)
    await startWorker('second', 'data')
    for (let count = 0; count < 4; count++) expect(await json('backup', 'shop')).toMatchObject({ outcome: 'success' })
  })

  test('it writes to no other server than the one of the preview', async () => {
    await stopWorker('second')
    await current.query('delete from invoices where id > 190', 'shop')
    const run = await requestRestore()
    await stopWorker('first')
    await startWorker('second', 'data')

    const { stderr } = await cli('run', 'confirm', run, '--preview', '1')
    expect(stderr).toContain('sources.shop is another server than when this run inspected it')
    expect([await countInvoices(current), await countInvoices(former)]).toEqual([190, 150])
  })
})

describe('if the control worker is down', () => {
  let run: string
  beforeAll(async () => {
    await stopWorker('second')
    await startWorker('first', 'data')
    run = await requestRestore()
    await stopWorker('control')
  }, 240_000)

  test('a confirmation expires', async () => {
    const { code, stderr } = await cli('run', 'confirm', run, '--preview', '1')
    expect(stderr).toContain('Waiting for a control worker to accept the action confirm')
    expect(stderr).toContain('UPDATE_EXPIRED')
    expect(code).toBe(EXIT.unreachable)
  })

  test('Ctrl-C says that the confirmation will not take effect', async () => {
    const args = ['--config', getFile(), 'run', 'confirm', run, '--preview', '1']
    const { code, stdout } = await interrupt(args, /Waiting for a control worker/)
    expect({ code, stdout }).toEqual({ code: EXIT.cancelled, stdout: expect.stringContaining('will not take effect') })
  })

  test('neither acts when the worker returns, and an update without an expiry still does', async () => {
    await startWorker('control', 'control')
    await expect
      .poll(async () => (await describeRun(client, run)).view, WAIT)
      .toMatchObject({ log: [], decision: { kind: 'confirmation' } })
    expect(await countInvoices(current)).toBe(190)

    const handle = client.workflow.getHandle(run)
    await handle.executeUpdate('confirm', { args: [{ actor: 'ana', preview: 1 }] })
    await handle.result()
    expect(await countInvoices(current)).toBe(200)
  })
})

test('a server that is down does not stop the discovery on another one', { timeout: 240_000 }, async () => {
  const down = `host=127.0.0.1 port=${await freePort()}`
  await configure('holdfast', (config) => {
    const server = { ...config.sources.shop, allDatabases: { exclude: ['shop'] } }
    config.sources = { down: { ...server, connection: down }, up: { ...server, connection: current.connection() } }
  })
  await configure('control')
  await current.query('create database crm')

  const listSchedules = async () => (await Array.fromAsync(client.schedule.list())).map(({ scheduleId }) => scheduleId)
  await expect.poll(listSchedules, WAIT).toContain('holdfast/crm/logical')
  expect(await listReasons()).toContainEqual(expect.objectContaining({ detail: expect.stringContaining('down') }))
})
