import { mkdtemp, rm, writeFile } from 'node:fs/promises'
import { tmpdir } from 'node:os'
import { join } from 'node:path'
import { afterAll, beforeAll, describe, expect, it } from 'vitest'
import {
  headerOf,
  type HttpReceiver,
  type MailServer,
  startHttpReceiver,
  startMailServer,
} from '../../../support/receivers.ts'
import { holdfast } from '../../../support/cli-streams.ts'

const BASE = `
repositories: { hot: { type: folder, path: /srv/backups } }
encryption: { recipients: [age1x] }
signing: { keyId: a, publicKeys: { a: QQ== } }
sources: {}
`

let folder: string
let chat: HttpReceiver
let pager: HttpReceiver
let mail: MailServer
beforeAll(async () => {
  folder = await mkdtemp(join(tmpdir(), 'holdfast-notify-'))
  chat = await startHttpReceiver()
  pager = await startHttpReceiver()
  mail = await startMailServer()
  chat.answer = { status: 404, body: 'no_service' }
  const channels = `
notifications:
  allowPrivateAddresses: true
  channels:
    chat: { type: slack, url: "${chat.url}/secret" }
    pager: { type: pagerduty, routingKey: k, url: "${pager.url}" }
    ops: { type: email, server: "${mail.server}", tls: false, from: a@example.com, to: [b@example.com] }
`
  await writeFile(join(folder, 'holdfast.yaml'), BASE + channels)
  await writeFile(join(folder, 'public.yaml'), BASE + channels.replace('allowPrivateAddresses: true', ''))
  await writeFile(join(folder, 'none.yaml'), BASE)
})
afterAll(async () => {
  for (const one of [chat, pager, mail]) await one?.close()
  await rm(folder, { recursive: true, force: true })
})

const notify = (...args: string[]) => holdfast('--config', join(folder, 'holdfast.yaml'), 'doctor', '--notify', ...args)

describe('holdfast doctor --notify', () => {
  it('reports the result of each channel, and exits with 3 if one failed', async () => {
    const { code, stdout } = await notify()
    expect(stdout.trim().split('\n').sort()).toEqual([
      expect.stringMatching(/^FAILED {2}chat: 127\.0\.0\.1:\d+ responded with status 404: no_service$/),
      'sent    ops',
      'sent    pager',
    ])
    expect(code).toBe(3)
    expect(headerOf(mail.mails[0] ?? '', 'Subject')).toBe('[P4] Holdfast test message')
  })

  it('names the setting that allows a private address', async () => {
    const { stdout } = await holdfast('--config', join(folder, 'public.yaml'), 'doctor', '--notify', 'chat')
    expect(stdout).toMatch(/^FAILED {2}chat: .*notifications\.allowPrivateAddresses/)
  })

  it('resolves the test incident that it triggers', async () => {
    pager.received.length = 0
    expect(await notify('pager')).toMatchObject({ code: 0 })
    expect(pager.received.map(({ body }) => [body.event_action, body.dedup_key])).toEqual([
      ['trigger', expect.any(String)],
      ['resolve', pager.received[0]?.body.dedup_key],
    ])
  })

  it('lists the channels if the name is unknown, and refers to the docs if none is configured', async () => {
    expect(await notify('ops-mail')).toMatchObject({
      code: 6,
      stderr: expect.stringContaining('choose one of chat, pager, ops'),
    })
    const none = await holdfast('--config', join(folder, 'none.yaml'), 'doctor', '--notify')
    expect(none).toMatchObject({ code: 6, stderr: expect.stringContaining('docs/notifications.md') })
  })
})
