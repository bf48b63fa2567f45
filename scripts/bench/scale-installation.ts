/**
 * Starts the installation of the scale benchmark: Temporal, an S3 server, a control worker, data workers and one
 * schedule per source.
 */
import { once } from 'node:events'
import { readFileSync } from 'node:fs'
import { mkdir, readFile, rm, stat, writeFile } from 'node:fs/promises'
import { createServer } from 'node:http'
import type { AddressInfo } from 'node:net'
import { join } from 'node:path'
import { Client, type ScheduleClientInterceptor } from '@temporalio/client'
import { loadConfig } from '../../src/config/load.ts'
import type { Config } from '../../src/config/schema.ts'
import { CONTROL_QUEUE } from '../../src/contract/queues-and-roles.ts'
import { until } from '../../src/util/concurrency/wait.ts'
import { connectClient } from '../../src/util/network/temporal-connection.ts'
import { reconcileSchedules } from '../../src/temporal/schedules.ts'
import { registerSearchAttributes } from '../../src/temporal/search-attributes.ts'
import { openServices } from '../../workers/services.ts'
import { createCleanup } from '../quickstart/stack.ts'
import { type Server, startServer } from '../toolbox/server.ts'
import { startTemporal } from '../toolbox/temporal.ts'
import type { Bench } from './bench.ts'
import { startCountedBucket } from './s3-requests.ts'
import { writeInstallation } from '../installation.ts'

const HOLDFAST = join(import.meta.dirname, '..', 'holdfast')
/** The time that is reserved for creating the schedules. */
const SCHEDULING_MS = { fixed: 8_000, perSource: 60 }
/** Unmeasured backups for each data worker, which load the driver and the S3 client. */
const WARM_UPS = 3
/**
 * Prints a few bytes, and adds one byte to the file `$1.count`. If the file `$1` exists, one backup claims it, writes
 * the process ID of its worker to `$1.pid`, and waits for that worker to die. The worker is therefore always killed
 * during a backup.
 */
const BACKUP_SCRIPT = `echo "$HOLDFAST_POINT"; echo >> "$1.count"
if [ -e "$1" ] && mv "$1" "$1.claimed"; then echo $PPID > "$1.pid"; while kill -0 $PPID; do sleep 1; done; fi`

export type ScaleInstallation = Awaited<ReturnType<typeof startScaleInstallation>>

/**
 * Starts an installation whose sources are all due at `dueAt` (epoch milliseconds), at least `restMs` after the setup.
 */
export async function startScaleInstallation(parent: Bench, sourceCount: number, dataWorkers: number, restMs: number) {
  const cleanup = createCleanup()
  parent.cleanup.add(cleanup.end)
  const bench = { ...parent, cleanup, dir: join(parent.dir, `${sourceCount}-on-${dataWorkers}`) }
  const { dir, signal } = bench
  await rm(dir, { recursive: true, force: true })
  await mkdir(dir)
  const temporal = await startTemporal({ dbFile: join(dir, 'temporal.db') })
  cleanup.add(temporal.stop)
  const client = await connectClient(temporal)
  cleanup.add(() => client.connection.close())
  await registerSearchAttributes(client)
  const { repository, count: countRequests } = await startCountedBucket(bench)
  const sources = Array.from({ length: sourceCount }, (_, at) => `source-${at}`)
  const configFile = await writeConfig(bench, { address: temporal.address, repository, sources })
  const config = await loadConfig(configFile)

  const [control, ...data] = await Promise.all([
    startWorker(bench, configFile, 'control', 0),
    ...Array.from({ length: dataWorkers }, (_, at) => startWorker(bench, configFile, 'data', at)),
  ])
  for (let at = 0; at < WARM_UPS * dataWorkers; at++)
    await client.workflow.execute('backup', {
      taskQueue: CONTROL_QUEUE,
      workflowId: `warm-up/${at}`,
      args: [{ source: 'warm-up' }],
    })

  const dueAt = await createSchedules(client, config, sources, restMs)

  /** The CPU time of the killed worker, minus the start-up time of its replacement. */
  let replacedSeconds = 0
  return {
    client,
    sources,
    dueAt,
    countRequests,
    stop: cleanup.end,
    readCpuSeconds: (): Record<string, number> => ({
      'control worker': readCpuSeconds(control),
      'data workers': data.reduce((sum, worker) => sum + readCpuSeconds(worker), replacedSeconds),
      Temporal: readCpuSeconds(temporal),
    }),
    /**
     * Waits until half of the sources were read, and kills the data worker of the next backup. Replaces it if it was
     * the only one.
     */
    async killBusyWorker(): Promise<void> {
      const isMidway = async () =>
        (await stat(join(dir, 'trap.count'))).size - WARM_UPS * dataWorkers >= sourceCount / 2
      await until(isMidway, { timeoutMs: 1_800_000, everyMs: 100, label: 'half of the backups', signal })
      await writeFile(join(dir, 'trap'), '')
      const findBusyWorker = async () => {
        const pid = Number(await readFile(join(dir, 'trap.pid'), 'utf8').catch(() => ''))
        return data.find((worker) => worker.pid === pid)
      }
      const busy = await until(findBusyWorker, {
        timeoutMs: 120_000,
        label: 'a backup during which to kill its worker',
        signal,
      })
      replacedSeconds += readCpuSeconds(busy)
      process.kill(busy.pid, 'SIGKILL')
      data.splice(data.indexOf(busy), 1)
      if (data.length > 0) return
      const replacement = await startWorker(bench, configFile, 'data', dataWorkers)
      replacedSeconds -= readCpuSeconds(replacement)
      data.push(replacement)
    },
    async listPoints() {
      const services = openServices(config)
      return (await services.catalog('hot')).listPoints().finally(services.close)
    },
  }
}

