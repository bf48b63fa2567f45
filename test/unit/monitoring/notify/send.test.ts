/** Tests each notification channel against a local server that records the messages. */
import { afterAll, afterEach, beforeAll, describe, expect, it, onTestFinished, vi } from 'vitest'
import { parse } from 'yaml'
import { readGuideBlock } from '../../../../scripts/guide-blocks.ts'
import type { NotificationMessage } from '../../../../src/contract/notify.ts'
import { sendPing, send } from '../../../../src/monitoring/notify/send.ts'
import {
  headerOf,
  type HttpReceiver,
  type MailServer,
  startHttpReceiver,
  startMailServer,
} from '../../../support/receivers.ts'
import { configOf, message } from '../../../support/notifications.ts'

let receiver: HttpReceiver
let mail: MailServer
beforeAll(async () => {
  receiver = await startHttpReceiver()
  mail = await startMailServer()
})
afterAll(async () => {
  await receiver?.close()
  await mail?.close()
})
afterEach(() => {
  receiver.received.length = 0
  receiver.answer = { status: 200 }
  mail.mails.length = 0
})

const through = (channel: string, more: Partial<NotificationMessage> = {}) =>
  send(configOf(`{ allowPrivateAddresses: true, channels: { ops: ${channel} } }`), { ...message, ...more })
const posted = async (channel: string, more?: Partial<NotificationMessage>) => {
  await through(channel, more)
  return receiver.received.at(-1)
}
const later = { event: 'ended', first: false, state: 'ended', endedAt: '2026-01-15T14:30:00.000Z' } as const
/** Injection attempts in untrusted text, which can come from a database, a log or another user's run. */
const HOSTILE = 'x <!channel> <https://evil.example|click> @here\r\nBcc: victim@example.com\r\n\r\n<b>y</b>\u202E'

describe('e-mail', () => {
  const channel = (more = '') =>
    `{ type: email, server: "${mail.server}", tls: false, from: "Holdfast <holdfast@example.com>", to: [ops@example.com, it@example.com]${more} }`

  it('contains the event, its impact, the next command, and the owner', async () => {
    await through(channel())
    const [sent = ''] = mail.mails
    expect(headerOf(sent, 'Subject')).toBe('[P2] orders: the last backup failed')
    expect(headerOf(sent, 'To')).toBe('ops@example.com, it@example.com')
    for (const part of [
      message.summary,
      message.impact,
      '  holdfast run show backup/orders',
      message.link,
      'Owner: Ana',
      'contact: Bo, +49 30 1234',
    ])
      expect(sent.replaceAll('=\r\n', '')).toContain(part)
  })

  it('keeps the messages of an incident in one thread', async () => {
    await through(channel())
    await through(channel(), later)
    const [first = '', second = ''] = mail.mails
    expect(headerOf(second, 'In-Reply-To')).toBe(headerOf(first, 'Message-ID'))
    expect(headerOf(second, 'References')).toBe(headerOf(first, 'Message-ID'))
    expect(headerOf(second, 'Subject')).toBe(`Re: ${headerOf(first, 'Subject')}`)
    expect(headerOf(second, 'Message-ID')).not.toBe(headerOf(first, 'Message-ID'))
    expect(second.replaceAll('=\r\n', '')).toContain('lasted 2 h 30 min')
  })

  it('prevents header injection through line breaks in the title', async () => {
    await through(channel(), { title: HOSTILE, summary: HOSTILE, owner: HOSTILE })
    const [sent = ''] = mail.mails
    expect(headerOf(sent, 'Bcc')).toBeUndefined()
    expect(headerOf(sent, 'Subject')).toMatch(/^\[P2\] x <!channel>.* Bcc: victim@example.com <b>y<\/b>$/)
    expect(headerOf(sent, 'Content-Type')).toMatch(/^text\/plain/)
  })

  it('reports a rejected recipient and sends to the others, and fails with MESSAGE_REFUSED if all are rejected', async () => {
    const some = channel().replace('it@', 'nobody@')
    expect(await through(some)).toContain('rejected the recipients nobody@example.com')
    expect(mail.mails).toHaveLength(1)
    await expect(through(some.replace('ops@', 'nobody2@'))).rejects.toMatchObject({ code: 'MESSAGE_REFUSED' })
  })

  it('is not sent without TLS unless the configuration allows it', async () => {
    await expect(through(channel().replace('tls: false', 'tls: true'))).rejects.toMatchObject({
      code: 'MESSAGE_REFUSED',
      next: expect.stringContaining('set tls: false'),
    })
    expect(mail.mails).toEqual([])
  })

  it('reports an unreachable server without revealing the password', async () => {
    const gone = await startMailServer()
    await gone.close()
    const attempt = through(channel(', user: a, password: "a secret word"').replace(mail.server, gone.server))
    await expect(attempt).rejects.toMatchObject({
      code: 'RECEIVER_UNREACHABLE',
      message: expect.not.stringContaining('a secret word'),
    })
  })
})

