/** Crash scenario for a projection rebuild by a fake application: the rebuild must finish, and rebuilds must not overlap. */
import { createServer } from 'node:http'
import type { AddressInfo } from 'node:net'
import { once } from 'node:events'
import type { Scenario } from '../scenario.ts'
import type { CrashStage, Lane, Settings } from '../stage.ts'
import { starting } from './points.ts'

const NAME = 'shelf-view'
/** The number of status polls that a rebuild takes. */
const POLLS_PER_REBUILD = 3

export interface Application {
  /** The `projections` section of holdfast.yaml that points to this fake application. */
  settings: Settings
  /** Returns the number of status polls until the current rebuild is done. */
  left(): number
  rebuilds: number
  /** The number of rebuilds requested while another was running. */
  overlaps: number
}

export async function openApplication(stage: CrashStage): Promise<Application> {
  let left = 0
  const server = createServer((request, reply) => {
    if (request.method === 'POST') {
      if (left > 0) application.overlaps += 1
      application.rebuilds += 1
      left = POLLS_PER_REBUILD
    } else if (left > 0) left -= 1
    reply.end(JSON.stringify({ status: left > 0 ? 'running' : 'completed' }))
  })
  server.listen(0, '127.0.0.1')
  await once(server, 'listening')
  stage.onClose(async () => {
    server.close()
    server.closeAllConnections()
  })
  const url = `http://127.0.0.1:${(server.address() as AddressInfo).port}/replay`
  const settings = { [NAME]: { rebuild: url, status: { url: `${url}/status` } } }
  const application: Application = { settings, left: () => left, overlaps: 0, rebuilds: 0 }
  return application
}

export const rebuild = (lane: Lane, application: Application): Scenario => ({
  name: 'rebuildProjection',
  lane,
  async prepare() {
    Object.assign(application, { overlaps: 0, rebuilds: 0 })
    return {
      start: starting(lane, 'rebuildProjection', { projection: NAME, requestedBy: 'crash' }),
      async compare() {
        const { rebuilds, overlaps } = application
        return [
          ...(rebuilds > 0 && application.left() === 0 ? [] : [`the last of ${rebuilds} rebuilds did not finish`]),
          ...(overlaps === 0 ? [] : [`${overlaps} rebuilds were requested while another was running`]),
        ]
      },
    }
  },
})
