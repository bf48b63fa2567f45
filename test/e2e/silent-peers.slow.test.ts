/**
 * Tests real servers behind a proxy that goes silent. Without the circuit breaker, each request would wait for minutes
 * or forever.
 */
import { randomBytes } from 'node:crypto'
import { mkdir, mkdtemp, readFile, rm, writeFile } from 'node:fs/promises'
import { tmpdir } from 'node:os'
import { join } from 'node:path'
import { afterAll, beforeAll, expect, test } from 'vitest'
import { stringify } from 'yaml'
import { startWorkerProcess } from '../../scripts/quickstart/stack.ts'
import { createCluster } from '../../scripts/toolbox/postgres.ts'
import { initRepositories } from '../../scripts/toolbox/repositories.ts'
import { type S3Server, startS3 } from '../../scripts/toolbox/s3.ts'
import { startSsh } from '../../scripts/toolbox/ssh.ts'
import { querySite, type Site } from '../../src/failover/site.ts'
import { until } from '../../src/util/concurrency/wait.ts'
import type { AuditIntegrity } from '../../src/monitoring/reports/audit-integrity.ts'
import { createRetryingStore } from '../../src/repository/stores/retrying.ts'
import { createS3Store } from '../../src/repository/stores/s3/store.ts'
import { createSshStore } from '../../src/repository/stores/ssh/store.ts'
import { computeCrc32, listObjects, readObject, type Store } from '../../src/repository/stores/store.ts'
import { makeIdentity } from '../support/age.ts'
import { SIGNING } from '../support/catalog.ts'
import { answer, holdfast, OWN_PROCESS } from '../support/cli.ts'
import { type StallingProxy, startStallingProxy } from '../support/stalling-proxy.ts'
import { openStage } from '../support/workflows/stage.ts'

const EVERYTHING = [/^/, { everything: true }] as const
const awaitAnswer = (store: Store) =>
  until(() => store.head('large').catch(() => undefined), { timeoutMs: 60_000, everyMs: 200, label: 'an answer' })
const SILENT = { message: expect.stringContaining('server does not answer') }
const BODY = randomBytes(32 * 1024 * 1024)

let dir: string
let s3: S3Server
const stops: (() => unknown)[] = []
beforeAll(async () => {
  dir = await mkdtemp(join(tmpdir(), 'holdfast-silent-'))
  s3 = await startS3({ tls: false })
  stops.push(() => s3.stop())
  await s3.createBucket('backups')
})
afterAll(async () => {
  for (const stop of stops.reverse()) await stop()
  await rm(dir, { recursive: true, force: true })
})

async function startProxy(port: number): Promise<StallingProxy> {
  const proxy = await startStallingProxy({ host: '127.0.0.1', port })
  stops.push(proxy.stop)
  return proxy
}

/** Silences the store during a download, an upload and two small requests, and lets it return. */
async function interrupt(bare: Store, proxy: StallingProxy): Promise<void> {
  const store = createRetryingStore(bare)
  stops.push(store.close)
  await store.put('large', BODY, { ifAbsent: false })
  const download = await store.get('large')
  const upload = await store.startUpload('upload')
  proxy.stallAt(...EVERYTHING)
  const requests = [store.head('large'), listObjects(store, '')].map((request) =>
    expect(request).rejects.toMatchObject(SILENT),
  )
  const part = upload.part(1, BODY.subarray(0, 100))
  await Promise.all([...requests, expect(download.toArray()).rejects.toMatchObject(SILENT)])

  proxy.recover()
  expect(await awaitAnswer(store)).toMatchObject({ size: BODY.length })
  proxy.disconnect()
  await part
  await awaitAnswer(store)
  await upload.complete({ size: 100, crc32: computeCrc32(BODY.subarray(0, 100)) })
  expect(await readObject(store, 'upload')).toEqual(BODY.subarray(0, 100))
}

test.concurrent('an S3 store gives up on a silent server, but continues an upload when the server returns', async () => {
  const proxy = await startProxy(s3.port)
  const endpoint = `http://127.0.0.1:${proxy.port}`
  const credentials = { accessKeyId: s3.accessKeyId, secretAccessKey: s3.secretAccessKey }
  await interrupt(createS3Store({ bucket: 'backups', region: 'us-east-1', prefix: '', endpoint, credentials }), proxy)
})

test.concurrent('an SSH store gives up on a silent server, but continues an upload when the server returns', async () => {
  for (const name of ['sshd', 'far']) await mkdir(join(dir, name))
  const { pid: _, stop, ...access } = await startSsh({ dir: join(dir, 'sshd') })
  stops.push(stop)
  const proxy = await startProxy(access.port)
  const knownHostsFile = join(dir, 'known_hosts')
  await writeFile(
    knownHostsFile,
    (await readFile(access.knownHostsFile, 'utf8')).replaceAll(`:${access.port}`, `:${proxy.port}`),
  )
  await interrupt(
    createSshStore({ type: 'ssh', path: join(dir, 'far'), ...access, port: proxy.port, knownHostsFile }),
    proxy,
  )
})

