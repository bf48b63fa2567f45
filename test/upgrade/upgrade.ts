/** Upgrades an installation that has schedules and a waiting restore, in the way that docs/upgrading.md describes. */
import { readFile, rm, writeFile } from 'node:fs/promises'
import { join } from 'node:path'
import { setTimeout as delay } from 'node:timers/promises'
import type { Client } from '@temporalio/client'
import { unpackRelease } from '../../scripts/package/install.ts'
import { type Cleanup, createCleanup } from '../../scripts/quickstart/stack.ts'
import { freePort } from '../../scripts/toolbox/ports.ts'
import { createAccessibleTempDir, createCluster } from '../../scripts/toolbox/postgres.ts'
import { until } from '../../src/util/concurrency/wait.ts'
import { connectClient } from '../../src/util/network/temporal-connection.ts'
import { run, startDaemon } from '../../src/util/process/run.ts'
import { postponeInitSchedules } from '../support/postpone-schedules.ts'

interface UpgradeOptions {
  oldArchive: string
  /** Installs the new version in the empty folder `dir`. */
  installNew(dir: string): Promise<unknown>
  say?(line: string): void
}

const TIMEOUT_MS = 300_000

/** Throws if the new version cannot continue the work of the old one. */
export async function testUpgrade(options: UpgradeOptions): Promise<void> {
  const cleanup = createCleanup()
  await upgrade(options, cleanup).finally(cleanup.end)
}

async function upgrade({ oldArchive, installNew, say = () => {} }: UpgradeOptions, cleanup: Cleanup): Promise<void> {
  const dir = await createAccessibleTempDir('holdfast-upgrade-')
  cleanup.add(() => rm(dir, { recursive: true, force: true }))
  const cluster = await createCluster({ dbname: 'orders' })
  cleanup.add(() => cluster.destroy())
  await cluster.query('create table orders as select generate_series(1, 1000) as id', 'orders')
  const installation = await createInstallation(dir, cleanup)
  const { holdfast, folder } = installation

  await unpackRelease(oldArchive, folder)
  say(`installed ${await holdfast(['--version'])}`)
  const connection = `postgres://postgres@${cluster.address}:${cluster.port}/`
  await holdfast(['init', '--connection', connection, '--restore-connection', 'user=postgres'])
  const old = await installation.start('orders: the first backup is verified')
  const schedules = await listSchedules(old.client)

  await cluster.query('delete from orders where id > 900', 'orders')
  const [, confirm] = /To confirm: holdfast (.+)/.exec(await holdfast(['restore', 'orders', '--in-place'], [9])) ?? []
  const [, , workflowId] = confirm?.split(' ') ?? []
  if (!confirm || !workflowId || schedules.length === 0)
    throw new Error('The old version has no waiting restore, or no schedules')
  say(`the old version has ${schedules.length} schedules, and ${workflowId} waits for its confirmation`)

  await old.stop()
  await rm(folder, { recursive: true })
  await installNew(folder)
  say(`upgraded to ${await holdfast(['--version'])}`)
  const { client } = await installation.start('Ctrl-C')

  const finished = new AbortController()
  const confirmed = holdfast(confirm.split(' '), [0, 3]).finally(() => finished.abort())
  await Promise.race([confirmed, watchForFailedTask(client, workflowId, finished.signal)])
  const [{ count } = {}] = await cluster.query('select count(*)::int from orders', 'orders')
  if (count !== 1000) throw new Error(`The restore has finished, but the table has ${count} of 1000 rows`)
  say('the new version has finished the restore')

  const lost = new Set(schedules).difference(new Set(await listSchedules(client)))
  if (lost.size > 0) throw new Error(`The upgrade has lost the schedules ${[...lost].join(', ')}`)
  await holdfast(['backup', 'orders', '--verify', 'full'], [0, 3])
  say('the schedules are intact, and a new backup is verified')
}

const listSchedules = async (client: Client) =>
  (await Array.fromAsync(client.schedule.list())).map(({ scheduleId }) => scheduleId)

/** Throws as soon as a worker cannot continue the run. Temporal would retry that task for ever. */
async function watchForFailedTask(client: Client, workflowId: string, signal: AbortSignal): Promise<void> {
  for (; !signal.aborted; await delay(1_000)) {
    const { events } = await client.workflow.getHandle(workflowId).fetchHistory()
    const failure = events?.find((event) => event.workflowTaskFailedEventAttributes?.failure)
      ?.workflowTaskFailedEventAttributes?.failure
    if (failure) throw new Error(`The new version cannot continue ${workflowId}: ${failure.message}`)
  }
}

/**
 * Returns the commands of an installation in `dir`. They use only what is in its `folder`, and nothing of this
 * checkout.
 */
async function createInstallation(dir: string, cleanup: Cleanup) {
  const folder = join(dir, 'holdfast')
  const address = `127.0.0.1:${await freePort()}`
  const command = (args: string[]) => ({ program: join(folder, 'bin/holdfast'), args, cwd: dir, env: { TMPDIR: dir } })
  const stopped = new AbortController()
  cleanup.add(async () => stopped.abort())
  let starts = 0
  return {
    folder,
    holdfast: async (args: string[], accept = [0]) =>
      (await run(command(args), { accept, timeoutMs: TIMEOUT_MS, signal: stopped.signal })).stdout.trim(),

    /** Starts `holdfast up`, and waits until it has printed `text`. */
    async start(text: string) {
      const file = join(dir, 'holdfast.yaml')
      await writeFile(file, (await readFile(file, 'utf8')).replace('127.0.0.1:7233', address))
      if (++starts === 1) await postponeInitSchedules(file)
      const logFile = join(dir, `up-${starts}.log`)
      const daemon = await startDaemon(command(['up', '--port', String(await freePort())]), { logFile })
      const stop = () => daemon.stop({ graceMs: 60_000 })
      cleanup.add(async () => void (await stop()))
      const readLog = () => readFile(logFile, 'utf8')
      const isReady = async () => (await readLog()).includes(text)
      await Promise.race([
        until(isReady, { timeoutMs: TIMEOUT_MS, everyMs: 200, label: text, signal: stopped.signal }),
        daemon.exited,
      ])
      if (!(await isReady())) throw new Error(`holdfast up has stopped:\n${await readLog()}`)

      const client = await connectClient({ address, namespace: 'default' })
      cleanup.add(() => client.connection.close())
      return { client, stop }
    },
  }
}
