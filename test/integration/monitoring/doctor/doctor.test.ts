import { chmod, mkdtemp, rm, writeFile } from 'node:fs/promises'
import { tmpdir } from 'node:os'
import { join } from 'node:path'
import { afterAll, beforeAll, describe, expect, it, onTestFinished, vi } from 'vitest'
import { generateSigningKey } from '../../../../src/repository/catalog/signing.ts'
import { checkConfig, checkSecrets } from '../../../../src/monitoring/doctor/keys-and-secrets.ts'
import { createDoctorRecorder, type DoctorCheck, formatDoctorReport } from '../../../../src/monitoring/doctor/report.ts'
import { checkRepositories } from '../../../../src/monitoring/doctor/repositories-and-temporal.ts'
import { locateSources } from '../../../../src/monitoring/doctor/source-locations.ts'
import { checkClockOffset, checkServers, checkSources } from '../../../../src/monitoring/doctor/sources.ts'
import { listRequiredQueues } from '../../../../src/temporal/task-queues.ts'
import { checkPostgresTls, checkTemporalTls, checkUrlTls } from '../../../../src/monitoring/doctor/tls.ts'
import { checkTools, listRequiredTools } from '../../../../src/monitoring/doctor/tools.ts'
import { redisSource } from '../../../../src/drivers/redis/config.ts'
import { parseConfig } from '../../../../src/config/load.ts'
import type { Config } from '../../../../src/config/schema.ts'
import { HoldfastError } from '../../../../src/core/errors.ts'
import { makeIdentity } from '../../../support/age.ts'
import { createCluster } from '../../../../scripts/toolbox/postgres.ts'

let dir: string
let config: Config
const keys = generateSigningKey()

beforeAll(async () => {
  dir = await mkdtemp(join(tmpdir(), 'holdfast-doctor-'))
  const { file, recipient } = await makeIdentity(dir)
  await writeFile(join(dir, 'signing.pem'), keys.privateKeyPem, { mode: 0o600 })
  await writeFile(join(dir, 'dsn'), 'host=/run dbname=x', { mode: 0o600 })
  config = parseConfig(
    `
repositories: { hot: { type: folder, path: ${dir}/repository }, gone: { type: folder, path: ${dir}/gone } }
encryption: { recipients: [${recipient}], identityFile: ${file} }
signing: { keyId: k, privateKeyFile: ${dir}/signing.pem, publicKeys: { k: ${keys.publicKey} } }
sources:
  orders: { driver: postgres-logical, connection: "\${file:${dir}/dsn}", repository: hot, verify: { checks: [ { sql: "select '\${no reference}' <> ''" } ] } }
  cluster: { driver: postgres-physical, connection: "host=db password=hunter2", repository: hot, host: db1, stanza: s, pgbackrestConfig: /etc/none }
`,
    'test.yaml',
  )
})
afterAll(() => rm(dir, { recursive: true, force: true }))

async function runChecks(
  examine: (config: Config, into: ReturnType<typeof createDoctorRecorder>) => Promise<void>,
  of = config,
): Promise<DoctorCheck[]> {
  const into = createDoctorRecorder('config')
  await examine(of, into)
  return into.all
}
const failedChecks = (all: DoctorCheck[]) => all.filter(({ ok }) => !ok)

