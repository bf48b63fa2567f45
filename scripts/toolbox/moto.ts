/** Starts moto, an AWS API emulator, for the Route 53 tests. It implements the API but does not answer DNS queries. */
import { join } from 'node:path'
import { cacheDir } from '../../src/util/process/command.ts'
import { freePort } from './ports.ts'
import { ensurePythonPackages } from './python.ts'
import { type Server, createServerDir, startServer } from './server.ts'

const VERSION = '5.2.5'

export interface MotoServer extends Server {
  endpoint: string
}

/** Starts an empty moto server, installing it first if necessary. Resolves once it responds. */
export async function startMoto(): Promise<MotoServer> {
  const installed = await ensureMoto()
  const port = await freePort()
  const endpoint = `http://127.0.0.1:${port}`
  const { dir, remove } = await createServerDir(undefined, 'holdfast-moto-')
  const server = await startServer({
    what: `moto on ${endpoint}`,
    command: {
      program: 'python3',
      args: ['-m', 'moto.server', '-H', '127.0.0.1', '-p', String(port)],
      env: { PYTHONPATH: installed },
      cwd: dir,
    },
    logFile: join(dir, 'moto.log'),
    isReady: () =>
      fetch(`${endpoint}/moto-api/data.json`).then(
        (reply) => reply.ok,
        () => false,
      ),
    cleanUp: remove,
  })
  return { endpoint, ...server }
}

/** Installs moto for the Python on PATH if it is missing. Returns the directory for `PYTHONPATH`. */
export const ensureMoto = (): Promise<string> =>
  ensurePythonPackages(`moto-${VERSION}`, [`moto[server]==${VERSION}`], cacheDir())
