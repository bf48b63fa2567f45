import { mkdtemp, readFile, rm, writeFile } from 'node:fs/promises'
import { tmpdir } from 'node:os'
import { dirname, join } from 'node:path'
import { connect, nkeys } from 'nats'
import { afterAll, afterEach, beforeAll, beforeEach, describe, expect, it } from 'vitest'
import { parse } from 'yaml'
import { createCertificate } from '../../../scripts/toolbox/certificate.ts'
import { findProgram, lookUpProgram } from '../../../scripts/toolbox/find.ts'
import { type NatsOptions, type NatsServer, startNats } from '../../../scripts/toolbox/nats.ts'
import { freePort } from '../../../scripts/toolbox/ports.ts'
import { sourceSchema } from '../../../src/config/schema.ts'
import { natsSource } from '../../../src/drivers/nats/config.ts'
import { removeServerDir, resetServerDir } from '../../../src/driver-kit/scratch-server.ts'
import { ensureScratch, readScratchUrl } from '../../../src/drivers/nats/scratch.ts'
import { createArtifactSource } from '../../../src/repository/stream/artifact-source.ts'
import { processesIn, signalAll } from '../../../src/util/process/find-processes.ts'
import { run } from '../../../src/util/process/run.ts'
import { contextFor, nextRequest, openRepository, type Repository, takePoint } from '../../conformance/driver.ts'
import { type Nats, openNats, natsDriver } from '../../support/nats.ts'

const SECRET = 'a-secret-that-nobody-says'
let server: NatsServer | undefined
let dir: string
beforeEach(async () => {
  dir = await mkdtemp(join(tmpdir(), 'holdfast-nats-connect-'))
})
afterEach(async () => {
  await server?.stop()
  server = undefined
  await rm(dir, { recursive: true, force: true })
})

const start = async (options: NatsOptions): Promise<NatsServer> => {
  server = await startNats(options)
  return server
}

/**
 * Runs preflight and returns the detail of the streams check, or the error. The server has no streams, so a successful
 * connection returns `CONNECTED`.
 */
async function preflight(servers: string[], more: Record<string, unknown> = {}) {
  const config = natsSource.parse({
    driver: 'nats',
    repository: 'hot',
    servers,
    programs: { server: findProgram('nats-server') },
    ...more,
  })
  const driver = natsDriver(config)
  return driver.preflight(contextFor()).then(
    ({ checks }) => checks.find(({ name }) => name === 'streams')?.detail,
    (error: unknown) => error as Error,
  )
}
const CONNECTED = 'there is no stream to back up'

describe('credentials', () => {
  it('accepts a correct password, and reports wrong credentials without disclosing them', async () => {
    const { url } = await start({ config: `authorization { user: holdfast, password: "${SECRET}" }` })
    expect(await preflight([url], { user: 'holdfast', password: SECRET })).toBe(CONNECTED)
    for (const more of [{ user: 'holdfast', password: `${SECRET}!` }, { token: `${SECRET}!` }, {}]) {
      const error = await preflight([url], more)
      expect(error).toMatchObject({
        code: 'SOURCE_UNFIT',
        retryable: false,
        message: expect.stringContaining('rejects the credentials'),
      })
      expect(JSON.stringify([(error as Error).message, error])).not.toContain(SECRET)
    }
  })

  it('accepts an NKey seed, and rejects a malformed seed or credentials with CONFIG_INVALID', async () => {
    const user = nkeys.createUser()
    const { url } = await start({ config: `authorization { users: [{ nkey: ${user.getPublicKey()} }] }` })
    const seed = new TextDecoder().decode(user.getSeed())
    expect(await preflight([url], { nkeySeed: seed })).toBe(CONNECTED)
    for (const more of [{ nkeySeed: SECRET }, { credentials: SECRET }]) {
      const error = await preflight([url], more)
      expect(error).toMatchObject({ code: 'CONFIG_INVALID' })
      expect(JSON.stringify([(error as Error).message, error])).not.toContain(SECRET)
    }
  })

  it('validates the TLS certificate against the configured CA file', async () => {
    const { caFile, certFile, keyFile } = await createCertificate(dir)
    const { port } = await start({
      config: `tls { cert_file: ${JSON.stringify(certFile)}, key_file: ${JSON.stringify(keyFile)} }`,
    })
    const url = `tls://127.0.0.1:${port}`
    expect(await preflight([url], { tls: { caFile } })).toBe(CONNECTED)
    expect(await preflight([url])).toMatchObject({ code: 'SOURCE_UNREACHABLE' })
    expect(await preflight([url], { tls: { caFile: join(dir, 'none.pem') } })).toMatchObject({ code: 'CONFIG_INVALID' })
  })
})

