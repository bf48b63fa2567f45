/** Tests connections to misbehaving servers: servers that never close the socket, and connection poolers. */
import { createServer, type AddressInfo, type Socket } from 'node:net'
import { expect, onTestFinished, test } from 'vitest'
import { withClient } from '../../../../src/postgres/connection/client.ts'

/** AuthenticationOk, and ReadyForQuery outside of a transaction. */
const WELCOME = Buffer.from('R\0\0\0\x08\0\0\0\0Z\0\0\0\x05I', 'latin1')

/** CommandComplete, followed by ReadyForQuery. */
const done = (tag: string) => message('C', `${tag}\0`) + message('Z', 'I')

function message(type: string, text: string): string {
  const length = Buffer.alloc(4)
  length.writeInt32BE(text.length + 4)
  return `${type}${length.toString('latin1')}${text}`
}

async function server(answer: Buffer | string, toStatements = ''): Promise<number> {
  const sockets = new Set<Socket>()
  const listening = createServer({ allowHalfOpen: true }, (socket) => {
    sockets.add(socket)
    socket
      .on('error', () => {})
      .once('data', () => {
        socket.write(answer)
        socket.on(
          'data',
          (said: Buffer) => said.toString('latin1').startsWith('Q') && socket.write(toStatements, 'latin1'),
        )
      })
  })
  await new Promise<void>((resolve) => listening.listen(0, '127.0.0.1', resolve))
  onTestFinished(() => {
    for (const socket of sockets) socket.destroy()
    listening.close()
  })
  return (listening.address() as AddressInfo).port
}

test('fails with SOURCE_UNREACHABLE if the server sends invalid data and keeps the socket open', async () => {
  const port = await server('E nonsense')
  await expect(withClient(`host=127.0.0.1 port=${port} user=postgres`, {}, async () => {})).rejects.toMatchObject({
    code: 'SOURCE_UNREACHABLE',
  })
})

test('returns the result even if the server never closes the socket', async () => {
  const port = await server(WELCOME, done('SELECT 1'))
  const result = await withClient(`host=127.0.0.1 port=${port} user=postgres sslmode=disable`, {}, async () => 'done')
  expect(result).toBe('done')
})

test('times out if the server hangs after authentication', async () => {
  const port = await server(WELCOME)
  const connecting = withClient(
    `host=127.0.0.1 port=${port} user=postgres sslmode=disable`,
    { timeoutMs: 200 },
    async () => {},
  )
  await expect(connecting).rejects.toMatchObject({ code: 'SOURCE_UNREACHABLE' })
})

/**
 * Stand-in replies for PgBouncer. It rejects the startup parameter `options`, or silently drops it if configured to
 * ignore it.
 */
const POOLERS = {
  'refuses the settings of a session': [
    message('E', 'SFATAL\0C08P01\0Munsupported startup parameter: options\0\0'),
    '',
  ],
  'drops the settings of a session': [WELCOME, done('SELECT 0')],
} as const

test.each(Object.entries(POOLERS))(
  'rejects a pooler that %s if a direct connection is required',
  async (_, [welcome, toStatements]) => {
    const port = await server(welcome, toStatements)
    await expect(
      withClient(`host=127.0.0.1 port=${port} user=postgres sslmode=disable`, { isDirect: true }, async () => {}),
    ).rejects.toMatchObject({
      code: 'SOURCE_UNFIT',
      message: expect.stringContaining('PgBouncer'),
      next: expect.stringContaining('connect directly to PostgreSQL'),
    })
  },
)