describe('Slack', () => {
  const channel = () => `{ type: slack, url: "${receiver.url}/services/T0/B0/secret" }`

  it('receives a text with the incident ID in every message', async () => {
    const first = await posted(channel())
    const second = await posted(channel(), later)
    expect(first?.body.text).toMatch(
      /^\[P2\] orders: the last backup failed\n\norders: the last backup failed: the bucket/,
    )
    expect(second?.body.text).toMatch(/^Resolved \(was: \[P2\] orders/)
    for (const one of [first, second]) expect(one?.body.text).toContain('Incident source/orders abc123')
  })

  it('escapes mentions and links in untrusted text', async () => {
    const sent = await posted(channel(), { title: HOSTILE, summary: HOSTILE })
    expect(sent?.body).toMatchObject({ mrkdwn: false })
    expect(sent?.body.text).toContain('&lt;!channel&gt;')
    expect(sent?.body.text).not.toMatch(/<|@here/)
  })
})

describe('PagerDuty', () => {
  const channel = () => `{ type: pagerduty, routingKey: the-key, url: "${receiver.url}" }`

  it('triggers, updates and resolves an incident with the same dedup key', async () => {
    const first = await posted(channel())
    const second = await posted(channel(), { event: 'changed', first: false })
    const third = await posted(channel(), later)
    expect(receiver.received.map(({ path }) => path)).toEqual(Array(3).fill('/v2/enqueue'))
    const about = { routing_key: 'the-key', dedup_key: 'abc123' }
    expect(first?.body).toMatchObject({
      ...about,
      event_action: 'trigger',
      payload: { severity: 'error', source: 'source/orders' },
    })
    expect(second?.body).toMatchObject({ ...about, event_action: 'trigger' })
    expect(third?.body).toEqual({ ...about, event_action: 'resolve' })
  })
})

describe('ntfy', () => {
  it('receives the topic from the URL, a priority, a link, and the incident key as a tag', async () => {
    const sent = await posted(`{ type: ntfy, url: "${receiver.url}/my-topic", token: tk_1 }`)
    expect(sent).toMatchObject({
      path: '/',
      headers: { authorization: 'Bearer tk_1' },
      body: {
        topic: 'my-topic',
        priority: 4,
        tags: ['abc123'],
        click: message.link,
        title: '[P2] orders: the last backup failed',
      },
    })
  })
})

describe('a webhook', () => {
  const channel = (more = '') => `{ type: webhook, url: "${receiver.url}/hook", token: word${more} }`

  it('receives the documented JSON and its bearer token', async () => {
    const sent = await posted(channel(), later)
    expect(sent?.headers).toMatchObject({ authorization: 'Bearer word', 'content-type': 'application/json' })
    expect(sent?.body).toEqual({
      ...{ event: 'ended', thread: 'abc123', incident: 'source/orders', severity: 'P2' },
      ...{ title: message.title, summary: message.summary, impact: message.impact, commands: message.commands },
      ...{ link: message.link, owner: 'Ana', contacts: message.contacts },
      ...{ openedAt: message.openedAt, endedAt: later.endedAt },
    })
  })

  it('for customers receives no internal details', async () => {
    const sent = await posted(channel(', audience: customers'), {
      customers: true,
      title: 'The shop: short interruption',
      summary: 'It is being moved.',
    })
    expect(sent?.body).toEqual({
      ...{ event: 'opened', thread: 'abc123', title: 'The shop: short interruption', summary: 'It is being moved.' },
      openedAt: message.openedAt,
    })
  })

  it.each([
    [503, 'RECEIVER_UNREACHABLE'],
    [429, 'RECEIVER_UNREACHABLE'],
    [404, 'MESSAGE_REFUSED'],
  ])(
    'that returns status %i fails with %s, and the error has the response body but not the URL',
    async (status, code) => {
      receiver.answer = { status, body: 'no\nroom' }
      await expect(through(`{ type: slack, url: "${receiver.url}/services/secret" }`)).rejects.toMatchObject({
        code,
        message: expect.stringMatching(/^(?!.*secret).*status \d+: no room$/),
      })
    },
  )

  it('that redirects is not followed', async () => {
    receiver.answer = { status: 302, headers: { location: `${receiver.url}/other` } }
    await expect(through(channel())).rejects.toMatchObject({ code: 'MESSAGE_REFUSED' })
    expect(receiver.received.map(({ path }) => path)).toEqual(['/hook'])
  })
})

describe("a webhook's own body", () => {
  const TEXT = 'a "quoted" {{title}} & b=c \\ $& $' + '{env:PATH}'
  const readExample = (name: string) => {
    const { channels } = parse(readGuideBlock('notifications.md', 'yaml', `${name}:`)).notifications
    return JSON.stringify({ ...channels[name], url: receiver.url })
  }

  it("has the fields of the manual's examples for Telegram and Gotify", async () => {
    vi.stubEnv('GOTIFY_TOKEN', 'application-token')
    onTestFinished(() => void vi.unstubAllEnvs())
    const headline = '[P2] orders: the last backup failed'
    expect((await posted(readExample('telegram')))?.body).toEqual({
      chat_id: -1001234567890,
      text: expect.stringContaining(`${headline}\n\n${message.summary}`),
    })
    expect(await posted(readExample('gotify'))).toMatchObject({
      headers: { authorization: 'Bearer application-token' },
      body: { title: headline, message: expect.stringContaining('holdfast run show'), priority: 8 },
    })
  })

  it.each(['json', 'form'])('keeps the text of a message as it is in the encoding %s', async (encoding) => {
    vi.stubEnv('RECEIVER_KEY', 'a&"key"')
    onTestFinished(() => void vi.unstubAllEnvs())
    const body = JSON.stringify({ key: '$' + '{env:RECEIVER_KEY}', note: '<{{ summary }}>{{endedAt}}' })
    const channel = `{ type: webhook, url: "${receiver.url}", encoding: ${encoding}, body: ${body} }`
    expect((await posted(channel, { summary: TEXT }))?.body).toEqual({ key: 'a&"key"', note: `<${TEXT}>` })
  })

  it('gives customers no internal field', async () => {
    const channel = `{ type: webhook, url: "${receiver.url}", audience: customers, body: { list: ["{{owner}}", 1] } }`
    expect((await posted(channel, { customers: true }))?.body).toEqual({ list: ['', 1] })
  })

  it('is refused with an unknown placeholder', () => {
    const channels = `{ channels: { ops: { type: webhook, url: "${receiver.url}", body: { text: "{{titel}}" } } } }`
    expect(() => configOf(channels)).toThrow('{{titel}} is unknown')
  })
})

describe('a receiver on a private network', () => {
  const to = (url: string, allowPrivateAddresses = false) =>
    send(
      configOf(
        `{ allowPrivateAddresses: ${allowPrivateAddresses}, channels: { ops: { type: webhook, url: "${url}" } } }`,
      ),
      message,
    )
  const refused = (next: string) => ({ code: 'MESSAGE_REFUSED', next: expect.stringContaining(next) })

  it('is rejected under any spelling of its address unless allowPrivateAddresses is set', async () => {
    const { port } = new URL(receiver.url)
    for (const host of ['127.0.0.1', 'localhost', '2130706433', '[::ffff:127.0.0.1]', '0.0.0.0'])
      await expect(to(`http://${host}:${port}/`), host).rejects.toMatchObject(
        refused('notifications.allowPrivateAddresses: true'),
      )
    expect(receiver.received).toEqual([])
    await to(`http://localhost:${port}/`, true)
    expect(receiver.received).toHaveLength(1)
  })

  it.each(['169.254.169.254', '[::ffff:169.254.169.254]', '[fe80::1]', '[fd00:ec2::254]', '100.100.100.200'])(
    'is always rejected at the link-local or cloud metadata address %s',
    async (host) => {
      await expect(to(`http://${host}/latest/meta-data`, true)).rejects.toMatchObject(refused('a different receiver'))
    },
  )

  it('is rejected if its URL is invalid, without revealing the URL', async () => {
    await expect(to('hooks.example.com/secret')).rejects.toMatchObject({
      code: 'MESSAGE_REFUSED',
      message: expect.not.stringContaining('secret'),
    })
  })
})

describe('a monitoring ping', () => {
  it('uses the Healthchecks URLs: the base URL for success, /start and /fail', async () => {
    const config = configOf(
      `{ allowPrivateAddresses: true, heartbeat: "${receiver.url}/beat" }`,
      `{ orders: { driver: files, root: /etc, repository: hot, ping: "${receiver.url}/uuid" } }`,
    )
    for (const signal of ['start', 'success', 'fail'] as const) await sendPing(config, { source: 'orders', signal })
    await sendPing(config, { signal: 'success' })
    expect(receiver.received.map(({ path }) => path)).toEqual(['/uuid/start', '/uuid', '/uuid/fail', '/beat'])
  })

  it.each(['?status=up&msg=OK&ping=', ''])(
    'tells a push monitor of success and failure, with the query "%s"',
    async (query) => {
      const ping = `${receiver.url}/api/push/token${query}`
      const config = configOf(
        '{ allowPrivateAddresses: true }',
        `{ orders: { driver: files, root: /etc, repository: hot, ping: "${ping}" } }`,
      )
      for (const signal of ['start', 'success', 'fail'] as const) await sendPing(config, { source: 'orders', signal })
      expect(receiver.received.map(({ method, path }) => `${method} ${path.split('&')[0]}`)).toEqual([
        'GET /api/push/token?status=up',
        'GET /api/push/token?status=down',
      ])
    },
  )
})
