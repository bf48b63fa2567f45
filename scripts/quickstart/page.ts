/** Serves the status page during the quickstart. */
import { join } from 'node:path'
import { createToken } from '../../src/web/tokens.ts'
import { freePort } from '../toolbox/ports.ts'
import { startServer } from '../toolbox/server.ts'
import { holdfastCommand, type Stack } from './stack.ts'

/** Starts `holdfast serve`, and returns its URL once it responds. */
export async function startPage({
  dir,
  configFile,
  onStop,
}: Pick<Stack, 'dir' | 'configFile' | 'onStop'>): Promise<string> {
  const port = await freePort()
  const url = `http://127.0.0.1:${port}`
  const page = await startServer({
    what: `the page at ${url}`,
    command: holdfastCommand(['serve', '--config', configFile, '--port', String(port)]),
    logFile: join(dir, 'page.log'),
    isReady: async () => (await fetch(`${url}/healthz`).catch(() => undefined))?.ok ?? false,
    cleanUp: async () => {},
  })
  onStop(page.stop)
  return url
}

/** Creates an admin token, so that the user can try out the page at the end of the run. */
export const createSignInToken = ({ config }: Pick<Stack, 'config'>): Promise<string> =>
  createToken(config.access.tokensFile, { name: 'quickstart', role: 'admin' })
