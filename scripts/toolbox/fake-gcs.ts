/** Starts fake-gcs-server, an emulator of Google Cloud Storage, and a stand-in for Google's token service. */
import { once } from 'node:events'
import { mkdir, writeFile } from 'node:fs/promises'
import { createServer } from 'node:http'
import type { AddressInfo } from 'node:net'
import { join } from 'node:path'
import { findProgram } from './find.ts'
import { freePort } from './ports.ts'
import { createServerDir, type Server, startServer } from './server.ts'

export interface FakeGcsServer extends Server {
  /** The settings of a `gcs` repository in an empty bucket. */
  settings: { bucket: string; endpoint: string; keyFile: string }
}

/** The body of a successful response of the token service. */
export const TOKEN_RESPONSE = { access_token: 'test-token', token_type: 'Bearer', expires_in: 3600 }

/**
 * Writes test credentials into `dir`, and returns their path. They are for workload identity federation, because the
 * SDK exchanges the key of a service account only with Google.
 */
export async function writeGcsKeyFile(dir: string, tokenUrl: string): Promise<string> {
  const [file, keyFile] = [join(dir, 'subject-token'), join(dir, 'gcs-key.json')]
  const credentials = {
    type: 'external_account',
    audience: 'test',
    subject_token_type: 'urn:ietf:params:oauth:token-type:jwt',
    token_url: tokenUrl,
    credential_source: { file },
  }
  await writeFile(file, 'test')
  await writeFile(keyFile, JSON.stringify(credentials))
  return keyFile
}

/** Starts the emulator on loopback. It keeps its objects in memory, and accepts any token. */
export async function startFakeGcs(): Promise<FakeGcsServer> {
  const program = findProgram('fake-gcs-server')
  const port = await freePort()
  const { dir, remove } = await createServerDir(undefined, 'holdfast-gcs-')
  const [bucket, endpoint, data] = ['backups', `http://127.0.0.1:${port}`, join(dir, 'data')]
  await mkdir(join(data, bucket), { recursive: true })
  const tokens = createServer((_request, response) =>
    response.setHeader('content-type', 'application/json').end(JSON.stringify(TOKEN_RESPONSE)),
  )
  await once(tokens.listen(0, '127.0.0.1').unref(), 'listening')
  const keyFile = await writeGcsKeyFile(dir, `http://127.0.0.1:${(tokens.address() as AddressInfo).port}`)
  const args = ['-scheme', 'http', '-host', '127.0.0.1', '-port', String(port), '-backend', 'memory', '-data', data]
  const server = await startServer({
    what: `fake-gcs-server on ${endpoint}`,
    command: { program, args, cwd: dir },
    logFile: join(dir, 'fake-gcs-server.log'),
    isReady: () =>
      fetch(`${endpoint}/storage/v1/b/${bucket}`).then(
        ({ ok }) => ok,
        () => false,
      ),
    async cleanUp() {
      tokens.close()
      await remove()
    },
  })
  return { ...server, settings: { bucket, endpoint, keyFile } }
}