describe('doctor configuration checks', () => {
  it('pass if the keys match', async () => {
    expect(failedChecks(await runChecks(checkConfig))).toEqual([])
  })

  it('detect a mismatched signing key, an identity that is not a recipient, and a world-readable key', async () => {
    const other = {
      ...config,
      signing: { ...config.signing, publicKeys: { k: generateSigningKey().publicKey } },
      encryption: { ...config.encryption, recipients: ['age1other'] },
    }
    await chmod(join(dir, 'signing.pem'), 0o644)
    try {
      const all = failedChecks(await runChecks(checkConfig, other))
      expect(all.map(({ object, name }) => `${object} ${name}`)).toEqual([
        'signing private key',
        'signing file mode',
        'encryption recipients',
        'encryption identity',
      ])
      expect(all[1]?.next).toBe(`chmod 600 ${join(dir, 'signing.pem')}`)
    } finally {
      await chmod(join(dir, 'signing.pem'), 0o600)
    }
  })

  it('detect recipients that age rejects, without printing them in full', async () => {
    const pq = `age1pq1${'q'.repeat(1900)}`
    const encryption = { ...config.encryption, recipients: [...config.encryption.recipients, pq] }
    const all = failedChecks(await runChecks(checkConfig, { ...config, encryption }))
    expect(all[0]).toMatchObject({ object: 'encryption', name: 'recipients' })
    expect(all.map(({ detail }) => detail).join()).not.toContain(pq)
  })

  it('list the scheduled runs of the next year that a clock change moves', async () => {
    // In late March and late October, the next 365 days can have one or three clock changes.
    vi.useFakeTimers({ now: Date.parse('2027-01-15T12:00:00Z'), toFake: ['Date'] })
    onTestFinished(() => void vi.useRealTimers())
    const schedules = { logical: { calendar: 'daily 02:30', timezone: 'Europe/Berlin', retention: [] } }
    const orders = { ...config.sources['orders'], schedules } as unknown as Config['sources'][string]
    const all = await runChecks(checkConfig, { ...config, sources: { orders } })
    const said = all
      .filter(({ name }) => name === 'clock change')
      .map(({ object, ok, detail }) => `${object} ${ok} ${detail.slice(11)}`)
    expect(said.sort()).toEqual([
      'orders/logical true 02:30 does not exist in Europe/Berlin: it runs at 03:30',
      'orders/logical true 02:30 occurs twice in Europe/Berlin: it runs once, at 03:30',
    ])
  })

  it('detect a missing identity file', async () => {
    const all = failedChecks(
      await runChecks(checkConfig, {
        ...config,
        encryption: { ...config.encryption, identityFile: '/nowhere/identity' },
      }),
    )
    expect(all).toMatchObject([
      {
        object: 'encryption',
        name: 'identity',
        detail: 'KEY_MISSING: Cannot read the identity /nowhere/identity: there is no such file',
      },
    ])
  })

  it('report an invalid signing key with its ID and file', async () => {
    const privateKeyFile = join(dir, 'dsn')
    const all = failedChecks(
      await runChecks(checkConfig, { ...config, signing: { ...config.signing, privateKeyFile } }),
    )
    expect(all).toMatchObject([
      {
        name: 'private key',
        detail: expect.stringContaining(`the private signing key "k" in ${privateKeyFile} is not an ed25519 key`),
      },
    ])
  })
})

describe('doctor WAL archive checks', () => {
  it('detect a keep setting on an archive that no source uses', async () => {
    const pages = { driver: 'raft-cluster', repository: 'hot', nodes: { a: { url: 'http://a:1', dataDir: '/pages' } } }
    const archives = {
      old: { repository: 'hot', keepWithin: '30d' },
      now: { repository: 'hot', keepWithin: '30d' },
      forever: { repository: 'hot' },
    }
    const services = { driver: async () => Promise.reject(new Error('not asked here')) } as never
    const of = (wal: object) =>
      parseConfig(JSON.stringify({ ...config, archives, sources: { pages: { ...pages, wal } } }), 'x')
    const about = async (wal: object) =>
      (await runChecks((shown, into) => checkSources(shown, into, services), of(wal)))
        .filter(({ name }) => name === 'keep')
        .map(({ object, ok }) => [object, ok])
    expect(await about({ archive: 'now' })).toEqual([
      ['archives.old', false],
      ['archives.now', true],
    ])
    expect(await about({ archive: 'now', previousArchives: ['old'] })).toEqual([
      ['archives.old', true],
      ['archives.now', true],
    ])
    expect(() => of({ archive: 'now', previousArchives: ['older'] })).toThrow('no archive "older"')
  })
})

describe('doctor on another machine', () => {
  const services = { driver: () => Promise.reject(new Error('there is no such folder')) } as never
  const site = (host: string, address: string) => ({ host, address, dataDir: '/data', supervisor: SUPERVISOR })
  const SUPERVISOR = { start: ['true'], stop: ['true'], mask: ['true'], unmask: ['true'] }
  const folder = (host: string) => ({ driver: 'files', root: '/missing/uploads', repository: 'hot', host })

  it('does not look for the folder of another host, but does for its own', async () => {
    const sites = { east: site('far', '192.0.2.1'), west: site('near', '127.0.0.1') }
    const shop = {
      primary: 'east',
      sites,
      database: { user: 'u', replicationUser: 'r', slot: 's' },
      fence: [{ type: 'stop-instance' }],
    }
    const sources = { far: folder('far'), near: folder('near'), idle: folder('idle') }
    const split = parseConfig(
      JSON.stringify({ ...config, temporal: { address: '127.0.0.1:1' }, sources, failoverGroups: { shop } }),
      'x',
    )
    const locations = await locateSources(split)
    const checks = await runChecks((shown, into) => checkSources(shown, into, services, locations), split)
    expect(checks.filter(({ name }) => name === 'preflight')).toMatchObject([
      { object: 'far', ok: true, next: 'also run holdfast doctor on the host far' },
      { object: 'near', ok: false, detail: expect.stringContaining('no such folder') },
      { object: 'idle', ok: false, detail: expect.stringContaining('belongs to the host idle') },
    ])
  })
})

