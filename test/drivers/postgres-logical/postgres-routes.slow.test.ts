/**
 * Tests backups and restores with several hosts, through a bastion and with passwords from a command, on real servers
 * and a real sshd.
 */
import dns from 'node:dns/promises'
import { mkdtemp, readFile, rm, writeFile } from 'node:fs/promises'
import { syncBuiltinESMExports } from 'node:module'
import { join } from 'node:path'
import { afterAll, beforeAll, describe, expect, it, onTestFinished, vi } from 'vitest'
import { toFailure } from '../../../activities/runtime/error-interceptor.ts'
import { createCertificate } from '../../../scripts/toolbox/certificate.ts'
import { createPair, type Pair } from '../../../scripts/toolbox/pair.ts'
import { freePort } from '../../../scripts/toolbox/ports.ts'
import { type Cluster, createAccessibleTempDir, createCluster, OS_USER } from '../../../scripts/toolbox/postgres.ts'
import { type SshServer, startSsh } from '../../../scripts/toolbox/ssh.ts'
import { until } from '../../../src/util/concurrency/wait.ts'
import { loadConfigText } from '../../../src/config/load.ts'
import type { SourceConfig } from '../../../src/config/schema.ts'
import { buildRunName } from '../../../src/postgres/backup/backup-sessions.ts'
import {
  closeSession,
  connect,
  prepareConnection,
  queryValue,
  selectServer,
} from '../../../src/postgres/connection/client.ts'
import { resolveConnection } from '../../../src/postgres/connection/configured-connection.ts'
import { psqlEnvironment } from '../../../src/postgres/connection/session-settings.ts'
import { run } from '../../../src/util/process/run.ts'
import { isLocalSource } from '../../../src/monitoring/status/storage-locations.ts'
import { openServices } from '../../../workers/services.ts'
import { contextFor, nextRequest, openRepository, type Repository, takePoint } from '../../conformance/driver.ts'
import { driverOf, inPlaceOf, runInPlace } from '../../support/logical-cases.ts'
import { startStallingProxy } from '../../support/stalling-proxy.ts'

let dir: string
let repository: Repository

beforeAll(async () => {
  dir = await createAccessibleTempDir('holdfast-routes-')
  repository = await openRepository()
})
afterAll(async () => {
  for (const folder of [dir, repository.dir]) await rm(folder, { recursive: true, force: true })
})

async function openOrders(source: object, more: object = {}) {
  const config = {
    repositories: { hot: { type: 'folder', path: join(dir, 'hot') } },
    sources: { orders: { driver: 'postgres-logical', repository: 'hot', ...source } },
    encryption: { recipients: ['age1abc'] },
    signing: { keyId: 'k', publicKeys: { k: 'QQ==' } },
    ...more,
  }
  return openServices(await loadConfigText(JSON.stringify(config), join(dir, 'holdfast.yaml')))
}

