import { once } from 'node:events'
import { createServer } from 'node:http'
import type { AddressInfo } from 'node:net'
import { afterAll, beforeAll, expect, it } from 'vitest'
import { requestText, withResponse } from '../../../../src/util/network/http.ts'

const server = createServer((request, response) => {
  if (request.url === '/moved') response.writeHead(302, { location: '/echo' }).end()
  if (request.url === '/echo') response.end(request.headers.authorization ?? 'anonymous')
  if (request.url === '/endless') response.write('start')
  if (request.url?.startsWith('/broken')) request.socket.destroy()
})
let host: string
beforeAll(async () => {
  await once(server.listen(0, '127.0.0.1'), 'listening')
  host = `127.0.0.1:${(server.address() as AddressInfo).port}`
})
afterAll(() => server.close().closeAllConnections())

it('follows a redirect only on request', async () => {
  expect(await requestText(`http://${host}/moved`, {})).toMatchObject({ status: 302, ok: false })
  expect(await requestText(`http://${host}/moved`, { followRedirects: true })).toMatchObject({
    status: 200,
    text: 'anonymous',
  })
})

it('sends the credentials of a URL as basic authentication', async () => {
  expect((await requestText(`http://user:p%40ss@${host}/echo`, {})).text).toBe(`Basic ${btoa('user:p@ss')}`)
})

it('names only the origin of the URL in a connection error', async () => {
  const error = await requestText(`http://user:secret@${host}/broken/secret?secret`, {}).catch(
    (thrown: unknown) => thrown,
  )
  expect(error).toMatchObject({ code: 'SOURCE_UNREACHABLE', retryable: true, object: `http://${host}` })
  expect(String(error)).not.toContain('secret')
})

it('fails with the name of the setting if the server stops sending', async () => {
  await expect(
    requestText(`http://${host}/endless`, { idleMs: 100, timeoutKey: 'timeouts.idle' }),
  ).rejects.toMatchObject({
    message: expect.stringContaining('did not answer within 0.1 s'),
    next: expect.stringContaining('timeouts.idle'),
  })
})

it('reports a cancellation while the body is read', async () => {
  const cancel = new AbortController()
  const reading = withResponse(`http://${host}/endless`, { signal: cancel.signal }, async ({ body }) => {
    for await (const _ of body) cancel.abort()
  })
  await expect(reading).rejects.toMatchObject({ code: 'CANCELLED' })
})
