/** Tests what a promotion concludes about a source that opens no session. */
import { once } from 'node:events'
import { type AddressInfo, createServer } from 'node:net'
import { expect, it, onTestFinished } from 'vitest'
import { probeSource } from '../../../src/warm-standby/probe-source.ts'

it('answers unknown for a silent source, and no only for a refused connection', async () => {
  const server = createServer((socket) => onTestFinished(() => void socket.destroy()))
  await once(server.listen(0, '127.0.0.1'), 'listening')
  const { port } = server.address() as AddressInfo
  const getConnection = async () => `host=127.0.0.1 port=${port} user=app`
  expect(await probeSource(getConnection, Promise.resolve()).finally(() => server.close())).toBe('unknown')
  expect(await probeSource(getConnection, new Promise(() => {}))).toBe('no')
})
