/** Tests connection probes against a server in a separate process, so that the test can block its own event loop. */
import { spawn } from 'node:child_process'
import { once } from 'node:events'
import { expect, onTestFinished, test } from 'vitest'
import type { Site } from '../../../../src/failover/site.ts'
import { probePort, openConnectionProbes } from '../../../../src/failover/fence/connection-probes.ts'

/**
 * Stand-in for a PostgreSQL server. It sends HELLO on connect and ANSWER on a request, if they are set. It exits after
 * the number of milliseconds written to its stdin.
 */
const SILENT = `
  const { HELLO, ANSWER } = process.env
  const server = require('node:net').createServer((socket) => {
    const say = (hex) => socket.write(Buffer.from(hex, 'hex'))
    if (HELLO) say(HELLO)
    if (ANSWER) socket.on('data', () => (say(ANSWER), socket.end()))
  }).listen(0, '127.0.0.1', () => console.log(server.address().port))
  process.stdin.once('data', (ms) => setTimeout(() => process.exit(), Number(ms)))`

const stall = (ms: number) => Atomics.wait(new Int32Array(new SharedArrayBuffer(4)), 0, 0, ms)

async function silentServer(says: { HELLO?: string; ANSWER?: string } = {}) {
  const child = spawn(process.execPath, ['-e', SILENT], {
    stdio: ['pipe', 'pipe', 'inherit'],
    env: { ...process.env, ...says },
  })
  onTestFinished(() => void child.kill('SIGKILL'))
  const [port] = (await once(child.stdout, 'data')) as [Buffer]
  const site = {
    name: 'east',
    address: '127.0.0.1',
    port: Number(port),
    database: { user: 'postgres', dbname: 'postgres' },
  } as unknown as Site
  return { child, site }
}

test('detects a connection as dead if it closed while the event loop was blocked past the timeout', async () => {
  const { child, site } = await silentServer()
  const witnesses = await openConnectionProbes(site)
  expect(witnesses).toMatchObject({ socket: 'open', session: 'none' })
  child.stdin.write('300')
  const survivors = witnesses.survivors(500)
  // Block the event loop, so that no socket is read until after the timeout.
  setImmediate(() => stall(1_500))
  expect(await survivors).toEqual([])
  witnesses.close()
})

test('counts a silent open connection as alive, and reports a port without a server as refused', async () => {
  const { child, site } = await silentServer()
  const witnesses = await openConnectionProbes(site)
  expect(await witnesses.survivors(300)).toEqual(['the test socket'])
  expect(await probePort(site)).toBe('open')
  child.kill('SIGKILL')
  await once(child, 'exit')
  expect(await probePort(site)).toBe('refused')
  witnesses.close()
})

/** Encodes a PostgreSQL error or notice message in wire format, as hex. */
const encodeServerMessage = (kind: string, code: string) => {
  const fields = Buffer.from(`SFATAL\0VFATAL\0C${code}\0Mwords\0\0`)
  const length = Buffer.alloc(4)
  length.writeUInt32BE(fields.length + 4)
  return Buffer.concat([Buffer.from(kind), length, fields]).toString('hex')
}

test.each([
  ['that it lost its postmaster', encodeServerMessage('E', '57P01')],
  ['that another one crashed', encodeServerMessage('N', '57P02')],
])('an unread message from a terminated backend, saying %s, does not count as alive', async (_, HELLO) => {
  const { child, site } = await silentServer({ HELLO })
  const witnesses = await openConnectionProbes(site)
  child.kill('SIGKILL')
  await once(child, 'exit')
  expect(await witnesses.survivors(5_000)).toEqual([])
  witnesses.close()
})

test.each([
  ['says last words and stays', { HELLO: encodeServerMessage('E', '57P01') }],
  ['lets nobody in who comes like this, and closes', { ANSWER: encodeServerMessage('E', '28000') }],
  ['has too many clients, and closes', { ANSWER: encodeServerMessage('E', '53300') }],
  ['asks for a password', { ANSWER: Buffer.from('R\0\0\0\x08\0\0\0\x03').toString('hex') }],
])('a server that %s counts as alive', async (_, says) => {
  const { site } = await silentServer(says)
  const witnesses = await openConnectionProbes(site)
  expect(await witnesses.survivors(300)).toEqual(['the test socket'])
  witnesses.close()
})
