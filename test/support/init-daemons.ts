/** Starts `holdfast up` or a worker for a configuration that `holdfast init` wrote. Both stop when the test ends. */
import { readFile, writeFile } from 'node:fs/promises'
import { dirname, join } from 'node:path'
import { expect, onTestFinished } from 'vitest'
import { parse, stringify } from 'yaml'
import { freePort } from '../../scripts/toolbox/ports.ts'
import { startTemporal } from '../../scripts/toolbox/temporal.ts'
import { connectClient } from '../../src/util/network/temporal-connection.ts'
import { startDaemon } from '../../src/util/process/run.ts'
import { answer } from './cli.ts'
import { postponeInitSchedules, postponeSchedules } from './postpone-schedules.ts'

const HOLDFAST = join(import.meta.dirname, '../../scripts/holdfast')

/** Applies `change` to the parsed YAML of a configuration file, and saves it. */
export async function editConfig(file: string, change: (config: ReturnType<typeof parse>) => void): Promise<void> {
  const config = parse(await readFile(file, 'utf8'))
  change(config)
  await writeFile(file, stringify(config))
}

/**
 * Starts `holdfast up` with postponed schedules, and waits for the first backups. Returns a client of its Temporal
 * server.
 *
 * @param wait - The options of `expect.poll`, in milliseconds.
 */
export async function startUpAfterInit(file: string, wait: { timeout: number; interval: number }) {
  const address = `127.0.0.1:${await freePort()}`
  await postponeInitSchedules(file)
  await adaptConfig(file, address)

  const logFile = await startCommand(file, 'up', '--port', String(await freePort()))
  await expect.poll(() => readFile(logFile, 'utf8'), wait).toContain('The first backups are done')
  return connect(address)
}

/**
 * Starts Temporal and a worker with postponed schedules, and returns a client. Unlike `up`, a worker leaves the first
 * backup to the schedule.
 */
export async function startWorkerAfterInit(file: string) {
  const temporal = await startTemporal()
  onTestFinished(() => temporal.stop())
  await editConfig(file, postponeSchedules)
  await adaptConfig(file, temporal.address)

  await answer(['--config', file, 'apply'])
  await startCommand(file, 'worker')
  return connect(temporal.address)
}

/** Sets the address of Temporal, and leaves only the databases as sources. */
const adaptConfig = (file: string, address: string): Promise<void> =>
  editConfig(file, ({ temporal, sources }) => {
    temporal.address = address
    delete sources['holdfast-config']
  })

/** Returns the path of the command's log. Its temporary files are in the directory of `file`. */
async function startCommand(file: string, command: string, ...options: string[]): Promise<string> {
  const dir = dirname(file)
  const logFile = join(dir, `${command}.log`)
  const args = ['--config', file, command, ...options]
  const daemon = await startDaemon({ program: HOLDFAST, args, env: { TMPDIR: dir } }, { logFile })
  onTestFinished(async () => void (await daemon.stop({ graceMs: 60_000 })))
  return logFile
}

async function connect(address: string) {
  const client = await connectClient({ address, namespace: 'default' })
  onTestFinished(() => client.connection.close())
  return client
}
