/**
 * Tests the names of a data worker, and a restore in place whose data worker stops polling after it has staged the
 * data.
 */
import { mkdtemp, rm } from 'node:fs/promises'
import { tmpdir } from 'node:os'
import { join } from 'node:path'
import { Context } from '@temporalio/activity'
import { NativeConnection, Worker } from '@temporalio/worker'
import { afterAll, beforeAll, expect, onTestFinished, test } from 'vitest'
import { initFolderRepository } from '../../scripts/toolbox/repositories.ts'
import { parseConfig } from '../../src/config/load.ts'
import { makeIdentity } from '../support/age.ts'
import { SIGNING } from '../support/catalog.ts'
import { DATA_QUEUE, hostQueue } from '../../src/contract/queues-and-roles.ts'
import { countWorkers, hasOtherDataWorker, listDataWorkers } from '../../src/temporal/task-queues.ts'
import { parseRoles, startWorker } from '../../workers/worker.ts'
import { FINGERPRINT, sourceFakes } from '../support/workflows/source.ts'
import { openStage, type Stage } from '../support/workflows/stage.ts'

let stage: Stage
beforeAll(async () => {
  stage = await openStage()
})
afterAll(() => stage?.close())

test('the restore moves only if its commit has not begun and another data worker runs', {
  timeout: 240_000,
}, async () => {
  const commits: string[] = []
  const asked: string[] = []
  const commitRestore = async ({ source }: { source: string }) => {
    commits.push(`${source} on ${Context.current().info.taskQueue}`)
    return { database: 'shop' }
  }
  const staged = new Set<string>()
  const fakes = {
    ...sourceFakes(),
    commitRestore,
    async stageRestore({ source, instance }: { source: string; instance: string }) {
      const host = staged.has(source) ? undefined : `${source}@node`
      staged.add(source)
      return { source, instance, bytes: 1, host }
    },
    async hasOtherDataWorker({ host }: { host: string }) {
      asked.push(host)
      return host !== 'only@node'
    },
  }
  const connection = await NativeConnection.connect({ address: stage.temporal.address })
  const createWorker = (source: string, commit: typeof commitRestore) =>
    Worker.create({
      connection,
      namespace: stage.temporal.namespace,
      taskQueue: hostQueue(`${source}@node`),
      activities: { commitRestore: commit },
    })
  const restore = (source: string) => {
    const input = {
      source,
      recoveryPoint: 'latest',
      requestedBy: 'ana',
      inPlace: true,
      confirm: FINGERPRINT,
      safetyBackup: false,
    }
    return stage.client.workflow.execute('restore', { taskQueue: 'holdfast', workflowId: source, args: [input] })
  }
  await stage.play(fakes, async () => {
    const interrupted = restore('begun')
    const dying = await createWorker('begun', async () => {
      dying.shutdown()
      throw new Error('interrupted')
    })
    await dying.run()
    const [moved, waiting] = [restore('moved'), restore('only')]
    expect(await moved).toMatchObject({
      outcome: 'success',
      notes: [expect.stringContaining('moved@node did not answer')],
    })
    await expect.poll(() => asked.toSorted(), { timeout: 60_000 }).toEqual(['moved@node', 'only@node'])
    await (await createWorker('begun', commitRestore)).runUntil(interrupted)
    await (await createWorker('only', commitRestore)).runUntil(waiting)
  })
  await connection.close()
  expect(commits).toEqual([
    'moved on holdfast-data',
    'begun on holdfast-host-begun@node',
    'only on holdfast-host-only@node',
  ])
  expect(stage.ran.filter((name) => name === 'rollBackRestore')).toHaveLength(1)
})

test('a reload adds the name of a new scratch directory, and the process still counts as one worker', async () => {
  const dir = await mkdtemp(join(tmpdir(), 'holdfast-names-'))
  onTestFinished(() => rm(dir, { recursive: true, force: true }))
  const own = await openStage()
  onTestFinished(() => own.close())
  const { client, temporal } = own
  const shared = {
    temporal,
    repositories: { hot: await initFolderRepository(join(dir, 'repository')) },
    encryption: { recipients: [(await makeIdentity(dir)).recipient] },
    signing: { keyId: SIGNING.keyId, publicKeys: { [SIGNING.keyId]: SIGNING.publicKey } },
  }
  const configure = (...names: string[]) => {
    const sources = names.map((name) => [
      name,
      { driver: 'sqlite', repository: 'hot', path: '/a.db', scratchDir: join(dir, name) },
    ])
    return parseConfig(JSON.stringify({ ...shared, sources: Object.fromEntries(sources) }), 'holdfast.yaml')
  }
  const worker = await startWorker(configure('first'), parseRoles('data'))
  onTestFinished(worker.stop)
  await worker.reload(configure('first', 'second'), parseRoles('data'))

  await expect.poll(() => listDataWorkers(client), { timeout: 60_000 }).toHaveLength(2)
  expect(await countWorkers(client, temporal.namespace, DATA_QUEUE)).toBe(1)
  for (const name of await listDataWorkers(client)) expect(await hasOtherDataWorker(client, name)).toBe(false)
  expect(await hasOtherDataWorker(client, 'data-0@lost')).toBe(true)
})