/**
 * Creates a daily schedule for each source, and returns their due time. The workers do not need the calendars in their
 * configuration.
 */
async function createSchedules(
  { connection, options }: Client,
  config: Config,
  sources: string[],
  restMs: number,
): Promise<number> {
  const due = new Date(Date.now() + SCHEDULING_MS.fixed + SCHEDULING_MS.perSource * sources.length + restMs)
  due.setUTCMilliseconds(0)
  const schedules = { scheduled: { calendar: `daily ${due.toISOString().slice(11, 16)}`, timezone: 'UTC' } }
  for (const source of sources) Object.assign(config.sources[source] ?? {}, { schedules })
  // Holdfast's calendars have no seconds. Adding them saves the wait for a full minute.
  const addSeconds: ScheduleClientInterceptor = {
    create(input, next) {
      const { spec } = input.options
      const calendars = spec.calendars?.map((calendar) => ({ ...calendar, second: due.getUTCSeconds() }))
      return next({ ...input, options: { ...input.options, spec: { ...spec, calendars } } })
    },
  }
  const client = new Client({ connection, namespace: options.namespace, interceptors: { schedule: [addSeconds] } })
  await reconcileSchedules(client, config, { dryRun: false })
  if (Date.now() > Number(due))
    throw new Error(`Creating ${sources.length} schedules took until after their due time. Use an idle machine`)
  return Number(due)
}

/** Writes a configuration with the notifier enabled, and returns its path. */
async function writeConfig(
  { dir, cleanup }: Bench,
  { address, repository, sources }: { address: string; repository: object; sources: string[] },
) {
  const monitor = createServer((_, response) => response.end())
  await once(monitor.listen(0, '127.0.0.1'), 'listening')
  cleanup.add(async () => monitor.close().closeAllConnections())
  const commands = { backup: ['sh', '-c', BACKUP_SCRIPT, 'sh', join(dir, 'trap')], restore: ['cat'], verify: ['true'] }
  return writeInstallation(dir, {
    temporal: { address },
    repositories: { hot: repository },
    notifications: {
      heartbeat: `http://127.0.0.1:${(monitor.address() as AddressInfo).port}`,
      allowPrivateAddresses: true,
    },
    sources: Object.fromEntries(
      ['warm-up', ...sources].map((name) => [name, { driver: 'command', repository: 'hot', commands }]),
    ),
  })
}

async function startWorker({ dir, cleanup }: Bench, configFile: string, role: string, number: number): Promise<Server> {
  const logFile = join(dir, `${role}-${number}.log`)
  const worker = await startServer({
    what: `the ${role} worker`,
    command: { program: HOLDFAST, args: ['--config', configFile, 'worker', '--roles', role] },
    logFile,
    isReady: async () => (await readFile(logFile, 'utf8')).includes('"serving"'),
    cleanUp: async () => {},
  })
  cleanup.add(worker.stop)
  return worker
}

/**
 * Returns the CPU time of a process and of its exited children: the fields 14 to 17 of its `stat` file, in hundredths
 * of a second.
 */
function readCpuSeconds({ pid }: Server): number {
  const line = readFileSync(`/proc/${pid}/stat`, 'utf8')
  const fields = line.slice(line.lastIndexOf(')') + 2).split(' ')
  return fields.slice(11, 15).reduce((sum, ticks) => sum + Number(ticks), 0) / 100
}
