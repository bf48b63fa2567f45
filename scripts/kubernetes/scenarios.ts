/** The scenarios of `npm run kubernetes`. They follow docs/kubernetes.md. */
import assert from 'node:assert/strict'
import { generateSigningKey } from '../../src/repository/catalog/signing.ts'
import { run } from '../../src/util/process/run.ts'
import { IMAGES } from './images.ts'
import { type NamespaceClient, waitFor } from './namespace.ts'
import {
  DATA_DIR,
  DATABASE_VOLUME,
  formatPgbackrestConfig,
  listDatabaseMounts,
  PASSWORD,
  REPLAY_SECONDS,
  S3_KEYS,
  type S3Server,
  selectStored,
  startPostgres,
  startWorkload,
  startWriter,
} from './servers.ts'

/** An empty namespace, and an S3 server outside of it. */
interface Bed {
  namespace: NamespaceClient
  s3: S3Server
  say(line: string): void
}

type Writer = Awaited<ReturnType<typeof startWriter>>

const POD = 'deployment/holdfast'
const WITH_PASSPHRASE = ['env', `HOLDFAST_KIT_PASSPHRASE=${PASSWORD}`, 'holdfast']

/** The default installation, from its first start to the loss of its namespace. */
async function runSinglePod(bed: Bed): Promise<void> {
  const { namespace, s3, say } = bed
  const { holdfast, kubectl, exec, install } = namespace
  const connection = await startPostgres(namespace)
  const writer = await startWriter(namespace, connection)
  await namespace.sql('create table invoices as select generate_series(1, 1000) as id')

  const values = {
    repository: `s3://backups/${namespace.name}`,
    continuous: true,
    env: { AWS_ENDPOINT_URL: s3.endpoint },
  }
  await namespace.createSecret({ connection, ...S3_KEYS })
  assert.match(await install(values), /holdfast keys export/)
  const readOutcome = async () => /shop: the first backup.*/.exec(await kubectl('logs', POD))?.[0]
  assert.match(await waitFor('the first backup', readOutcome), /is verified/)
  await waitFor('the base backup', async () =>
    /whole-server: the first backup is verified/.test(await kubectl('logs', POD)),
  )
  assert.doesNotMatch(await kubectl('logs', POD), /Only the first start/)
  say('installed with streaming, and the first backups are verified')

  await restoreTable(bed)
  await refuseSettings(bed, values)

  // The page may be published, but no port of the embedded Temporal.
  await install({ ...values, ingress: { enabled: true, host: 'holdfast.example.com' } })
  await holdfast('verify', 'shop')
  const listeners = [...(await exec(POD, 'sh', '-c', 'cat /proc/net/tcp*')).matchAll(/: (\w+):(\w+) \S+ 0A /g)]
  const published = listeners
    .filter(([, address]) => address !== '0100007F')
    .map(([, , port = '']) => Number.parseInt(port, 16))
  assert.deepEqual(published, [8600])
  say('helm upgrade kept the backups, and published only the page')

  assert.match(await namespace.helm('uninstall', 'holdfast', '--wait', '--cascade=foreground'), /replication-slot/)
  // Helm can return before the deletion has ended, and would then install into the terminating Deployment.
  await kubectl('delete', 'deployment/holdfast', '--ignore-not-found', '--cascade=foreground', '--wait')
  await install(values)
  await holdfast('verify', 'shop')
  say('helm uninstall kept the keys and the backups, and named the replication slot')

  await recoverFromKit(bed, writer)
}

/** Upgrades with values that cannot take effect, and with too little memory for the kit's passphrase. */
async function refuseSettings({ namespace: { install, kubectl, holdfast, exec }, say }: Bed, values: object) {
  const resources = { requests: { memory: '256Mi' }, limits: { memory: '512Mi' } }
  await install({ ...values, repository: 's3://backups/elsewhere', frequent: true, resources })
  const warning = /HOLDFAST_REPOSITORY is s3:\/\/backups\/elsewhere.*HOLDFAST_FREQUENT is true/s
  await waitFor('the warning', async () => warning.test(await kubectl('logs', POD)))
  await assert.rejects(exec(POD, ...WITH_PASSPHRASE, 'keys', 'export', '/tmp/kit.age'), /MEMORY_SHORT/)
  assert.equal(
    await kubectl('get', 'pods', '--selector=app.kubernetes.io/component=server', '--output=jsonpath={..restartCount}'),
    '0',
  )
  say('keys export refuses to exceed a limit of 512Mi, and the pod goes on')

  await install({ ...values, frequent: true })
  const readStatus = () => holdfast('status').catch(String)
  await waitFor('the status', async () => /HOLDFAST_FREQUENT is true/.test(await readStatus()))
  say('the log and the status name the values that have no effect')
}