describe('connecting to a server', () => {
  it('throws a retryable error if no server is reachable, and succeeds if one of several is', async () => {
    const nobody = `nats://127.0.0.1:${await freePort()}`
    expect(await preflight([nobody])).toMatchObject({ code: 'SOURCE_UNREACHABLE', retryable: true, object: nobody })
    const { url } = await start({})
    expect(await preflight([nobody, url])).toBe(CONNECTED)
  })

  it('reports that JetStream is unavailable for the account or the domain', async () => {
    const { url } = await start({ config: 'accounts { APP: { users: [{ user: app, password: app }] } }' })
    expect(await preflight([url], { user: 'app', password: 'app' })).toMatchObject({
      message: expect.stringMatching(/JetStream not enabled/),
    })
    expect(await preflight([url], { user: 'app', password: 'app', jsDomain: 'nowhere' })).toMatchObject({
      code: 'SOURCE_UNREACHABLE',
      next: expect.stringContaining('jsDomain'),
    })
  })

  it('reaches JetStream in the domain that jsDomain names', async () => {
    const { url } = await start({ domain: 'hub' })
    expect(await preflight([url], { jsDomain: 'hub' })).toBe(CONNECTED)
  })
})

describe('a scratch server', () => {
  it('is reused while it runs, is restarted after a kill, and is destroyed idempotently', async () => {
    const scratch = join(dir, 'scratch')
    await resetServerDir(scratch)
    const program = findProgram('nats-server')
    await ensureScratch({ dir: scratch }, program)
    const url = await readScratchUrl(scratch)
    await ensureScratch({ dir: scratch }, program)
    expect(await readScratchUrl(scratch)).toBe(url)
    signalAll(await processesIn(scratch), 'SIGKILL')
    await expect.poll(() => processesIn(scratch)).toEqual([])
    await ensureScratch({ dir: scratch }, program)
    expect(await processesIn(scratch)).not.toEqual([])
    await removeServerDir(scratch)
    await removeServerDir(scratch)
    expect(await processesIn(scratch)).toEqual([])
  })

  it('reports a failed start, and refuses to destroy a directory that Holdfast did not create', async () => {
    const scratch = join(dir, 'scratch')
    await resetServerDir(scratch)
    await expect(ensureScratch({ dir: scratch }, 'false')).rejects.toMatchObject({ code: 'PROCESS_FAILED' })
    await expect(ensureScratch({ dir: scratch }, join(dir, 'none'))).rejects.toMatchObject({ code: 'TOOL_MISSING' })
    await expect(removeServerDir(import.meta.dirname)).rejects.toThrow()
  })
})

const readme = await readFile('docs/drivers/nats.md', 'utf8')
const block = (language: string) => new RegExp(`\`\`\`${language}\n([^]*?)\`\`\``).exec(readme)?.[1] ?? ''
/** Directory of the natscli command, or of its stand-in if natscli is not installed. */
const cli = dirname(lookUpProgram('nats') ?? join(import.meta.dirname, '../../support/stand-ins/nats-cli/nats'))

