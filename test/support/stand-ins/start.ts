/** Starts a stand-in for a server as a separate process, with fault injection for tests. */
import { basename, dirname, join } from 'node:path'
import { freePort } from '../../../scripts/toolbox/ports.ts'
import { type Server, createServerDir, startServer } from '../../../scripts/toolbox/server.ts'
import type { Fault } from './qdrant/faults.ts'

export interface StandInOptions {
  /** The data directory. Defaults to a temporary directory that `stop()` removes. */
  dir?: string
  port?: number
  latencyMs?: number
}

export interface StandIn extends Server {
  url: string
  port: number
  /** The data directory. */
  dir: string
  /** Injects the fault into the next matching request. */
  fail(fault: Fault): Promise<void>
}

export interface StandInProgram {
  /** The name of the real system. */
  name: string
  main: string
  /** A URL path that responds with a 2xx status once the server is ready. */
  ready: string
  env?: Record<string, string>
}

/** Resolves once the server responds. A restart with the same `dir` keeps the data. */
export async function startStandIn(
  { name, main, ready, env = {} }: StandInProgram,
  options: StandInOptions,
): Promise<StandIn> {
  const port = options.port ?? (await freePort())
  const url = `http://127.0.0.1:${port}`
  const { dir, remove } = await createServerDir(options.dir, `holdfast-${basename(dirname(main))}-`)
  const args = [main, '--dir', dir, '--port', String(port), '--latency', String(options.latencyMs ?? 0)]
  const server = await startServer({
    what: `the stand-in for ${name} on ${url}`,
    command: { program: process.execPath, args, env },
    logFile: join(dir, 'stand-in.log'),
    isReady: () =>
      fetch(`${url}${ready}`).then(
        ({ ok }) => ok,
        () => false,
      ),
    cleanUp: remove,
  })
  const fail = async (fault: Fault) => {
    await fetch(`${url}/_stand-in/fault`, { method: 'POST', body: JSON.stringify(fault) })
  }
  return { url, port, dir, fail, ...server }
}
