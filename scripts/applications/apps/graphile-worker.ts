/**
 * Graphile Worker, a job queue whose tables have row security without policies, so that only their owner can use them.
 */
import { type Application, runNode } from '../application.ts'
import { fromNpm } from '../install.ts'

const VERSION = '0.18.0'

const ADD_JOBS = `
import { makeWorkerUtils } from 'graphile-worker'
const utils = await makeWorkerUtils({})
await utils.migrate()
for (let number = 0; number < 50; number++) await utils.addJob('mail', { number }, { queueName: 'queue-' + (number % 5) })
await utils.release()`

const CHECK = `${ADD_JOBS}
import { runOnce } from 'graphile-worker'
let count = 0
await runOnce({ taskList: { mail: () => void count++ } })
assert.equal(count, 150)`

export const graphileWorker: Application = {
  name: 'graphile-worker',
  title: `Graphile Worker ${VERSION}`,
  install: fromNpm(`graphile-worker@${VERSION}`),
  create: (deployment) => runNode(deployment, ADD_JOBS),
  change: (deployment) => runNode(deployment, ADD_JOBS),
  check: { description: 'adds jobs, and runs all waiting jobs', run: (deployment) => runNode(deployment, CHECK) },
}
