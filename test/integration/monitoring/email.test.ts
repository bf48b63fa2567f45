/** Sends email to a local server that has a certificate of a private authority. */
import { mkdtemp, readFile, rm } from 'node:fs/promises'
import { tmpdir } from 'node:os'
import { join } from 'node:path'
import { expect, it, onTestFinished } from 'vitest'
import { createCertificate } from '../../../scripts/toolbox/certificate.ts'
import { send } from '../../../src/monitoring/notify/send.ts'
import { configOf, message } from '../../support/notifications.ts'
import { startMailServer } from '../../support/receivers.ts'

const through = (channel: string) => send(configOf(`{ channels: { ops: ${channel} } }`), message)

it('greets with a domain name, and trusts the authority in caFile', async () => {
  const dir = await mkdtemp(join(tmpdir(), 'holdfast-mail-'))
  const { caFile, certFile, keyFile } = await createCertificate(dir)
  const greetings: string[] = []
  const relay = await startMailServer({
    ...{ cert: await readFile(certFile), key: await readFile(keyFile), disabledCommands: [] },
    onMailFrom: (_, { hostNameAppearsAs }, done) => done(void greetings.push(hostNameAppearsAs)),
  })
  onTestFinished(() => relay.close().then(() => rm(dir, { recursive: true })))
  const settings = `type: email, server: "${relay.server}", from: holdfast@example.com, to: [ops@example.com]`

  const refusal = await through(`{ ${settings} }`).catch((error) => error)
  expect(refusal).toMatchObject({ code: 'MESSAGE_REFUSED', next: expect.stringContaining('caFile') })
  expect(refusal.message).not.toContain('--use-system-ca')
  await through(`{ ${settings}, caFile: "${caFile}" }`)
  expect(greetings).toEqual([expect.stringMatching(/^[\w-]+(\.[\w-]+)+$/)])
})