test.concurrent('a query on a site may be slow, but fails if the server goes silent', async () => {
  const cluster = await createCluster()
  stops.push(() => cluster.destroy())
  const proxy = await startProxy(cluster.port)
  const at = (port: number) =>
    ({ address: '127.0.0.1', port, database: { user: 'postgres', dbname: 'postgres' } }) as Site
  proxy.stallAt(/pg_sleep/, { everything: true })
  await Promise.all([
    expect(querySite(at(cluster.port), 'select pg_sleep(11)')).resolves.toHaveLength(1),
    expect(querySite(at(proxy.port), 'select pg_sleep(1)')).rejects.toMatchObject({
      code: 'SOURCE_UNREACHABLE',
      ...SILENT,
    }),
  ])
})

test.concurrent('status answers from the other repository if Temporal and one repository are silent', async () => {
  const proxy = await startProxy(s3.port)
  proxy.stallAt(...EVERYTHING)
  const address = `127.0.0.1:${proxy.port}`
  // The proxy forwards the first bytes that it receives.
  await fetch(`http://${address}`, { signal: AbortSignal.timeout(1_000) }).catch(() => {})
  await mkdir(join(dir, 'dr'))
  const main = {
    type: 's3',
    bucket: 'backups',
    endpoint: `http://${address}`,
    accessKeyId: 'a',
    secretAccessKey: '${env:SECRET}',
  }
  const settings = {
    temporal: { address },
    repositories: { main, dr: { type: 'folder', path: join(dir, 'dr') } },
    encryption: { recipients: ['age1unused'] },
    signing: { keyId: SIGNING.keyId, publicKeys: { [SIGNING.keyId]: SIGNING.publicKey } },
    sources: { orders: { driver: 'files', root: '/etc', repository: 'main', replicas: ['dr'] } },
  }
  await writeFile(join(dir, 'holdfast.yaml'), JSON.stringify(settings))
  for (const _ of ['first', 'marked']) {
    const { stdout } = await holdfast(['--json', '--config', join(dir, 'holdfast.yaml'), 'status'], {
      ...OWN_PROCESS,
      SECRET: 'b',
    })
    expect(JSON.parse(stdout)).toMatchObject({
      temporal: expect.stringContaining('the connection timed out'),
      unreachable: { main: SILENT.message },
    })
  }
})

test.concurrent('a restore uses the replica of a silent repository, which gets the audit record when it returns', async () => {
  const home = join(dir, 'worker')
  await mkdir(join(home, 'data'), { recursive: true })
  for (const [name, text] of Object.entries({
    'data/a': 'rows',
    'signing.pem': SIGNING.privateKeyPem,
    secret: s3.secretAccessKey,
  }))
    await writeFile(join(home, name), text, { mode: 0o600 })
  const [stage, proxy, identity] = await Promise.all([openStage(), startProxy(s3.port), makeIdentity(home)])
  stops.push(() => stage.close())
  const keys = { accessKeyId: s3.accessKeyId, secretAccessKey: `\${file:${join(home, 'secret')}}` }
  const main = { type: 's3', bucket: 'backups', prefix: 'worker', endpoint: `http://127.0.0.1:${proxy.port}`, ...keys }
  const settings = {
    temporal: stage.temporal,
    repositories: { main, dr: { type: 'folder', path: join(home, 'dr') } },
    encryption: { recipients: [identity.recipient], identityFile: identity.file },
    signing: {
      keyId: SIGNING.keyId,
      privateKeyFile: 'signing.pem',
      publicKeys: { [SIGNING.keyId]: SIGNING.publicKey },
    },
    sources: {
      orders: { driver: 'files', root: join(home, 'data'), scratchDir: home, repository: 'main', replicas: ['dr'] },
    },
  }
  await writeFile(join(home, 'holdfast.yaml'), stringify(settings))
  const config = ['--config', await initRepositories(join(home, 'holdfast.yaml'))] as const
  const worker = await startWorkerProcess(home, config[1], { roles: 'control,data' })
  stops.push(() => worker.stop())
  await answer([...config, 'backup', 'orders'])

  proxy.stallAt(...EVERYTHING)
  const restored = await holdfast([...config, '--json', 'restore', 'orders', 'latest'])
  expect(JSON.parse(restored.stdout)).not.toHaveProperty('recordMissing')
  expect(restored.stdout).toContain('does not answer')
  expect(await answer([...config, 'report', 'latest'])).toMatchObject({
    workflow: 'restore',
    evidence: { repository: 'dr' },
  })
  expect(await answer([...config, 'audit', 'verify'], 8)).toMatchObject({ ok: false })

  proxy.recover()
  proxy.disconnect()
  const isCopied = async () => {
    const { chains }: AuditIntegrity = JSON.parse((await holdfast([...config, '--json', 'audit', 'verify'])).stdout)
    return (
      chains.length > 0 && chains.every(({ records, copies }) => copies['main'] === records && copies['dr'] === records)
    )
  }
  await until(isCopied, { timeoutMs: 120_000, everyMs: 1_000, label: 'all copies' })
})
