/** Sessions on servers that misbehave: they answer, and never close; or they are no PostgreSQL, but a pooler in front of it. */
import { createServer, type AddressInfo, type Socket } from 'node:net'
import { expect, onTestFinished, test } from 'vitest'
import { withClient } from '../../../src/postgres/client.ts'

/** AuthenticationOk, and ReadyForQuery outside of a transaction. */
const WELCOME = Buffer.from('R\0\0\0\x08\0\0\0\0Z\0\0\0\x05I', 'latin1')

/** What a server says once a statement is done. */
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
        socket.on('data', (said: Buffer) => said.toString('latin1').startsWith('Q') && socket.write(toStatements, 'latin1'))
      })
  })
  await new Promise<void>((resolve) => listening.listen(0, '127.0.0.1', resolve))
  onTestFinished(() => {
    for (const socket of sockets) socket.destroy()
    listening.close()
  })
  return (listening.address() as AddressInfo).port
}

test('a server that answers nonsense and stays is given up, not waited for', async () => {
  const port = await server('E nonsense')
  await expect(withClient(`host=127.0.0.1 port=${port} user=postgres`, {}, async () => {})).rejects.toMatchObject({
    code: 'SOURCE_UNREACHABLE',
  })
})

test('a server that never closes does not hold up who is done with it', async () => {
  const port = await server(WELCOME, done('SELECT 1'))
  const result = await withClient(`host=127.0.0.1 port=${port} user=postgres sslmode=disable`, {}, async () => 'done')
  expect(result).toBe('done')
})

test('a server that freezes once it has let somebody in is given up', async () => {
  const port = await server(WELCOME)
  const connecting = withClient(`host=127.0.0.1 port=${port} user=postgres sslmode=disable`, { timeoutMs: 200 }, async () => {})
  await expect(connecting).rejects.toMatchObject({ code: 'SOURCE_UNREACHABLE' })
})

/** What PgBouncer says, and what it does where it is told to ignore options: the first statement finds none of them. */
const POOLERS = {
  'refuses the settings of a session': [message('E', 'SFATAL\0C08P01\0Munsupported startup parameter: options\0\0'), ''],
  'drops the settings of a session': [WELCOME, done('SELECT 0')],
} as const

test.each(Object.entries(POOLERS))(
  'a pooler that %s is not worked through, and the message names the way around it',
  async (_, [welcome, toStatements]) => {
    const port = await server(welcome, toStatements)
    await expect(withClient(`host=127.0.0.1 port=${port} user=postgres sslmode=disable`, {}, async () => {})).rejects.toMatchObject({
      code: 'SOURCE_UNFIT',
      message: expect.stringContaining('PgBouncer'),
      next: expect.stringContaining('connect to PostgreSQL itself'),
    })
  },
)
