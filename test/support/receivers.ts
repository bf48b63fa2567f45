/** HTTP and SMTP servers on loopback that record the notifications they receive. */
import { once } from 'node:events'
import { createServer } from 'node:http'
import type { AddressInfo } from 'node:net'
import { text } from 'node:stream/consumers'
import { SMTPServer, type SMTPServerOptions } from 'smtp-server'

export interface Received {
  method: string
  path: string
  headers: Record<string, unknown>
  // biome-ignore lint/suspicious/noExplicitAny: each receiver has a shape of its own
  body: any
}

export interface HttpReceiver {
  url: string
  received: Received[]
  /** The response to subsequent requests; status 200 initially. */
  answer: { status: number; body?: string; headers?: Record<string, string> }
  close(): Promise<void>
}

export async function startHttpReceiver(): Promise<HttpReceiver> {
  const receiver: Pick<HttpReceiver, 'received' | 'answer'> = { received: [], answer: { status: 200 } }
  const server = createServer(async (request, response) => {
    const sent = await text(request)
    const isForm = request.headers['content-type'] === 'application/x-www-form-urlencoded'
    const { status, body = 'ok', headers } = receiver.answer
    receiver.received.push({
      method: request.method ?? '',
      path: request.url ?? '',
      headers: request.headers,
      body: sent === '' ? undefined : isForm ? Object.fromEntries(new URLSearchParams(sent)) : JSON.parse(sent),
    })
    response.writeHead(status, headers).end(body)
  }).listen(0, '127.0.0.1')
  await once(server, 'listening')
  return Object.assign(receiver, {
    url: `http://127.0.0.1:${(server.address() as AddressInfo).port}`,
    async close() {
      server.closeAllConnections()
      server.close()
      await once(server, 'close')
    },
  })
}

export interface MailServer {
  /** The address as `host:port`, as used in the configuration. */
  server: string
  /** The raw messages, including headers. */
  mails: string[]
  close(): Promise<void>
}

/** Accepts all mail except for recipients that start with "nobody". */
export async function startMailServer(options: SMTPServerOptions = {}, port = 0): Promise<MailServer> {
  const mails: string[] = []
  const server = new SMTPServer({
    authOptional: true,
    disabledCommands: ['STARTTLS'],
    disableReverseLookup: true,
    logger: false,
    onRcptTo: ({ address }, _, done) =>
      done(address.startsWith('nobody') ? Object.assign(new Error('no such mailbox'), { responseCode: 550 }) : null),
    onData: (stream, _, done) => void text(stream).then((mail) => done(null, void mails.push(mail) as undefined), done),
    ...options,
  })
  const listener = server.listen(port, '127.0.0.1')
  await once(listener, 'listening')
  return {
    server: `127.0.0.1:${(listener.address() as AddressInfo).port}`,
    mails,
    close: () => new Promise((resolve) => server.close(resolve)),
  }
}

/** One header of a mail, unfolded. */
export const headerOf = (mail: string, name: string): string | undefined =>
  new RegExp(`^${name}: (.*(?:\\r\\n[ \\t].*)*)`, 'im')
    .exec(mail.split('\r\n\r\n')[0] ?? '')?.[1]
    ?.replace(/\r\n[ \t]/g, ' ')