/** Loses the namespace, and recovers with a kit that has an old key of the store. */
async function recoverFromKit({ namespace, s3, say }: Bed, writer: Writer): Promise<void> {
  const { holdfast, kubectl, exec, install, sql } = namespace
  await exec(POD, ...WITH_PASSPHRASE, 'keys', 'export', '/tmp/kit.age')
  const kit = await exec(POD, 'base64', '/tmp/kit.age')

  // No backup has these commits, only the streamed WAL.
  const commits = await writer.awaitCommits()
  const isStored = `select write_lsn >= '${await sql('select pg_current_wal_lsn()')}' from pg_stat_replication`
  await waitFor('the streamed WAL', async () => (await sql(isStored)) === 't')
  const secretAccessKey = 'replaced-after-a-break-in'
  await s3.setSecretKey(secretAccessKey)
  await assert.rejects(holdfast('point', 'list', 'shop'), /\/secrets\/secretAccessKey/)
  await kubectl('delete', 'namespace', namespace.name)

  await namespace.create()
  const server = await startPostgres(namespace)
  await namespace.createSecret({ connection: server, ...S3_KEYS, secretAccessKey })
  await install({ recover: true })
  await exec(POD, 'sh', '-c', 'echo "$0" | base64 --decode >/tmp/kit.age', kit)
  await exec(POD, ...WITH_PASSPHRASE, 'recover', '/tmp/kit.age', '--server', toSecretFile('connection'))
  assert.deepEqual(await selectStored(namespace, commits), commits)
  await install({ recover: false })
  await holdfast('take-over', '--here')
  await holdfast('backup', 'shop', '--verify', 'full')
  say(
    `the kit recovered all ${commits.length} streamed commits after the namespace was deleted and the store's key replaced, and backups continue`,
  )
}

async function restoreTable({ namespace: { sql, holdfast, exec }, say }: Bed): Promise<void> {
  await sql('drop table invoices')
  const output = await holdfast('restore', 'shop', '--table', 'public.invoices', '--all-rows')
  const [, pod = ''] = /kubectl exec .* (\S+) -- /.exec(output) ?? assert.fail(output)
  const [psql] = /psql .*/.exec(output) ?? assert.fail(output)
  const query = (statement: string) => exec(pod, 'sh', '-c', `${psql} -Atc "$0"`, statement)
  assert.equal(await query('select count(*) from invoices'), '1000')
  for (const file of ['/secrets/connection', '/var/lib/holdfast/keys/identity.txt'])
    await assert.rejects(query(`select pg_read_file('${file}')`), /Permission denied|No such file/)
  say('the restored instance answers through kubectl, and cannot read the keys')

  const [, copyBack = ''] = /holdfast (instance copy-back .*)/.exec(output) ?? assert.fail(output)
  await holdfast(...copyBack.split(' '), '--yes')
  assert.equal(await sql('select count(*) from invoices'), '1000')
  say('the dropped table is back')
}

const toSecretFile = (name: string): string => `\${file:/secrets/${name}}`

