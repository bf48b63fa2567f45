/** Every HTTP client reaches a server whose name only the proxy can resolve. The proxy and the server are stand-ins. */
import { once } from 'node:events'
import { mkdtemp, readFile, rm } from 'node:fs/promises'
import { createServer, get, type RequestListener } from 'node:http'
import { createServer as createTlsServer } from 'node:https'
import type { AddressInfo } from 'node:net'
import { tmpdir } from 'node:os'
import { join } from 'node:path'
import { afterAll, afterEach, beforeAll, beforeEach, describe, expect, it, vi } from 'vitest'
import { createCertificate } from '../../../../scripts/toolbox/certificate.ts'
import { sendPing } from '../../../../src/monitoring/notify/send.ts'
import { repositorySchema } from '../../../../src/repository/config.ts'
import { createAgent } from '../../../../src/repository/stores/http.ts'
import { openUnguardedStore } from '../../../../src/repository/stores/open.ts'
import { fetchWithProxy, requestText } from '../../../../src/util/network/http.ts'

const HOST = 'behind-proxy.invalid'
const LOGIN = `Basic ${btoa('worker:p@ss')}`

let dir: string
let caFile: string
/** The requests that have arrived at the proxy with its login. */
let seen: string[]

const respond: RequestListener = ({ url = '', method }, response) => {
  if (!url.endsWith('/silent')) response.writeHead(method === 'HEAD' ? 404 : 200, { connection: 'close' }).end()
}
const server = createTlsServer(respond)
const proxy = createServer(respond)
for (const event of ['request', 'connect'])
  proxy.on(event, ({ url, headers }) => headers['proxy-authorization'] === LOGIN && seen.push(url))
proxy.on('connect', (_, socket) => socket.write('HTTP/1.1 200 OK\r\n\r\n', () => server.emit('connection', socket)))

beforeAll(async () => {
  dir = await mkdtemp(join(tmpdir(), 'holdfast-proxy-'))
  const files = await createCertificate(dir, [`DNS:${HOST}`])
  caFile = files.caFile
  server.setSecureContext({ cert: await readFile(files.certFile), key: await readFile(files.keyFile) })
  await once(proxy.listen(0, '127.0.0.1'), 'listening')
})
afterAll(async () => {
  proxy.close().closeAllConnections()
  await rm(dir, { recursive: true })
})
beforeEach(() => {
  seen = []
  const url = `http://worker:p%40ss@127.0.0.1:${(proxy.address() as AddressInfo).port}`
  vi.stubEnv('http_proxy', url).stubEnv('https_proxy', url).stubEnv('no_proxy', '').stubEnv('NO_PROXY', '')
})
afterEach(() => vi.unstubAllEnvs())

describe.each(['http', 'https'])('over %s', (scheme) => {
  const endpoint = `${scheme}://${HOST}`
  // Plain HTTP must not need a tunnel.
  const expected = [scheme === 'https' ? `${HOST}:443` : expect.stringContaining(`${endpoint}/`)]

  it.each([
    { type: 's3', bucket: 'backups', accessKeyId: 'test', secretAccessKey: 'only-for-tests' },
    { type: 'azure', account: 'test', container: 'backups', sasToken: 'sig=only-for-tests' },
  ])('a store of the type $type uses the proxy', async (settings) => {
    const store = await openUnguardedStore(repositorySchema.parse({ ...settings, endpoint, caFile }), { attempts: 1 })
    expect(await store.head('absent').finally(() => store.close())).toBeUndefined()
    expect(seen.slice(0, 1)).toEqual(expected)
  })

  it('a store gives up a silent connection', async () => {
    const request = get(`${endpoint}/silent`, { agent: createAgent(endpoint, { caFile, idleMs: 500 }) })
    expect(String(await once(request, 'error'))).toMatch(/was idle|timed out/)
  })

  it.each([undefined, {}])('a request with the connection %j uses the proxy', async (newConnection) => {
    expect(await requestText(endpoint, { ca: await readFile(caFile, 'utf8'), newConnection })).toMatchObject({
      ok: true,
    })
    expect(seen).toEqual(expected)
  })
})

it('downloads and sign-ins use the proxy', async () => {
  expect((await fetchWithProxy(`http://${HOST}/file`, {})).status).toBe(200)
  expect(seen).toEqual([`http://${HOST}/file`])
})

it('notifications use the proxy, and keep their address checks', async () => {
  const ping = (heartbeat: string) =>
    sendPing({ notifications: { heartbeat }, sources: {} } as never, { signal: 'success' })
  await ping('http://192.0.2.1/ping')
  for (const host of ['10.0.0.1', 'localhost'])
    await expect(ping(`http://${host}/ping`)).rejects.toMatchObject({ code: 'MESSAGE_REFUSED' })
  expect(seen).toEqual(['http://192.0.2.1/ping'])
})
