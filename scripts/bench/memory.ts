/**
 * Measures the resident memory of an installed worker during full and delta backups to S3. It should not depend on the
 * source's size.
 */
import { writeFile } from 'node:fs/promises'
import { join } from 'node:path'
import type { BackupResult } from '../../src/contract/results.ts'
import { createPostgresDir } from '../toolbox/postgres.ts'
import { startS3 } from '../toolbox/s3.ts'
import { startTemporal } from '../toolbox/temporal.ts'
import type { Bench } from './bench.ts'
import { type ConfiguredHoldfast, configureHoldfast, installPackage } from './installation.ts'
import {
  createDatabaseWorkload,
  createFilesWorkload,
  createStreamWorkload,
  type MemoryWorkload,
} from './memory-workloads.ts'
import { BUCKET } from './names.ts'
import { measureProcess } from './processes.ts'
import { createKeys } from '../installation.ts'

const WORKLOADS = {
  memory: createStreamWorkload,
  'memory-dump': createDatabaseWorkload,
  'memory-files': createFilesWorkload,
}
/** Adds a full verification of the delta to the other selected parts. */
const VERIFY_PART = 'memory-verify'
export const MEMORY_PARTS = [...Object.keys(WORKLOADS), VERIFY_PART]

const MAX_RESIDENT_MB = 250

export async function benchMemory(bench: Bench, selected: readonly string[]): Promise<void> {
  const workloads = new Map<string, MemoryWorkload>()
  for (const [part, create] of Object.entries(WORKLOADS))
    if (selected.includes(part)) workloads.set(part, await create(bench))
  if (workloads.size === 0)
    throw new Error(`${VERIFY_PART} needs one of the parts ${Object.keys(WORKLOADS).join(', ')}`)
  const holdfast = await setUpInstallation(bench, workloads)
  const startWorker = (roles: string) => holdfast.start(['worker', '--roles', roles], 'is connected to')
  const backUp = async (source: string, kind = 'manual') => {
    const { sizeBytes, storedBytes } = await holdfast.run<BackupResult>('backup', source, '--kind', kind)
    return `${Math.round(storedBytes / 1e6)} MB stored of ${Math.round(sizeBytes / 1e6)} MB`
  }

  const control = await startWorker('control')
  for (const [source, { label, change }] of workloads) {
    const worker = await startWorker('data')
    await measurePeak(bench, worker.pid, `full backup of ${label}`, () => backUp(source))
    await change()
    await measurePeak(bench, worker.pid, `delta backup of ${label}`, () => backUp(source))
    if (selected.includes(VERIFY_PART))
      await measurePeak(bench, worker.pid, `verification of the delta of ${label}`, () =>
        holdfast.run('verify', source).then(() => 'passed'),
      )
    await worker.stop()
  }
  await control.stop()
  const stream = workloads.get('memory')
  if (!stream) return
  const { pid } = await startWorker('control,data')
  await measurePeak(bench, pid, `also with the role control, full backup of ${stream.label}`, () =>
    backUp('memory', 'full'),
  )
}

/**
 * Runs `operation`, and adds a row with the peak resident memory of the worker. The operation returns a description of
 * its outcome.
 */
async function measurePeak(
  { say, add }: Bench,
  pid: number,
  name: string,
  operation: () => Promise<string>,
): Promise<void> {
  const { result: outcome, seconds, peak, samples: worker, children } = await measureProcess(pid, operation)
  const quarter = worker.length / 4
  const peaks = [0, 1, 2, 3].map((at) =>
    Math.max(...worker.slice(Math.floor(at * quarter), Math.ceil((at + 1) * quarter))),
  )
  const limit = `${worker[0]} MB before; by quarter of the run ${peaks.join(', ')} MB; largest child process ${children} MB; ${outcome} in ${Math.round(seconds)} s`
  say(`${name}: ${peak} MB; ${limit}`)
  add({
    name: `peak resident memory of a data worker in MB, ${name}`,
    against: 'no baseline; the peak that the kernel reports for the worker process',
    value: peak,
    goal: MAX_RESIDENT_MB,
    goalText: `${MAX_RESIDENT_MB} MB`,
    limit,
  })
}

/** Starts the S3 server and Temporal, and configures one source for each workload. */
async function setUpInstallation(bench: Bench, workloads: Map<string, MemoryWorkload>): Promise<ConfiguredHoldfast> {
  const { dir, cleanup, say } = bench
  const command = await installPackage(bench)
  say('starting the S3 server and Temporal')
  const s3 = await startS3({ program: 'versitygw', dir: join(dir, 's3') })
  cleanup.add(() => s3.stop())
  await s3.createBucket(BUCKET)
  const temporal = await startTemporal()
  cleanup.add(() => temporal.stop())
  const secret = async (name: string, text: string) => {
    await writeFile(join(dir, name), text, { mode: 0o600 })
    return `\${file:${join(dir, name)}}`
  }
  const credentials = {
    accessKeyId: await secret('access', s3.accessKeyId),
    secretAccessKey: await secret('secret', s3.secretAccessKey),
  }
  const common = { repository: 'hot', scratchDir: await createPostgresDir(join(dir, 'scratch'), 0o755) }
  const holdfast = await configureHoldfast(bench, command, 'holdfast', {
    temporal: { address: temporal.address },
    repositories: { hot: { type: 's3', bucket: BUCKET, endpoint: s3.endpoint, caFile: s3.caFile, ...credentials } },
    ...(await createKeys(dir)).keys,
    sources: Object.fromEntries([...workloads].map(([name, { source }]) => [name, { ...common, ...source }])),
  })
  await holdfast.run('apply')
  return holdfast
}
