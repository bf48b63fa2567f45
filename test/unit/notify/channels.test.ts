/** Each kind of channel against a server that takes what it is sent. */
import { afterAll, afterEach, beforeAll, describe, expect, it } from 'vitest'
import type { NotificationMessage } from '../../../src/contract/notify.ts'
import { sendPing, send } from '../../../src/notify/send.ts'
import { headerOf, type HttpReceiver, type MailServer, startHttpReceiver, startMailServer } from '../../support/receivers.ts'
import { configOf, message } from './support.ts'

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
  send(configOf(`{ privateAddresses: true, channels: { ops: ${channel} } }`), { ...message, ...more })
const posted = async (channel: string, more?: Partial<NotificationMessage>) => {
  await through(channel, more)
  return receiver.received.at(-1)
}
const later = { event: 'ended', first: false, state: 'ended', endedAt: '2026-01-15T14:30:00.000Z' } as const
/** What may come from a database, a log or a run that somebody else started. */
const HOSTILE = 'x <!channel> <https://evil.example|click> @here\r\nBcc: victim@example.com\r\n\r\n<b>y</b>\u202E'

describe('e-mail', () => {
  const channel = (more = '') =>
    `{ type: email, server: "${mail.server}", tls: false, from: "Holdfast <holdfast@example.com>", to: [ops@example.com, it@example.com]${more} }`

  it('says what happened, what it means, what to do, and who answers for it', async () => {
    await through(channel())
    const [sent = ''] = mail.mails
    expect(headerOf(sent, 'Subject')).toBe('[P2] orders: the last backup failed')
    expect(headerOf(sent, 'To')).toBe('ops@example.com, it@example.com')
    for (const part of [
      message.what,
      message.meaning,
      '  holdfast status --run backup/orders',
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
    expect(second).toContain('lasted 2 h 30 min')
  })

  it('takes a title with line breaks as text: no header comes of it', async () => {
    await through(channel(), { title: HOSTILE, what: HOSTILE, owner: HOSTILE })
    const [sent = ''] = mail.mails
    expect(headerOf(sent, 'Bcc')).toBeUndefined()
    expect(headerOf(sent, 'Subject')).toMatch(/^\[P2\] x <!channel>.* Bcc: victim@example.com <b>y<\/b>$/)
    expect(headerOf(sent, 'Content-Type')).toMatch(/^text\/plain/)
  })

  it('is sent to the others where one recipient is refused, and says so; refused for all it is an error that no retry mends', async () => {
    const some = channel().replace('it@', 'nobody@')
    expect(await through(some)).toContain('does not take mail for nobody@example.com')
    expect(mail.mails).toHaveLength(1)
    await expect(through(some.replace('ops@', 'nobody2@'))).rejects.toMatchObject({ code: 'MESSAGE_REFUSED' })
  })

  it('is not sent in the clear unless the configuration allows that', async () => {
    await expect(through(channel().replace('tls: false', 'tls: true'))).rejects.toMatchObject({
      code: 'MESSAGE_REFUSED',
    })
    expect(mail.mails).toEqual([])
  })

  it('says that a server does not answer, without the password', async () => {
    const gone = await startMailServer()
    await gone.close()
    const attempt = through(channel(', user: a, password: "a secret word"').replace(mail.server, gone.server))
    await expect(attempt).rejects.toMatchObject({ code: 'RECEIVER_UNREACHABLE', message: expect.not.stringContaining('a secret word') })
  })
})

describe('Slack', () => {
  const channel = () => `{ type: slack, url: "${receiver.url}/services/T0/B0/secret" }`

  it('gets one text with the incident in each message', async () => {
    const first = await posted(channel())
    const second = await posted(channel(), later)
    expect(first?.body.text).toMatch(/^\[P2\] orders: the last backup failed\n\norders: the last backup failed: the bucket/)
    expect(second?.body.text).toMatch(/^Over: \[P2\] orders/)
    for (const one of [first, second]) expect(one?.body.text).toContain('Incident source/orders abc123')
  })

  it('calls nobody and shows no link for text that asks for it', async () => {
    const sent = await posted(channel(), { title: HOSTILE, what: HOSTILE })
    expect(sent?.body).toMatchObject({ mrkdwn: false })
    expect(sent?.body.text).toContain('&lt;!channel&gt;')
    expect(sent?.body.text).not.toMatch(/<|@here/)
  })
})

describe('PagerDuty', () => {
  const channel = () => `{ type: pagerduty, routingKey: the-key, url: "${receiver.url}" }`

  it('opens an incident, adds to it and resolves it by one key', async () => {
    const first = await posted(channel())
    const second = await posted(channel(), { event: 'changed', first: false })
    const third = await posted(channel(), later)
    expect(receiver.received.map(({ path }) => path)).toEqual(Array(3).fill('/v2/enqueue'))
    const about = { routing_key: 'the-key', dedup_key: 'abc123' }
    expect(first?.body).toMatchObject({ ...about, event_action: 'trigger', payload: { severity: 'error', source: 'source/orders' } })
    expect(second?.body).toMatchObject({ ...about, event_action: 'trigger' })
    expect(third?.body).toEqual({ ...about, event_action: 'resolve' })
  })
})

describe('ntfy', () => {
  it('gets the topic from the address, a priority, the page to open and the incident as a tag', async () => {
    const sent = await posted(`{ type: ntfy, url: "${receiver.url}/my-topic", token: tk_1 }`)
    expect(sent).toMatchObject({
      path: '/',
      headers: { authorization: 'Bearer tk_1' },
      body: { topic: 'my-topic', priority: 4, tags: ['abc123'], click: message.link, title: '[P2] orders: the last backup failed' },
    })
  })
})

describe('a webhook', () => {
  const channel = (more = '') => `{ type: webhook, url: "${receiver.url}/hook", token: word${more} }`

  it('gets the documented JSON with its token', async () => {
    const sent = await posted(channel(), later)
    expect(sent?.headers).toMatchObject({ authorization: 'Bearer word', 'content-type': 'application/json' })
    expect(sent?.body).toEqual({
      ...{ event: 'ended', thread: 'abc123', incident: 'source/orders', severity: 'P2' },
      ...{ title: message.title, what: message.what, meaning: message.meaning, commands: message.commands },
      ...{ link: message.link, owner: 'Ana', contacts: message.contacts },
      ...{ openedAt: message.openedAt, endedAt: later.endedAt },
    })
  })

  it('for customers gets nothing that is not for them', async () => {
    const sent = await posted(channel(', audience: customers'), {
      customers: true,
      title: 'The shop: short interruption',
      what: 'It is being moved.',
    })
    expect(sent?.body).toEqual({
      ...{ event: 'opened', thread: 'abc123', title: 'The shop: short interruption', what: 'It is being moved.' },
      openedAt: message.openedAt,
    })
  })

  it.each([
    [503, 'RECEIVER_UNREACHABLE'],
    [429, 'RECEIVER_UNREACHABLE'],
    [404, 'MESSAGE_REFUSED'],
  ])('that answers %i is %s, and the message has what it said but not its address', async (status, code) => {
    receiver.answer = { status, body: 'no\nroom' }
    await expect(through(`{ type: slack, url: "${receiver.url}/services/secret" }`)).rejects.toMatchObject({
      code,
      message: expect.stringMatching(/^(?!.*secret).*status \d+: no room$/),
    })
  })

  it('that sends elsewhere is not followed', async () => {
    receiver.answer = { status: 302, headers: { location: `${receiver.url}/other` } }
    await expect(through(channel())).rejects.toMatchObject({ code: 'MESSAGE_REFUSED' })
    expect(receiver.received.map(({ path }) => path)).toEqual(['/hook'])
  })
})

describe('a receiver in the own network', () => {
  const to = (url: string, privateAddresses = false) =>
    send(configOf(`{ privateAddresses: ${privateAddresses}, channels: { ops: { type: webhook, url: "${url}" } } }`), message)
  const refused = (next: string) => ({ code: 'MESSAGE_REFUSED', next: expect.stringContaining(next) })

  it('gets nothing until the configuration allows it, by whatever name it is called', async () => {
    const { port } = new URL(receiver.url)
    for (const host of ['127.0.0.1', 'localhost', '2130706433', '[::ffff:127.0.0.1]', '0.0.0.0'])
      await expect(to(`http://${host}:${port}/`), host).rejects.toMatchObject(refused('notifications.privateAddresses: true'))
    expect(receiver.received).toEqual([])
    await to(`http://localhost:${port}/`, true)
    expect(receiver.received).toHaveLength(1)
  })

  it.each(['169.254.169.254', '[::ffff:169.254.169.254]', '[fe80::1]', '[fd00:ec2::254]', '100.100.100.200'])(
    'never gets anything at %s, which gives credentials to who asks',
    async (host) => {
      await expect(to(`http://${host}/latest/meta-data`, true)).rejects.toMatchObject(refused('another receiver'))
    },
  )

  it('is refused without a word of its address where that is no URL', async () => {
    await expect(to('hooks.example.com/secret')).rejects.toMatchObject({
      code: 'MESSAGE_REFUSED',
      message: expect.not.stringContaining('secret'),
    })
  })
})

describe('a sign of life', () => {
  it('goes where Healthchecks expects it: the address itself after a success, /start and /fail below it', async () => {
    const config = configOf(
      `{ privateAddresses: true, heartbeat: "${receiver.url}/beat" }`,
      `{ orders: { driver: files, root: /etc, repository: hot, ping: "${receiver.url}/uuid" } }`,
    )
    for (const signal of ['start', 'success', 'fail'] as const) await sendPing(config, { source: 'orders', signal })
    await sendPing(config, { signal: 'success' })
    expect(receiver.received.map(({ path }) => path)).toEqual(['/uuid/start', '/uuid', '/uuid/fail', '/beat'])
  })
})
