import { mkdtemp, readFile, rm } from 'node:fs/promises'
import { tmpdir } from 'node:os'
import { join } from 'node:path'
import { connect } from 'nats'
import { openJetStream } from '../../../scripts/sources/nats.ts'
import type { RestoredInstance } from '../../../src/driver-kit/job.ts'
import { natsSource } from '../../../src/drivers/nats/config.ts'
import { type JetStream, listStreams } from '../../../src/drivers/nats/client.ts'
import { withScratch } from '../../../src/drivers/nats/scratch.ts'
import { processesIn } from '../../../src/util/process/find-processes.ts'
import { describeDriver, type DriverHarness, type Tampering } from '../../conformance/driver.ts'
import { keepStream, natsDriver } from '../../support/nats.ts'

const scratchRequest =
  (question: string, body?: object) =>
  ({ dir }: RestoredInstance) =>
    withScratch({ dir }, async (js) => {
      await js.request(question, body)
    })

/** Creates a tampering that is undone by restoring the previous state of the stream. */
function tampering(
  name: string,
  stream: string,
  red: RegExp,
  change: (target: RestoredInstance) => Promise<void>,
): Tampering {
  let undo = async () => {}
  return {
    name,
    red,
    async change(target) {
      undo = await keepStream(target.dir, stream)
      await change(target)
    },
    undo: () => undo(),
  }
}

/** Replaces the last message of KV_settings with a different payload on the same subject. */
async function alterLast({ dir }: RestoredInstance): Promise<void> {
  await withScratch({ dir }, async (js) => {
    const { state } = await js.request<{ state: { last_seq: number } }>('STREAM.INFO.KV_settings')
    const last = { seq: state.last_seq }
    const { message } = await js.request<{ message: { subject: string; data: string } }>(
      'STREAM.MSG.GET.KV_settings',
      last,
    )
    await js.request('STREAM.MSG.DELETE.KV_settings', last)
    await publishInto(js, 'KV_settings', message.subject, 'other')
  })
}

async function publishInto(js: JetStream, stream: string, subject: string, text: string): Promise<void> {
  const { config } = await js.request<{ config: object }>(`STREAM.INFO.${stream}`)
  await js.request(`STREAM.UPDATE.${stream}`, { ...config, subjects: [subject] })
  await js.nc.request(subject, text)
  await js.request(`STREAM.UPDATE.${stream}`, config)
}

async function leaks({ dir, connection }: RestoredInstance): Promise<string[]> {
  const found: string[] = []
  if (!/^nats:\/\/127\.0\.0\.1:\d+$/.test(connection)) found.push(connection)
  await connect({ servers: connection, reconnect: false }).then(
    async (nc) => {
      await nc.close()
      found.push('a client without the token is let in')
    },
    () => {},
  )
  const streams = await withScratch({ dir }, listStreams)
  for (const { config } of streams) {
    if (config.mirror || config.sources) found.push(`${config.name} fetches from elsewhere`)
    if (config.subjects?.some((subject) => !subject.startsWith('_holdfast.'))) found.push(`${config.name} listens`)
    if (config.max_age !== 0) found.push(`${config.name} forgets`)
  }
  if (/(cluster|leafnodes|gateway) *[:{]/.test(await readFile(join(dir, 'server.conf'), 'utf8')))
    found.push('it is joined to others')
  return found
}

async function openHarness(): Promise<DriverHarness> {
  const dir = await mkdtemp(join(tmpdir(), 'holdfast-nats-sample-'))
  const scratchRoot = await mkdtemp(join(tmpdir(), 'holdfast-scratch-'))
  const sample = await openJetStream(dir)
  const config = natsSource.parse({ driver: 'nats', repository: 'hot', ...sample.config })
  return {
    driver: natsDriver(config, sample.env['SAMPLE_NATS_TOKEN'] ?? ''),
    scratchRoot,
    state: () => sample.contents(),
    leftovers: () => sample.leftovers(),
    alive: async (folder) => (await processesIn(folder)).length > 0,
    leaks,
    checks: {
      holds: { name: 'settings', stream: 'KV_settings', subject: '$KV.settings.mode', atLeast: 3, contains: 'fast' },
      red: [
        { name: 'too few', stream: 'ORDERS', atLeast: 100_000 },
        { name: 'another value', stream: 'KV_settings', subject: '$KV.settings.mode', contains: 'slow' },
        { name: 'no such subject', stream: 'ORDERS', subject: 'nothing.>', atLeast: 0, contains: 'x' },
        { name: 'no such stream', stream: 'NOTHING' },
      ],
    },
    tamperings: [
      tampering(
        'one missing message',
        'ORDERS',
        /^(stream|content) ORDERS$/,
        scratchRequest('STREAM.MSG.DELETE.ORDERS', { seq: 50 }),
      ),
      tampering('one added message', 'ORDERS', /^stream ORDERS$/, ({ dir: folder }) =>
        withScratch({ dir: folder }, (js) => publishInto(js, 'ORDERS', 'orders.new.1', 'added')),
      ),
      tampering('one altered value', 'KV_settings', /^(stream|content) KV_settings$/, alterLast),
      tampering('a missing stream', 'JOBS', /^stream JOBS$/, scratchRequest('STREAM.DELETE.JOBS')),
      tampering(
        'a missing consumer',
        'ORDERS',
        /^consumer ORDERS\/billing$/,
        scratchRequest('CONSUMER.DELETE.ORDERS.billing'),
      ),
      tampering('a consumer that has gone on', 'ORDERS', /^consumer ORDERS\/shipping$/, ({ dir: folder }) =>
        withScratch({ dir: folder }, async (js) => {
          await js.nc.request('$JS.API.CONSUMER.MSG.NEXT.ORDERS.shipping', JSON.stringify({ batch: 1 }), {
            noMux: true,
            timeout: 5_000,
          })
        }),
      ),
      {
        name: 'an added stream',
        red: /^no other streams$/,
        change: scratchRequest('STREAM.CREATE.EXTRA', {
          name: 'EXTRA',
          subjects: ['extra'],
          storage: 'file',
          retention: 'limits',
        }),
        undo: scratchRequest('STREAM.DELETE.EXTRA'),
      },
      tampering('another limit', 'CACHE', /^config CACHE$/, async ({ dir: folder }) =>
        withScratch({ dir: folder }, async (js) => {
          const { config: now } = await js.request<{ config: object }>('STREAM.INFO.CACHE')
          await js.request('STREAM.UPDATE.CACHE', { ...now, max_msgs: 1_000_000 })
        }),
      ),
    ],
    async close() {
      await sample.close()
      for (const folder of [dir, scratchRoot]) await rm(folder, { recursive: true, force: true })
    },
  }
}

describeDriver('nats', openHarness)
