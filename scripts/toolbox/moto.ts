/** Starts moto, an AWS API emulator, for the Route 53 tests. It implements the API but does not answer DNS queries. */
import { existsSync } from 'node:fs'
import { rename } from 'node:fs/promises'
import { join } from 'node:path'
import { run } from '../../src/process/run.ts'
import { cacheDir } from '../../src/process/command.ts'
import { withLock } from '../../src/process/lock.mjs'
import { freePort } from './ports.ts'
import { installPython } from './python.ts'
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
export async function ensureMoto(): Promise<string> {
  const { stdout } = await run({ program: 'python3', args: ['-c', 'import sys; print(sys.implementation.cache_tag)'] })
  const folder = join(cacheDir(), `moto-${VERSION}-${stdout.trim()}`)
  // The directory is created by a rename, so it is complete if it exists.
  if (existsSync(folder)) return folder
  return withLock(`moto ${cacheDir()}`, async () => {
    if (existsSync(folder)) return folder
    await installPython(`moto ${VERSION}`, `${folder}.new`, [`moto[server]==${VERSION}`])
    await rename(`${folder}.new`, folder)
    return folder
  })
}
