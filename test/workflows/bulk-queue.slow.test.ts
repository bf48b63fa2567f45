/** Tests a real worker with more backups than it accepts. */
import { mkdtemp, readdir, rm, writeFile } from 'node:fs/promises'
import { tmpdir } from 'node:os'
import { join } from 'node:path'
import { afterAll, expect, test } from 'vitest'
import { createCleanup } from '../../scripts/quickstart/stack.ts'
import { initFolderRepository } from '../../scripts/toolbox/repositories.ts'
import { parseConfig } from '../../src/config/load.ts'
import { CONTROL_QUEUE } from '../../src/contract/queues-and-roles.ts'
import { parseRoles, startWorker } from '../../workers/worker.ts'
import { makeIdentity } from '../support/age.ts'
import { SIGNING } from '../support/catalog.ts'
import { startAsChild } from '../support/workflows/child-run.ts'
import { openStage } from '../support/workflows/stage.ts'

const SOURCES = Array.from({ length: 10 }, (_, at) => `source-${at}`)
/** Values of Temporal's enum PendingActivityState. */
const STATE_NAMES: Record<number, string> = { 1: 'in Temporal', 2: 'in the worker' }
const POLLING = { timeout: 120_000, interval: 500 }

const cleanup = createCleanup()
afterAll(cleanup.end)

test('a backlog of backups waits in Temporal, and a safety backup passes it', async () => {
  const dir = await mkdtemp(join(tmpdir(), 'holdfast-bulk-'))
  cleanup.add(() => rm(dir, { recursive: true, force: true }))
  const stage = await openStage()
  cleanup.add(() => stage.close())
  const [privateKeyFile, gate] = [join(dir, 'signing.pem'), join(dir, 'gate')]
  await writeFile(privateKeyFile, SIGNING.privateKeyPem, { mode: 0o600 })
  const source = (script: string) => ({
    driver: 'command',
    repository: 'hot',
    commands: { backup: ['sh', '-c', script, 'sh', gate], restore: ['cat'], verify: ['true'] },
  })
  const blocked = source('touch "$1.$HOLDFAST_SOURCE"; until [ -e "$1" ]; do sleep 0.2; done; echo data')
  const settings = {
    temporal: stage.temporal,
    repositories: { hot: await initFolderRepository(join(dir, 'repository')) },
    encryption: { recipients: [(await makeIdentity(dir)).recipient] },
    signing: { keyId: SIGNING.keyId, privateKeyFile, publicKeys: { [SIGNING.keyId]: SIGNING.publicKey } },
    sources: { urgent: source('echo data'), ...Object.fromEntries(SOURCES.map((name) => [name, blocked])) },
  }
  const worker = await startWorker(parseConfig(JSON.stringify(settings), 'holdfast.yaml'), parseRoles('control,data'))
  cleanup.add(worker.stop)
  const start = (source: string, kind: string) =>
    stage.client.workflow.start('backup', { taskQueue: CONTROL_QUEUE, workflowId: source, args: [{ source, kind }] })

  const runs = await Promise.all(SOURCES.map((name) => start(name, 'manual')))
  const countDumps = async () => {
    const pending = (await Promise.all(runs.map((run) => run.describe()))).flatMap(
      ({ raw }) => raw.pendingActivities ?? [],
    )
    const states = pending
      .filter(({ activityType }) => activityType?.name === 'dump')
      .map(({ state }) => STATE_NAMES[state ?? 0])
    const running = (await readdir(dir)).filter((name) => name.startsWith('gate.')).length
    return {
      running,
      ...Object.fromEntries([...Map.groupBy(states, String)].map(([state, { length }]) => [state, length])),
    }
  }
  await expect.poll(countDumps, POLLING).toEqual({ running: 2, 'in the worker': 8, 'in Temporal': 2 })
  const urgent = await startAsChild(stage.client, 'backup', 'urgent', { source: 'urgent', kind: 'pre_restore' })
  expect(await urgent.result()).toMatchObject({ outcome: 'success' })
  expect(await countDumps()).toEqual({ running: 2, 'in the worker': 8, 'in Temporal': 2 })

  await writeFile(gate, '')
  for (const run of runs) expect(await run.result()).toMatchObject({ outcome: 'success' })
})
