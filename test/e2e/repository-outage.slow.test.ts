/**
 * Takes real repositories away over scheduled backups, verifications and replications: an S3 server that is stopped,
 * and a folder whose disk is unmounted.
 */
import { mkdir, readFile, rename, rm, writeFile } from 'node:fs/promises'
import { join } from 'node:path'
import { expect, it, onTestFinished } from 'vitest'
import { parse, stringify } from 'yaml'
import { createAccessibleTempDir } from '../../scripts/toolbox/postgres.ts'
import { initRepositories } from '../../scripts/toolbox/repositories.ts'
import { startS3 } from '../../scripts/toolbox/s3.ts'
import { startTemporal } from '../../scripts/toolbox/temporal.ts'
import { retryNowSignal } from '../../src/contract/outage-retry.ts'
import { readInterruptedAttempt } from '../../src/temporal/runs/interrupted-attempt.ts'
import { until } from '../../src/util/concurrency/wait.ts'
import { connectClient } from '../../src/util/network/temporal-connection.ts'
import { startDaemon } from '../../src/util/process/run.ts'
import { answer, holdfast } from '../support/cli.ts'
import { getPostponedCalendar } from '../support/postpone-schedules.ts'

const HOLDFAST = join(import.meta.dirname, '../../scripts/holdfast')
const WAIT = { timeout: 240_000, interval: 1_000 }

/** The outcome of the first attempt of each schedule, by the role of the missing repository for its source. */
const OUTCOMES = {
  only: { scheduled: 'failed', verify: 'failed' },
  own: { scheduled: 'degraded', verify: 'degraded', 'replicate-spare': 'failed' },
  replica: { scheduled: 'degraded' },
  weekly: { 'replicate-%': 'failed' },
}
/** A disk that is unmounted leaves an empty folder, or none if the repository is below its mount point. */
const MISSING = ['bucket', 'emptied', 'removed']

it('scheduled runs wait for a repository, and succeed when it returns', { timeout: 900_000 }, async () => {
  const dir = await createAccessibleTempDir('hf-repository-outage-')
  onTestFinished(() => rm(dir, { recursive: true, force: true }))
  const s3Options = { tls: false, dir: join(dir, 's3') }
  for (const name of ['s3', 'data']) await mkdir(join(dir, name))
  await writeFile(join(dir, 'data', 'notes.txt'), 'notes')
  let s3 = await startS3(s3Options)
  onTestFinished(() => s3.stop())
  await s3.createBucket('backups')
  const { endpoint, port, accessKeyId, secretAccessKey } = s3
  await writeFile(join(dir, 'secret'), secretAccessKey, { mode: 0o600 })
  const temporal = await startTemporal()
  onTestFinished(() => temporal.stop())

  const file = join(dir, 'holdfast.yaml')
  const cli = (...args: string[]) => ['--config', file, ...args]
  await answer(cli('init', '--no-connection'))
  const config = parse(await readFile(file, 'utf8'))
  config.temporal.address = temporal.address
  delete config.repositoryCheck
  const credentials = { accessKeyId, secretAccessKey: `\${file:${join(dir, 'secret')}}` }
  config.repositories = { bucket: { type: 's3', bucket: 'backups', region: 'us-east-1', endpoint, ...credentials } }
  for (const name of ['emptied', 'removed', 'spare'])
    config.repositories[name] = { type: 'folder', path: join(dir, name) }
  const schedule = { calendar: getPostponedCalendar() }
  const files = {
    driver: 'files',
    root: join(dir, 'data'),
    autoVerify: true,
    schedules: { scheduled: schedule, verify: schedule },
  }
  config.sources = {}
  for (const name of MISSING)
    Object.assign(config.sources, {
      [`${name}-only`]: { ...files, repository: name },
      [`${name}-own`]: { ...files, repository: name, replicas: [{ to: 'spare', schedule }] },
      [`${name}-replica`]: { ...files, repository: 'spare', replicas: [name] },
      [`${name}-weekly`]: { ...files, repository: 'spare', replicas: [{ to: name, schedule }] },
    })
  await writeFile(file, stringify(config))
  await initRepositories(file)
  await answer(cli('apply'))
  const command = { program: HOLDFAST, args: cli('worker'), env: { TMPDIR: dir } }
  const worker = await startDaemon(command, { logFile: join(dir, 'worker.log') })
  onTestFinished(async () => void (await worker.stop({ graceMs: 60_000 })))
  const client = await connectClient({ address: temporal.address, namespace: 'default' })
  onTestFinished(() => client.connection.close())
  await Promise.all(
    Object.keys(config.sources).map(async (source) => {
      for (const type of /-(own|weekly)$/.test(source) ? ['backup', 'replicate'] : ['backup'])
        await client.workflow.execute(type, {
          taskQueue: 'holdfast',
          workflowId: `${type}-${source}`,
          args: [{ source }],
        })
    }),
  )

  await s3.stop()
  for (const name of ['emptied', 'removed']) await rename(join(dir, name), join(dir, `${name}.disk`))
  await mkdir(join(dir, 'emptied'))
  const runs = await Promise.all(
    MISSING.flatMap((name) =>
      Object.entries(OUTCOMES).flatMap(([role, schedules]) =>
        Object.entries(schedules).map(async ([task, outcome]) => {
          const schedule = client.schedule.getHandle(`holdfast/${name}-${role}/${task.replace('%', name)}`)
          await schedule.trigger('SKIP')
          const findAction = async () => (await schedule.describe()).info.recentActions[0]?.action
          const { workflow } = await until(findAction, { timeoutMs: WAIT.timeout, label: schedule.scheduleId })
          return { id: schedule.scheduleId, outcome, handle: client.workflow.getHandle(workflow.workflowId) }
        }),
      ),
    ),
  )
  const firstAttempts = runs.map(async ({ id, handle }) => {
    const findOutcome = async () => {
      const run = await handle.describe()
      return readInterruptedAttempt(run)?.outcome ?? (run.closeTime && run.status.name)
    }
    return `${id}: ${await until(findOutcome, { timeoutMs: WAIT.timeout, everyMs: WAIT.interval, label: id })}`
  })
  expect(await Promise.all(firstAttempts)).toEqual(runs.map(({ id, outcome }) => `${id}: ${outcome}`))

  s3 = await startS3({ ...s3Options, port, credentials: { accessKeyId, secretAccessKey } })
  await rm(join(dir, 'emptied'), { recursive: true })
  for (const name of ['emptied', 'removed']) await rename(join(dir, `${name}.disk`), join(dir, name))
  // The signal only shortens the current pause.
  await Promise.allSettled(runs.map(({ handle }) => handle.signal(retryNowSignal)))
  await Promise.all(runs.map(({ handle }) => handle.result()))
  const listProblems = async () => JSON.parse((await holdfast(cli('status', '--json'))).stdout).reasons
  await expect.poll(listProblems, WAIT).toEqual([])
})