describe('several hosts', () => {
  const [PRIMARY, STANDBY] = ['127.0.0.2', '127.0.0.3']
  let pair: Pair
  const toHosts = (hosts: string, more = '') => `host=${hosts} port=${pair.port} user=postgres dbname=shop ${more}`
  const readAddress = (connection: string) => queryValue(connection, 'select host(inet_server_addr())')
  const awaitStandby = (sql: string) =>
    until(async () => (await pair.standby.query(sql, 'shop').catch(() => [])).length > 0, {
      timeoutMs: 60_000,
      label: sql,
    })

  beforeAll(async () => {
    pair = await createPair()
    await pair.primary.query('create role owner login createdb in role pg_signal_backend; create role app login')
    await pair.primary.query('create database shop owner owner')
    await pair.primary.query('set role owner; create table t as select 1 as id', 'shop')
    await awaitStandby('table t')
  })
  afterAll(() => pair?.destroy())

  it.each([
    [`${STANDBY},${PRIMARY}`, 'any', STANDBY],
    [`127.0.0.9,${STANDBY},${PRIMARY}`, 'primary', PRIMARY],
    [`${STANDBY},${PRIMARY}`, 'read-write', PRIMARY],
    [`${PRIMARY},${STANDBY}`, 'read-only', STANDBY],
    [`${PRIMARY},${STANDBY}`, 'standby', STANDBY],
    [`${PRIMARY},${STANDBY}`, 'prefer-standby', STANDBY],
    [`127.0.0.9,${PRIMARY}`, 'prefer-standby', PRIMARY],
  ])('host=%s with %s selects %s', async (hosts, attributes, expected) => {
    expect(await readAddress(toHosts(hosts, `target_session_attrs=${attributes}`))).toBe(expected)
  })

  it('skips a silent host, and finds the primary of a missing database', async () => {
    const silent = await startStallingProxy({ host: PRIMARY, port: pair.port })
    onTestFinished(() => silent.stop())
    silent.stallAt(/./s, { everything: true })
    const connection = `postgres://postgres@127.0.0.1:${silent.port},${STANDBY}:${pair.port},${PRIMARY}:${pair.port}/gone?connect_timeout=3600`
    expect(await selectServer(connection, { role: 'primary' })).toContain(`host=${PRIMARY} `)
  })

  it('keeps all sessions on one address of a name', async () => {
    const addresses = [STANDBY, PRIMARY].map((address) => ({ address, family: 4 }))
    const lookup = vi.spyOn(dns, 'lookup').mockResolvedValueOnce(addresses as never)
    syncBuiltinESMExports()
    onTestFinished(() => {
      lookup.mockRestore()
      syncBuiltinESMExports()
    })
    const selected = await selectServer(toHosts('readers.invalid'))
    expect([await readAddress(selected), await readAddress(selected)]).toEqual([PRIMARY, PRIMARY])
  })

  it('reports the answer of each server, and delays the retry', async () => {
    const error = await selectServer(toHosts(`127.0.0.9,${STANDBY}`), { role: 'primary' }).catch(
      (error: unknown) => error,
    )
    expect(String(error)).toMatch(/no primary server.*127\.0\.0\.9.*ECONNREFUSED.*127\.0\.0\.3:\d+: it is a standby/)
    expect(toFailure(error)).toMatchObject({ type: 'SOURCE_UNREACHABLE', nonRetryable: false, nextRetryDelay: 35_000 })
  })

  it('opens a driver while no server is up', async () => {
    const driver = await (await openOrders({ connection: toHosts('127.0.0.8,127.0.0.9') })).driver(
      'orders',
      undefined,
      {},
    )
    await expect(driver.inPlace?.fingerprint(contextFor())).rejects.toThrow('no primary server')
  })

  it('names a run alike on each server and with each password', async () => {
    const name = async (more: string) =>
      buildRunName(
        { name: 'orders', config: {}, connection: await selectServer(toHosts(`${PRIMARY},${STANDBY}`, more)) },
        '1',
      )
    expect(await name('target_session_attrs=standby password=one')).toBe(
      await name('target_session_attrs=primary password=two'),
    )
  })

  it.each(['postgres', 'owner'])(
    'dumps a standby, restores on the primary as %s, and ends the sessions on the replica',
    async (user) => {
      const connection = toHosts(`${STANDBY},${PRIMARY}`, 'target_session_attrs=prefer-standby')
      const services = await openOrders({ connection, restore: { connection: `user=${user}` } })
      const manifest = await takePoint(await services.driver('orders'), repository, nextRequest())
      const reader = await connect(toHosts(STANDBY, 'user=app'))
      onTestFinished(() => closeSession(reader))

      const steps = inPlaceOf(await services.driver('orders', undefined, {}), repository)
      expect((await steps.preview(manifest)).target.effects).toContainEqual(
        expect.stringContaining('sessions on replicas'),
      )
      const { notes, warnings } = await runInPlace(steps, manifest)
      expect(warnings.filter(({ id }) => id === 'dependents')).toEqual([])
      expect(notes).toContainEqual(expect.stringContaining(`the replica ${STANDBY}`))
      await expect(reader.query('select')).rejects.toThrow()
    },
  )

  it('names a replica that the connection does not list, with a statement that ends its sessions', async () => {
    const driver = await (
      await openOrders({ connection: toHosts(PRIMARY), restore: { connection: 'user=owner' } })
    ).driver('orders')
    const manifest = await takePoint(driver, repository, nextRequest())
    const reader = await connect(toHosts(STANDBY, 'user=app'))
    onTestFinished(() => closeSession(reader))
    const { warnings } = await runInPlace(inPlaceOf(driver, repository), manifest)
    const [, sql = ''] =
      /on the replica \S+.*run there: (.*)/.exec(warnings.find(({ id }) => id === 'dependents')?.message ?? '') ?? []
    expect(await pair.standby.query(sql)).toEqual([{ pg_terminate_backend: true }])
  })

  it('fails a dump with a retryable error if the leader stops, and takes the next one on the new leader', async () => {
    const services = await openOrders({ connection: toHosts(`${PRIMARY},${STANDBY}`, 'target_session_attrs=primary') })
    const blocker = await connect(toHosts(PRIMARY))
    onTestFinished(() => closeSession(blocker))
    await blocker.query('begin; lock table public.t')
    const interrupted = takePoint(await services.driver('orders'), repository, nextRequest()).catch(
      (error: unknown) => error,
    )
    const isWaiting = async () => (await pair.primary.query('select from pg_locks where not granted')).length > 0
    await until(isWaiting, { timeoutMs: 60_000, label: 'the dump to wait for the lock' })
    await pair.primary.supervise('stop')
    expect(toFailure(await interrupted)).toMatchObject({ nonRetryable: false })

    await pair.standby.query('select pg_promote()')
    expect((await takePoint(await services.driver('orders'), repository, nextRequest())).artifacts).not.toEqual([])
  })
})