/** Separate workers with a Temporal server, and restores in place. */
async function runWorkers(bed: Bed): Promise<void> {
  const { namespace, s3, say } = bed
  const { endpoint } = s3
  const temporalServer = 'exec temporal server start-dev --ip 0.0.0.0 --headless'
  const [server, redis, temporal] = await Promise.all([
    startPostgres(namespace),
    startWorkload(namespace, 'redis', { script: 'exec redis-server --dir /tmp --protected-mode no', port: 6379 }),
    startWorkload(namespace, 'temporal', { script: temporalServer, image: IMAGES.holdfast, port: 7233 }),
    startWorkload(namespace, 'api', { script: 'exec sleep infinity' }),
  ])
  const writer = await startWriter(namespace, server)

  // The worker has pgBackRest's configuration and repository at other paths than the server.
  const identity = (await run({ program: 'age-keygen', args: [] })).stdout
  const { privateKeyPem, publicKey } = generateSigningKey()
  const pgbackrest = formatPgbackrestConfig('/srv')
  await namespace.createSecret({
    connection: `${server}shop`,
    identity,
    signing: privateKeyPem,
    pgbackrest,
    ...S3_KEYS,
  })

  const id = crypto.randomUUID()
  const keys = { accessKeyId: toSecretFile('accessKeyId'), secretAccessKey: toSecretFile('secretAccessKey') }
  const scale = (replicas: number) => ['kubectl', 'scale', 'statefulset/postgres', `--replicas=${replicas}`]
  const shop = {
    driver: 'postgres-physical',
    repository: 'hot',
    connection: toSecretFile('connection'),
    host: 'postgres',
    dataDir: DATA_DIR,
    service: { stop: scale(0), start: scale(1) },
    stanza: 'shop',
    pgbackrestConfig: '/secrets/pgbackrest',
  }
  const config = {
    repositories: { hot: { type: 's3', bucket: 'backups', prefix: namespace.name, endpoint, id, ...keys } },
    encryption: { recipients: [/age1\w+/.exec(identity)?.[0]], identityFile: '/secrets/identity' },
    signing: { keyId: 'test', privateKeyFile: '/secrets/signing', publicKeys: { test: publicKey } },
    sources: { shop, cache: { driver: 'redis', repository: 'hot', url: `redis://${redis}`, applications: ['api'] } },
    applications: { api: { type: 'kubernetes', workload: 'statefulset/api', namespace: namespace.name } },
  }
  await namespace.install({
    config,
    temporal: { address: temporal },
    scalableWorkloads: ['statefulset/api', 'statefulset/postgres'],
    hostWorkers: { postgres: { pod: { volumes: [DATABASE_VOLUME] }, volumeMounts: listDatabaseMounts('/srv') } },
  })
  await namespace.holdfast('repository', 'init', 'hot', '--id', id)
  say('installed with separate workers')

  await restoreRedis(bed)
  await restorePostgres(bed, writer)
}

/** Previews a restore in place, and confirms it. */
async function restoreInPlace({ holdfast }: NamespaceClient, ...args: string[]): Promise<string> {
  const preview = await holdfast('restore', ...args, '--in-place').catch(String)
  const [command] = /run confirm .*/.exec(preview) ?? assert.fail(preview)
  return holdfast(...command.split(' '))
}

async function restoreRedis({ namespace, say }: Bed): Promise<void> {
  const redis = (...args: string[]) => namespace.exec('redis-0', 'redis-cli', ...args)
  await redis('set', 'state', 'backed up')
  await namespace.holdfast('backup', 'cache', '--verify', 'full')
  await redis('set', 'state', 'damaged')

  await restoreInPlace(namespace, 'cache')
  assert.equal(await redis('getset', 'state', 'writable'), 'backed up')
  assert.equal(await namespace.kubectl('get', 'statefulset/api', '--output=jsonpath={.status.readyReplicas}'), '1')
  say('Redis is restored in place, and its application runs again')
}

async function restorePostgres({ namespace, say }: Bed, writer: Writer): Promise<void> {
  const { holdfast, kubectl, exec } = namespace
  await holdfast('backup', 'shop', '--verify', 'full')
  const before = await writer.awaitCommits()
  const time = await namespace.sql("select to_json(clock_timestamp()) #>> '{}'")
  const { length } = await writer.awaitCommits()
  const after = (await writer.awaitCommits()).slice(length)

  // Meanwhile, the Service has no endpoint, and the worker cannot see the server's processes.
  const deleteWorker = async () => {
    await waitFor('the replay', () =>
      exec('postgres-0', 'test', '!', '-e', '/tmp/bin/cp', '-a', '-d', '/tmp/bin').then(
        () => true,
        () => false,
      ),
    )
    const { length: commitCount } = await writer.listCommits()
    await kubectl('delete', 'pod', '--selector=app.kubernetes.io/component=host-postgres', '--grace-period=1')
    say(`the worker's pod was deleted during a replay of ${REPLAY_SECONDS} s`)
    return commitCount
  }
  const [output, commitCount] = await Promise.all([restoreInPlace(namespace, 'shop', '--time', time), deleteWorker()])

  const since = (await writer.awaitCommits()).slice(commitCount)
  assert.deepEqual(await selectStored(namespace, [...before, ...after, ...since]), [...before, ...since])
  const [, kept] = /the old cluster is kept at (\S+)\. /.exec(output) ?? assert.fail(output)
  await exec('postgres-0', 'pg_controldata', `${kept}`)
  await holdfast('verify', 'shop')
  say(`PostgreSQL is restored in place, with the ${before.length} commits up to ${time}, and the old cluster is kept`)
}

export const SCENARIOS: Record<string, (bed: Bed) => Promise<void>> = {
  'single-pod': runSinglePod,
  workers: runWorkers,
}
