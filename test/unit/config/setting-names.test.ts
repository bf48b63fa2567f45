/**
 * Tests that the treatment of a setting depends neither on the names that the user chose, nor on the store or driver
 * that it belongs to.
 */
import { describe, expect, it } from 'vitest'
import { hashDrillPlan } from '../../../src/config/drill-plan.ts'
import { loadConfigText } from '../../../src/config/load.ts'
import type { DrillConfig } from '../../../src/config/schema.ts'
import { checkSecrets } from '../../../src/monitoring/doctor/keys-and-secrets.ts'
import {
  listRecoveryPrerequisites,
  listSecretsAndFiles,
} from '../../../src/monitoring/doctor/recovery-prerequisites.ts'
import type { DoctorRecorder } from '../../../src/monitoring/doctor/report.ts'

const FOLDER = '/nowhere/holdfast'
const reference = (target: string) => `\${${target}}`
const hot = { type: 'folder', path: '/backups' }
const dump = { driver: 'postgres-logical', repository: 'hot', connection: 'host=db' }
const NAMES = [
  'orders',
  'checks',
  'body',
  'fence',
  'supervisor',
  'password',
  'token',
  'env',
  'config',
  'command',
  'programs',
  'url',
]

function load(sections: object) {
  const required = {
    repositories: { hot },
    sources: {},
    encryption: { recipients: ['age1abc'] },
    signing: { keyId: 'k', publicKeys: { k: 'QQ==' } },
  }
  return loadConfigText(JSON.stringify({ ...required, ...sections }), `${FOLDER}/holdfast.yaml`)
}

/** Returns the paths of the settings that `holdfast doctor` reports as literal secrets or as broken references. */
async function listDoctorFailures(sections: object): Promise<string[]> {
  const failures: string[] = []
  const recorder: Pick<DoctorRecorder, 'pass' | 'fail' | 'guard'> = {
    pass: () => undefined,
    fail: (object) => void failures.push(object),
    guard: (object, _, check) =>
      check().then(
        () => undefined,
        () => void failures.push(object),
      ),
  }
  await checkSecrets(await load(sections), recorder as DoctorRecorder)
  return failures
}

async function hashRestoreDrill(source: object, repository: object = hot, name = 'orders'): Promise<string> {
  const drills = { test: { scope: 'restore', source: name } }
  const config = await load({
    repositories: { hot: repository },
    sources: { [name]: { repository: 'hot', ...source } },
    drills,
  })
  return hashDrillPlan(config, config.drills['test'] as DrillConfig)
}

function buildGroup(settings: object) {
  const supervisor = { start: ['up'], stop: ['down'], mask: ['mask'], unmask: ['unmask'] }
  const site = (host: string) => ({ host, address: host, dataDir: '/data', supervisor })
  const database = { user: 'postgres', replicationUser: 'replica', slot: 'standby' }
  return {
    database,
    primary: 'east',
    sites: { east: site('db1'), west: site('db2') },
    fence: [{ type: 'stop-instance' }],
    ...settings,
  }
}

describe.each(NAMES)('an entry named %s', (name) => {
  it('has its paths resolved, and its secrets and files listed', async () => {
    const config = await load({
      repositories: { hot, [name]: { type: 's3', bucket: 'b', caFile: 'ca.pem' } },
      sources: { [name]: { ...dump, connection: reference('file:dsn') } },
      servers: { [name]: { connection: reference('env:SERVER'), sqlFiles: { [name]: 'mask.sql' } } },
    })
    expect(listSecretsAndFiles(config).filter(({ setting }) => !setting.startsWith('access.'))).toMatchObject([
      { kind: 'file', name: `${FOLDER}/ca.pem`, setting: `repositories.${name}.caFile` },
      { kind: 'secret', name: `${FOLDER}/dsn`, setting: `sources.${name}.connection` },
      { kind: 'env', name: 'SERVER', setting: `servers.${name}.connection` },
      { kind: 'file', name: `${FOLDER}/mask.sql`, setting: `servers.${name}.sqlFiles.${name}` },
    ])
  })

  it('is reported by doctor only for its literal secrets', async () => {
    const failures = await listDoctorFailures({
      sources: { [name]: { ...dump, connection: 'host=db password=hunter2' } },
      servers: { staging: { connection: 'host=db', roles: { [name]: 'app' } } },
    })
    expect(failures).toEqual([`sources.${name}.connection`])
  })

  it('outdates a drill if its settings change', async () => {
    expect(await hashRestoreDrill(dump, hot, name)).not.toBe(
      await hashRestoreDrill({ ...dump, connection: 'host=other' }, hot, name),
    )
  })

  it('has its programs listed', async () => {
    const config = await load({
      applications: { [name]: { type: 'command', stop: ['halt-shop'], start: ['start-shop', 'now'] } },
    })
    const all = await listRecoveryPrerequisites(config, 'holdfast.yaml')
    expect(all.filter(({ usedBy }) => usedBy.startsWith('applications.')).map((item) => item.name)).toEqual([
      'halt-shop',
      'start-shop',
    ])
  })
})

