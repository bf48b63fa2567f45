/**
 * Crash scenario for a projection rebuild by a fake application: the rebuild must finish, and rebuilds must not
 * overlap.
 */
import { createServer } from 'node:http'
import type { AddressInfo } from 'node:net'
import { once } from 'node:events'
import type { Scenario } from '../scenario.ts'
import type { CrashStage, Lane, Settings } from '../stage.ts'
import { workflowStarter } from './common.ts'

const NAME = 'shelf-view'
/** The number of status polls that a rebuild takes. */
const POLLS_PER_REBUILD = 3

export interface Application {
  /** The `projections` section of holdfast.yaml that points to this fake application. */
  settings: Settings
  /** Returns the number of status polls until the current rebuild is done. */
  remainingPolls(): number
  rebuilds: number
  /** The number of rebuilds requested while another was running. */
  overlaps: number
}

export async function openApplication(stage: CrashStage): Promise<Application> {
  let remainingPolls = 0
  const server = createServer((request, reply) => {
    if (request.method === 'POST') {
      if (remainingPolls > 0) application.overlaps += 1
      application.rebuilds += 1
      remainingPolls = POLLS_PER_REBUILD
    } else if (remainingPolls > 0) remainingPolls -= 1
    reply.end(JSON.stringify({ status: remainingPolls > 0 ? 'running' : 'completed' }))
  })
  server.listen(0, '127.0.0.1')
  await once(server, 'listening')
  stage.onClose(async () => {
    server.close()
    server.closeAllConnections()
  })
  const url = `http://127.0.0.1:${(server.address() as AddressInfo).port}/replay`
  const settings = { [NAME]: { rebuild: url, status: { url: `${url}/status` } } }
  const application: Application = { settings, remainingPolls: () => remainingPolls, overlaps: 0, rebuilds: 0 }
  return application
}

export const rebuild = (lane: Lane, application: Application): Scenario => ({
  name: 'rebuildProjection',
  lane,
  async prepare() {
    Object.assign(application, { overlaps: 0, rebuilds: 0 })
    return {
      start: workflowStarter(lane, 'rebuildProjection', { projection: NAME, requestedBy: 'crash' }),
      async compare() {
        const { rebuilds, overlaps } = application
        return [
          ...(rebuilds > 0 && application.remainingPolls() === 0
            ? []
            : [`the last of ${rebuilds} rebuilds did not finish`]),
          ...(overlaps === 0 ? [] : [`${overlaps} rebuilds were requested while another was running`]),
        ]
      },
    }
  },
})