describe('the README of the NATS driver', () => {
  let nats: Nats
  let repository: Repository
  let dir: string
  beforeAll(async () => {
    nats = await openNats()
    repository = await openRepository()
    dir = await mkdtemp(join(tmpdir(), 'holdfast-nats-readme-'))
    const { jsm } = nats
    await jsm.streams.add({ name: 'ORDERS', subjects: ['orders.>'] })
    for (let number = 1; number <= 100; number += 1) await nats.js.publish('orders.x', `order ${number}`)
    await jsm.consumers.add('ORDERS', { durable_name: 'billing' })
  })
  afterAll(async () => {
    await nats?.close()
    for (const folder of [repository?.dir, dir]) if (folder) await rm(folder, { recursive: true, force: true })
  })
  const shell = (script: string, env: Record<string, string> = {}) =>
    run(
      { program: 'sh', args: ['-e', '-c', script], cwd: dir, env: { PATH: `${cli}:${process.env['PATH']}`, ...env } },
      { timeoutMs: 120_000 },
    )

  it('shows a valid configuration', () => {
    const { sources } = parse(block('yaml')) as { sources: Record<string, unknown> }
    expect(sourceSchema.parse(sources['events'])).toMatchObject({
      driver: 'nats',
      schedules: { scheduled: { calendar: 'hourly' } },
    })
  })

  it('lists permissions that are sufficient for a backup', async () => {
    const account = `authorization { users: [{ user: holdfast, password: secret, permissions: { ${block('conf')} } }] }`
    const server = await startNats({
      dir: join(dir, 'rights'),
      config: account.replace(' }] }', ' }, { user: all, password: all }] }'),
    })
    try {
      const nc = await connect({ servers: server.url, user: 'all', pass: 'all' })
      await (await nc.jetstreamManager({ timeout: 60_000 })).streams.add({ name: 'ORDERS', subjects: ['orders.>'] })
      for (let number = 0; number < 100; number += 1)
        await nc.jetstream({ timeout: 60_000 }).publish('orders.x', Buffer.alloc(10_000, number))
      await nc.close()
      const driver = natsDriver(nats.config({ servers: [server.url], user: 'holdfast', password: 'secret' }))
      const manifest = await takePoint(driver, repository, nextRequest())
      expect(manifest.inventory?.['stream ORDERS']).toMatchObject({ messages: 100, contentMessages: 100 })
    } finally {
      await server.stop()
    }
  })

  it('shows commands that restore a stream with its messages and consumers', async () => {
    const manifest = await takePoint(nats.driver(), repository, nextRequest())
    for (const { part, key } of manifest.artifacts) {
      const chunks: Buffer[] = []
      for await (const chunk of await repository.store.get(key)) chunks.push(Buffer.from(chunk as Buffer))
      await writeFile(join(dir, `${part.replace('ORDERS/', '')}.zst.age`), Buffer.concat(chunks))
    }
    await writeFile(join(dir, 'key.txt'), await readFile(repository.identity.file))
    const { jsm } = nats
    await jsm.streams.delete('ORDERS')
    await shell(block('sh'), { NATS_URL: nats.server.url })
    expect((await jsm.streams.info('ORDERS')).state).toMatchObject({ messages: 100, first_seq: 1, last_seq: 100 })
    expect((await jsm.streams.getMessage('ORDERS', { seq: 77 })).string()).toBe('order 77')
    expect((await jsm.consumers.info('ORDERS', 'billing')).num_pending).toBe(100)
    expect(JSON.parse(await readFile(join(dir, 'ORDERS/consumers.json'), 'utf8'))).toMatchObject({
      stream: 'ORDERS',
      consumers: [{ name: 'billing' }],
    })
  })

  it('a restore to a new instance returns a working connect command that does not contain the token', async () => {
    const driver = nats.driver()
    const manifest = await takePoint(driver, repository, nextRequest())
    const beside = join(dir, 'new-instance')
    const source = createArtifactSource({ store: repository.store, identityFile: repository.identity.file })
    const { target } = await driver.restore(contextFor(), manifest, source, { dir: beside })
    try {
      expect((await shell(target.connect ?? '')).stdout).toContain('ORDERS')
      const token = await readFile(join(beside, 'token'), 'utf8')
      expect(JSON.stringify(target)).not.toContain(token)
    } finally {
      await driver.destroy({ dir: beside })
    }
  })
})