it.each(['keyFile', 'tokenDir', 'appConfig'])('does not take a role or user named %s for a path', async (name) => {
  const config = await load({
    servers: { staging: { connection: 'host=db', roles: { [name]: 'app' } } },
    access: { proxy: { secret: 'x', roles: { [name]: 'viewer' } } },
  })
  expect(config.access.proxy?.roles).toEqual({ [name]: 'viewer' })
  expect(listSecretsAndFiles(config).filter(({ setting }) => setting.endsWith(name))).toEqual([])
})

it('does not take the status values of a projection for a command', async () => {
  const config = await load({
    projections: { search: { rebuild: 'http://shop/replay', status: { url: 'http://shop/status' } } },
  })
  expect(
    (await listRecoveryPrerequisites(config, 'holdfast.yaml')).filter(({ usedBy }) =>
      usedBy.startsWith('projections.'),
    ),
  ).toEqual([])
})

it('does not take shell variables in any command for secret references', async () => {
  const script = ['sh', '-c', `echo ${reference('HOME')}`]
  expect(
    await listDoctorFailures({ applications: { shop: { type: 'command', stop: script, start: script } } }),
  ).toEqual([])
})

describe('rotating a credential does not outdate a drill', () => {
  const azure = { type: 'azure', account: 'shop', container: 'backups' }
  const nats = { driver: 'nats', servers: ['nats://one:4222'] }
  const vault = { driver: 'vault', url: 'https://vault:8200', token: 'x' }
  const temporal = { driver: 'temporal', address: 'one:7233' }

  it.each<[string, (value: string) => object]>([
    ['accountKey', (accountKey) => ({ ...azure, accountKey })],
    ['sasToken', (sasToken) => ({ ...azure, sasToken })],
    ['access key', (key) => ({ type: 's3', bucket: 'b', accessKeyId: key, secretAccessKey: key })],
    ['identityFile', (identityFile) => ({ type: 'ssh', host: 'vault', path: '/backups', identityFile })],
  ])('%s of a repository', async (_, build) => {
    expect(await hashRestoreDrill(dump, build('old'))).toBe(await hashRestoreDrill(dump, build('newer')))
  })

  it.each<[string, (value: string) => object]>([
    ['restore login', (token) => ({ ...vault, restore: { connection: `token=${token}` } })],
    [
      'unseal keys',
      (keys) => ({ ...vault, scratch: { url: 'https://drill:8200', token: 'x', unsealKeys: [...keys] } }),
    ],
    ['client certificate file', (file) => ({ ...nats, tls: { certFile: file, keyFile: file } })],
    ['client certificate', (pem) => ({ ...temporal, tls: { certificate: pem, key: pem } })],
    [
      'environment',
      (value) => ({
        driver: 'command',
        commands: { backup: ['a'], restore: ['b'], verify: ['c'] },
        env: { AUTH: value },
      }),
    ],
  ])('%s of a source', async (_, build) => {
    expect(await hashRestoreDrill(build('old'))).toBe(await hashRestoreDrill(build('newer')))
  })

  it('but changing another header of a failover step does', async () => {
    const hashWith = async (headers: object) => {
      const group = buildGroup({ steps: { after: [{ type: 'http', name: 'flush', url: 'http://cache', headers }] } })
      const config = await load({
        failoverGroups: { main: group },
        drills: { test: { scope: 'failover', group: 'main' } },
      })
      return hashDrillPlan(config, config.drills['test'] as DrillConfig)
    }
    expect(await hashWith({ 'X-Api-Key': 'old' })).toBe(await hashWith({ 'X-Api-Key': 'new' }))
    expect(await hashWith({ 'X-Region': 'east' })).not.toBe(await hashWith({ 'X-Region': 'west' }))
  })
})

it('outdates a drill if the object key in a check changes', async () => {
  const build = (key: string) => ({ driver: 'bucket', bucket: 'uploads', verify: { checks: [{ key }] } })
  expect(await hashRestoreDrill(build('one'))).not.toBe(await hashRestoreDrill(build('two')))
})

it('doctor reports a literal secret in every section, but no key ID or user name', async () => {
  const step = {
    type: 'http',
    name: 'flush',
    url: 'http://cache',
    headers: { Authorization: 'Bearer x', Accept: 'text/plain' },
  }
  const failures = await listDoctorFailures({
    repositories: { hot: { type: 's3', bucket: 'b', accessKeyId: 'id', secretAccessKey: 'x' } },
    sources: {
      flows: {
        driver: 'temporal',
        repository: 'hot',
        address: 'one:7233',
        tls: { ca: 'x', certificate: 'x', key: 'x' },
      },
      cache: {
        driver: 'redis',
        repository: 'hot',
        url: 'redis://cache',
        username: 'app',
        restore: { connection: 'username=admin' },
      },
    },
    failoverGroups: { main: buildGroup({ clientConnection: 'host=pool password=x', steps: { after: [step] } }) },
    notifications: {
      channels: { chat: { type: 'slack', url: 'https://hooks.example.com/x' } },
      heartbeat: 'https://a:x@example.com',
    },
  })
  expect(failures).toEqual([
    'repositories.hot.secretAccessKey',
    'sources.flows.tls.key',
    'failoverGroups.main.clientConnection',
    'failoverGroups.main.steps.after.0.headers.Authorization',
    'notifications.channels.chat.url',
    'notifications.heartbeat',
  ])
})