describe('doctor secret checks', () => {
  it('resolve every reference and warn about a literal password without printing it', async () => {
    const all = await runChecks(checkSecrets)
    expect(all.map(({ object, name, ok }) => [object, name, ok])).toEqual([
      ['sources.orders.connection', 'reference', true],
      ['sources.cluster.connection', 'literal', false],
    ])
    expect(JSON.stringify(all)).not.toContain('hunter2')
  })

  it('warn about a literal API key', async () => {
    const vectors = {
      driver: 'qdrant',
      url: 'http://127.0.0.1:6333',
      repository: 'hot',
      apiKey: 'hunter2',
      restore: { connection: 'apiKey=hunter2' },
    }
    const all = failedChecks(
      await runChecks(checkSecrets, parseConfig(JSON.stringify({ ...config, sources: { vectors } }), 'x')),
    )
    expect(all).toMatchObject([
      { object: 'sources.vectors.apiKey', name: 'literal' },
      { object: 'sources.vectors.restore.connection', name: 'literal' },
    ])
    expect(JSON.stringify(all)).not.toContain('hunter2')
  })

  it('warn about literal Vault tokens, unseal keys, seeds and passwords in URLs', async () => {
    const sources = {
      secrets: {
        driver: 'vault',
        ...{ url: 'https://vault:8200', token: 'hunter2', repository: 'hot' },
        scratch: {
          url: 'https://drill:8200',
          token: '${env:PATH}',
          restoredToken: 'hunter2',
          unsealKeys: ['${env:PATH}', 'hunter2'],
        },
      },
      streams: { driver: 'nats', servers: ['nats://one:4222'], nkeySeed: 'hunter2', repository: 'hot' },
      graph: { driver: 'redis', url: 'redis://:hunter2@graph:6379', repository: 'hot' },
    }
    const all = failedChecks(await runChecks(checkSecrets, parseConfig(JSON.stringify({ ...config, sources }), 'x')))
    expect(all.map(({ object }) => object)).toEqual([
      'sources.secrets.token',
      'sources.secrets.scratch.restoredToken',
      'sources.secrets.scratch.unsealKeys.1',
      'sources.streams.nkeySeed',
      'sources.graph.url',
    ])
    expect(JSON.stringify(all)).not.toContain('hunter2')
  })

  it('report a reference that cannot be resolved', async () => {
    const lost = parseConfig(
      JSON.stringify({
        ...config,
        sources: { orders: { ...config.sources['orders'], connection: '${env:HOLDFAST_NO_SUCH_THING}' } },
      }),
      'x',
    )
    expect(failedChecks(await runChecks(checkSecrets, lost))).toMatchObject([
      { detail: expect.stringContaining('SECRET_MISSING'), next: expect.stringContaining('HOLDFAST_NO_SUCH_THING') },
    ])
  })
})

describe('other doctor checks', () => {
  it('require only the tools that the configuration needs', async () => {
    const programs = (await listRequiredTools(config, '/usr/lib/postgresql/15/bin')).map(({ program }) => program)
    expect(programs).toEqual(
      expect.arrayContaining(['age', 'zstd', 'pgbackrest', '/usr/lib/postgresql/15/bin/pg_dump']),
    )
    expect(programs).not.toContain('nsupdate')
    expect(programs).not.toContain('ssh')
    const far: Config = { ...config, repositories: { far: { type: 'ssh', host: 'vault', path: '/srv' } } }
    expect((await listRequiredTools(far)).map(({ program }) => program)).toContain('ssh')
    const cache = redisSource.parse({
      driver: 'redis',
      url: 'redis://cache',
      repository: 'hot',
      programs: { checkRdb: '/opt/check' },
    })
    const ofCache = (await listRequiredTools({ ...config, sources: { cache } })).map(({ program }) => program)
    expect(ofCache).toEqual(expect.arrayContaining(['redis-server', 'redis-cli', '/opt/check']))
    const missing = { ...config, sources: { orders: { ...config.sources['orders'], binDir: '/nowhere' } } } as Config
    expect(failedChecks(await runChecks(checkTools, missing))).toContainEqual(
      expect.objectContaining({ object: '/nowhere/pg_dump', detail: expect.stringContaining('TOOL_MISSING') }),
    )
  })

  it('report an unreachable repository once, not once per probe', async () => {
    const away = `repositories: { gone: { type: s3, bucket: b, endpoint: "http://127.0.0.1:1", accessKeyId: "\${file:${dir}/dsn}", secretAccessKey: "\${file:${dir}/dsn}" } }`
    const { repositories } = parseConfig(
      `${away}\nencryption: { recipients: [age1x] }\nsigning: { keyId: k, publicKeys: { k: k } }\nsources: {}`,
      'x',
    )
    expect(failedChecks(await runChecks(checkRepositories, { ...config, repositories }))).toMatchObject([
      { object: 'gone', name: 'reachable', detail: expect.stringContaining('STORE_UNREACHABLE') },
    ])
  })

  it('list every required task queue with its worker role', () => {
    expect(listRequiredQueues(config)).toEqual([
      { queue: 'holdfast', roles: 'control' },
      { queue: 'holdfast-data', roles: 'data' },
      { queue: 'holdfast-host-db1', roles: 'host:db1' },
    ])
  })

  it('report a thrown error as a failed check with its next step', async () => {
    const all = await runChecks((_, into) =>
      into.guard('it', 'check', () => Promise.reject(new HoldfastError('BUSY', 'held', { next: 'wait' }))),
    )
    expect(all).toEqual([
      { area: 'config', object: 'it', name: 'check', ok: false, detail: 'BUSY: held', next: 'wait' },
    ])
    expect(formatDoctorReport(all)).toEqual([
      'WARN config it: check: BUSY: held',
      '     next: wait',
      '1 of 1 checks need attention',
    ])
  })

  it('explain a problem only once if it fails several checks', async () => {
    const all = await runChecks(async (_, into) => {
      for (const name of ['preflight', 'connection']) into.fail('it', name, 'wrong host key', 'verify it')
    })
    expect(formatDoctorReport(all).slice(0, -1)).toEqual([
      'WARN config it: preflight: wrong host key',
      '     next: verify it',
      'WARN config it: connection: the same problem as in "preflight" above',
    ])
  })

  it('print passed checks and hints only on request', async () => {
    const all = await runChecks(async (_, into) => {
      into.pass('it', 'size', 'fine')
      into.record('it', 'checksums', { ok: false, detail: 'off', next: 'enable them', isAdvice: true })
    })
    expect(formatDoctorReport(all)).toEqual(['all 2 checks passed; holdfast doctor --all shows 1 hint'])
    const lines = [
      'ok   config it: size: fine',
      'hint config it: checksums: off',
      '     next: enable them',
      'all 2 checks passed',
    ]
    expect(formatDoctorReport(all, true)).toEqual(lines)
  })
})