describe('a server with TLS and passwords', () => {
  let cluster: Cluster
  let sshd: SshServer
  let caFile: string
  const toBastion = ({ host, port, user, identityFile, knownHostsFile }: SshServer) => ({
    host,
    port,
    user,
    identityFile,
    knownHostsFile,
  })
  const toConnection = (more = '') =>
    `host=localhost port=${cluster.port} dbname=shop user=admin sslmode=verify-full sslrootcert=${caFile} ${more}`
  const throughBastion = (more = '', ssh: object = {}) =>
    resolveConnection({
      connection: toConnection(`password=first-password ${more}`),
      ssh: { ...toBastion(sshd), ...ssh },
    })
  const psql = async (connection: string) =>
    run({
      program: join(cluster.binDir, 'psql'),
      args: ['-XAtwc', 'select 1'],
      env: psqlEnvironment(await prepareConnection(connection)),
    })
  const startOtherSshd = async (options: Parameters<typeof startSsh>[0]) => {
    const other = await startSsh(options)
    onTestFinished(() => other.stop())
    return other
  }

  beforeAll(async () => {
    // The certificate does not have the address of the tunnel.
    const certificate = await createCertificate(dir, ['DNS:localhost', 'DNS:db.invalid', 'IP:127.0.0.4'])
    caFile = certificate.caFile
    if (OS_USER) await run({ program: 'chown', args: [OS_USER, certificate.keyFile] })
    const tls = { ssl: 'on', ssl_cert_file: certificate.certFile, ssl_key_file: certificate.keyFile }
    cluster = await createCluster({ dbname: 'shop', settings: { ...tls, listen_addresses: '127.0.0.1,127.0.0.4' } })
    await writeFile(
      join(cluster.dataDir, 'pg_hba.conf'),
      'local all all trust\nhost all postgres all trust\nhost all all all scram-sha-256\n',
    )
    await cluster.query("create role admin login superuser password 'first-password'; select pg_reload_conf()")
    await cluster.query('create table t as select generate_series(1, 100000) as id', 'shop')
    sshd = await startSsh({ settings: ['LogLevel DEBUG1'], dir: join(dir, 'sshd') })
  })
  afterAll(async () => {
    await sshd?.stop()
    await cluster?.destroy()
  })

  it('is backed up and restored in place through a bastion', async () => {
    const services = await openOrders({ connection: toConnection('password=first-password'), ssh: toBastion(sshd) })
    const manifest = await takePoint(await services.driver('orders'), repository, nextRequest())
    await cluster.query('delete from t', 'shop')
    await runInPlace(inPlaceOf(await services.driver('orders', undefined, {}), repository), manifest)
    expect(await cluster.query('select count(*)::int from t', 'shop')).toEqual([{ count: 100_000 }])
    expect(await readFile(join(dir, 'sshd/sshd.log'), 'utf8')).toContain(`target localhost port ${cluster.port}`)
  })

  it('is read and loaded by threads through a bastion', async () => {
    const connection = await throughBastion()
    const tuning = { minParallelBytes: 50_000, splitSizes: { own: 50_000, object: 200_000 } }
    const driver = driverOf({ parts: ['database'], skipPages: true }, connection, tuning)
    const manifest = await takePoint(driver, repository, nextRequest())
    expect(manifest.consistency.pages).toBeUndefined()
    await cluster.query('delete from t', 'shop')
    await runInPlace(inPlaceOf(driver, repository), manifest)
    expect(await cluster.query('select count(*)::int from t', 'shop')).toEqual([{ count: 100_000 }])
  })

  it("verifies the database's own name or address, in sessions and programs", async () => {
    for (const host of ['host=127.0.0.4', 'host=db.invalid hostaddr=127.0.0.1', 'host=127.0.0.9,localhost']) {
      expect(await queryValue(await throughBastion(host), 'select 1')).toBe(1)
      expect((await psql(await throughBastion(host))).stdout).toBe('1\n')
    }
    await expect(queryValue(await throughBastion('host=127.0.0.1'), 'select 1')).rejects.toThrow('does not match')
    await expect(psql(await throughBastion('host=127.0.0.1'))).rejects.toThrow('does not match')
  })

  it("searches the password file for the database's name and port", async () => {
    await writeFile(join(dir, 'pgpass'), `db.invalid:${cluster.port}:shop:admin:first-password\n`, { mode: 0o600 })
    vi.stubEnv('PGPASSFILE', join(dir, 'pgpass'))
    onTestFinished(() => void vi.unstubAllEnvs())
    for (const ssh of [toBastion(sshd), undefined]) {
      const connection = await resolveConnection({
        connection: toConnection('host=db.invalid hostaddr=127.0.0.1'),
        ssh,
      })
      expect([await queryValue(connection, 'select 1'), (await psql(connection)).stdout]).toEqual([1, '1\n'])
    }
  })

  it('tells the failures of a bastion apart', async () => {
    const other = await startOtherSshd({ settings: ['AllowTcpForwarding no'] })
    const cases: [string, object, string, boolean][] = [
      ['', { knownHostsFile: other.knownHostsFile }, 'knownHostsFile', false],
      ['', { identityFile: other.identityFile }, 'authorized_keys on the bastion', false],
      ['', toBastion(other), 'AllowTcpForwarding', false],
      [`port=${await freePort()}`, {}, 'the bastion can reach it', true],
      ['', { port: await freePort() }, 'can reach the bastion', true],
    ]
    for (const [more, ssh, advice, retryable] of cases)
      await expect(queryValue(await throughBastion(more, ssh), 'select 1')).rejects.toMatchObject({
        code: 'SOURCE_UNREACHABLE',
        next: expect.stringContaining(advice),
        retryable,
      })
  })

  it("reports a changed host key without OpenSSH's banner", async () => {
    const knownHostsFile = join(dir, 'wrong-host-key')
    await writeFile(knownHostsFile, `[${sshd.host}]:${sshd.port} ${await readFile(`${sshd.identityFile}.pub`, 'utf8')}`)
    await expect(queryValue(await throughBastion('', { knownHostsFile }), 'select 1')).rejects.toMatchObject({
      message: expect.stringMatching(/^[^@]+ does not match \S+wrong-host-key:1\. The host sent SHA256:[^@]+$/),
      next: expect.stringContaining('replace the old key in knownHostsFile'),
      retryable: false,
    })
  })

  it('connects again after a restart of the bastion', async () => {
    const first = await startSsh({ dir: join(dir, 'restarted') })
    const connection = await throughBastion('', toBastion(first))
    await queryValue(connection, 'select 1').finally(() => first.stop())
    await startOtherSshd({ dir: join(dir, 'restarted'), port: first.port })
    await expect.poll(() => queryValue(connection, 'select 1'), { timeout: 60_000 }).toBe(1)
  })

  it('connects again if the socket of a tunnel was deleted, and keeps its open sessions', async () => {
    const folder = await mkdtemp(join(dir, 'temporary-'))
    const connection = await throughBastion('', toBastion(await startOtherSshd({ dir: join(dir, 'cleaned') })))
    vi.stubEnv('TMPDIR', folder)
    const session = await connect(connection).finally(() => vi.unstubAllEnvs())
    onTestFinished(() => closeSession(session))
    await rm(folder, { recursive: true })
    expect(await queryValue(connection, 'select 1')).toBe(1)
    expect(await queryValue(session, 'select 2')).toBe(2)
  })

  it('lets a process exit while its tunnel is open', async () => {
    const settings = { connection: toConnection('password=first-password'), ssh: toBastion(sshd) }
    const script = `import { queryValue } from './src/postgres/connection/client.ts'
      import { resolveConnection } from './src/postgres/connection/configured-connection.ts'
      process.on('beforeExit', () => console.log('idle'))
      console.log(await queryValue(await resolveConnection(${JSON.stringify(settings)}), 'select 1'))`
    const { stdout } = await run(
      { program: process.execPath, args: ['--input-type=module'], stdin: script },
      { timeoutMs: 50_000 },
    )
    expect(stdout).toBe('1\nidle\n')
  })

  it('does not take localhost behind a bastion for this machine', async () => {
    const { config } = await openOrders({ connection: toConnection(), ssh: { host: 'bastion.invalid' } })
    expect(await isLocalSource(config.sources['orders'] as SourceConfig)).toBe(false)
  })

  it('gets a new password from its command for sessions and programs of a running operation', async () => {
    const rotate = async (password: string) => {
      await cluster.query(`alter role admin password '${password}'`)
      await writeFile(join(dir, 'token'), password)
    }
    await rotate('db:5432/?Action=connect&X=1%2F')
    const login = 'user=admin password=${command:token}'
    const source = { connection: toConnection(login), restore: { connection: login } }
    const services = await openOrders(source, { secretCommands: { token: ['cat', 'token'] } })
    const [backup, restore] = [await services.driver('orders'), await services.driver('orders', undefined, {})]
    const connection = await services.liveConnection('orders')

    // A session finds out from the refusal.
    await rotate('second token')
    const manifest = await takePoint(backup, repository, nextRequest())
    await rotate('third token')
    await runInPlace(inPlaceOf(restore, repository), manifest)

    // A program gets a new value once the last one is a minute old.
    await rotate('fourth token')
    const now = performance.now.bind(performance)
    const clock = vi.spyOn(performance, 'now').mockImplementation(() => now() + 61_000)
    onTestFinished(() => clock.mockRestore())
    expect((await psql(connection)).stdout).toBe('1\n')

    await cluster.query("alter role admin password 'unknown'")
    await expect(queryValue(connection, 'select 1')).rejects.toMatchObject({
      retryable: false,
      details: { sqlstate: '28P01' },
    })
  })
})