describe('doctor TLS checks', () => {
  it.each([
    ['/run/postgresql', 'disable', false, true],
    ['127.0.0.2', 'prefer', false, true],
    ['db.example.com', 'verify-full', true, true],
    ['db.example.com', 'verify-ca', true, true],
    ['db.example.com', 'require', true, false],
    ['db.example.com', 'prefer', true, false],
    ['db.example.com', 'prefer', false, false],
    ['db.example.com', 'disable', false, false],
  ])('PostgreSQL at %s with sslmode=%s, encrypted %s: passes is %s', (host, sslmode, encrypted, well) => {
    expect(checkPostgresTls({ host, sslmode, encrypted }).next === undefined).toBe(well)
  })

  it.each([
    ['https://s3.example.com', true],
    ['http://127.0.0.1:9000', true],
    ['http://[::1]:9000', true],
    ['http://s3.example.com', false],
    ['http://127.example.com', false],
  ])('endpoint %s: passes is %s', (url, well) => {
    expect(checkUrlTls(url).next === undefined).toBe(well)
  })

  it.each([
    ['127.0.0.1:7233', false, true],
    ['temporal.example.com:7233', true, true],
    ['temporal.example.com:7233', false, false],
  ])('Temporal at %s with TLS %s: passes is %s', (address, tls, well) => {
    expect(checkTemporalTls(address, tls).next === undefined).toBe(well)
  })
})

describe('doctor clock check', () => {
  it('reports only an offset that the round-trip time cannot explain', () => {
    expect(checkClockOffset({ server: 10_100, sent: 10_000, answered: 10_200 }).ok).toBe(true)
    expect(checkClockOffset({ server: 14_900, sent: 10_000, answered: 15_000 }).ok).toBe(true)
    expect(checkClockOffset({ server: 12_000, sent: 10_000, answered: 10_200 })).toEqual({
      ok: false,
      detail: '1.90 s ahead of this machine, ± 0.10 s',
    })
    expect(checkClockOffset({ server: 8_000, sent: 10_000, answered: 10_200 }).detail).toContain('behind')
  })
})

it('reports a pg_hba.conf that would refuse the temporary login of a restore in place', async () => {
  const cluster = await createCluster({ start: false })
  onTestFinished(() => cluster.destroy())
  await writeFile(join(cluster.dataDir, 'pg_hba.conf'), 'local all postgres trust\nhost all postgres all trust\n')
  await cluster.start()
  const sources = { orders: { ...config.sources['orders'], connection: cluster.connection() } } as Config['sources']
  expect(failedChecks(await runChecks(checkServers, { ...config, sources }))).toContainEqual(
    expect.objectContaining({ name: 'restore login', next: expect.stringMatching(/holdfast_load_postgres.*Patroni/) }),
  )
})
