/** Counts the requests that backups and the status send to a real S3 server, with the real workflows and activities. */
import { randomBytes } from 'node:crypto'
import { mkdir, rm, writeFile } from 'node:fs/promises'
import { join } from 'node:path'
import { ListObjectVersionsCommand, PutBucketVersioningCommand, PutObjectCommand } from '@aws-sdk/client-s3'
import { afterAll, afterEach, beforeAll, expect, test, vi } from 'vitest'
import { stringify } from 'yaml'
import { createBackupActivities } from '../../activities/backup/backup.ts'
import { createRetentionActivities } from '../../activities/retention/prune-and-hold-points.ts'
import { createAuditActivities } from '../../activities/runtime/audit-log.ts'
import { createCleanup } from '../../scripts/quickstart/stack.ts'
import { createAccessibleTempDir, createCluster } from '../../scripts/toolbox/postgres.ts'
import { initRepositories } from '../../scripts/toolbox/repositories.ts'
import { startS3 } from '../../scripts/toolbox/s3.ts'
import { loadConfig } from '../../src/config/load.ts'
import type { Config } from '../../src/config/schema.ts'
import type { BackupResult } from '../../src/contract/results.ts'
import { formatPointId } from '../../src/core/points/ids.ts'
import { mapConcurrently } from '../../src/util/concurrency/parallel.ts'
import { until } from '../../src/util/concurrency/wait.ts'
import { AUDIT_ROOT, dataPrefix, manifestKey, sourcePrefix } from '../../src/repository/catalog/layout.ts'
import { encodeRepositoryId, REPOSITORY_ID_KEY } from '../../src/repository/stores/repository-id.ts'
import { createS3Client, type S3Options } from '../../src/repository/stores/s3/client.ts'
import { createS3Store } from '../../src/repository/stores/s3/store.ts'
import type { Store } from '../../src/repository/stores/store.ts'
import { createOverviewCollector } from '../../src/monitoring/status/collect.ts'
import { createServices } from '../../workers/services.ts'
import { makeIdentity } from '../support/age.ts'
import { addPoint, keysIn, SIGNING } from '../support/catalog.ts'
import { type FlakyProxy, startFlakyProxy } from '../support/flaky-proxy.ts'
import { awaitFailureDetails } from '../support/workflows/source.ts'
import { type Fakes, openStage, type Stage } from '../support/workflows/stage.ts'

const KEEP_LAST = 3
const cleanup = createCleanup()
let stage: Stage
let proxy: FlakyProxy
let config: Config
let activities: Fakes
/** The bucket without the proxy and without the repository ID check. */
let direct: Store
let directOptions: S3Options

beforeAll(async () => {
  const dir = await createAccessibleTempDir('hf-requests-')
  cleanup.add(() => rm(dir, { recursive: true, force: true }))
  stage = await openStage()
  cleanup.add(() => stage.close())
  const cluster = await createCluster({ dbname: 'shop' })
  cleanup.add(() => cluster.destroy())
  await cluster.query('create table orders as select generate_series(1, 100) id', 'shop')
  const server = await startS3({ tls: false })
  cleanup.add(() => server.stop())
  await server.createBucket('backups')
  proxy = await startFlakyProxy(server.endpoint)
  cleanup.add(() => proxy.stop())
  const bucket = { bucket: 'backups', region: 'us-east-1' }
  directOptions = {
    ...bucket,
    prefix: '',
    endpoint: server.endpoint,
    credentials: { ...server },
    conditionalWrites: 'native',
  }
  direct = createS3Store(directOptions)
  cleanup.add(async () => direct.close())

  await writeFile(join(dir, 'signing.pem'), SIGNING.privateKeyPem, { mode: 0o600 })
  await writeFile(join(dir, 'secret'), server.secretAccessKey, { mode: 0o600 })
  const credentials = { accessKeyId: server.accessKeyId, secretAccessKey: `\${file:${join(dir, 'secret')}}` }
  const source = { driver: 'postgres-logical', connection: cluster.connection('shop'), repository: 'hot' }
  await mkdir(join(dir, 'documents'))
  await writeFile(join(dir, 'documents', 'large'), randomBytes(1_200_000))
  const documents = { driver: 'files', root: join(dir, 'documents'), repository: 'hot' }
  const settings = {
    temporal: stage.temporal,
    repositories: { hot: { type: 's3', ...bucket, endpoint: proxy.endpoint, ...credentials } },
    encryption: { recipients: [(await makeIdentity(dir)).recipient] },
    signing: {
      keyId: SIGNING.keyId,
      privateKeyFile: 'signing.pem',
      publicKeys: { [SIGNING.keyId]: SIGNING.publicKey },
    },
    sources: {
      orders: { ...source, retention: { keepLast: KEEP_LAST } },
      users: { ...source, retention: { keepLast: 1000 } },
      documents,
    },
  }
  await writeFile(join(dir, 'holdfast.yaml'), stringify(settings))
  config = await loadConfig(await initRepositories(join(dir, 'holdfast.yaml')))
  const services = openWorkerServices()
  activities = {
    ...createBackupActivities(services),
    ...createRetentionActivities(services),
    ...createAuditActivities(services),
  }
})
afterAll(() => cleanup.end())
afterEach(() => void vi.useRealTimers())

function openWorkerServices(own = config) {
  const services = createServices(own, stage.client)
  cleanup.add(() => services.close())
  return services
}

let runs = 0
const backUp = (source: string): Promise<BackupResult> =>
  stage.play(activities, () =>
    stage.client.workflow.execute('backup', {
      taskQueue: 'holdfast',
      workflowId: `backup-${++runs}`,
      args: [{ source }],
    }),
  )

/** Returns the number of requests of a backup. The clock is stopped, because a check of the repository ID expires. */
async function countBackup(source: string, deletions: number): Promise<number> {
  vi.useFakeTimers({ toFake: ['Date'] })
  proxy.requests.length = 0
  const result = await backUp(source)
  vi.useRealTimers()
  expect(result).toMatchObject({ outcome: 'success' })
  expect(result.pruned?.[0]?.recoveryPoints.length ?? 0).toBe(deletions)
  return proxy.requests.length
}

test('a small backup makes 18 requests, and 29 if it prunes a recovery point, and leaves nothing behind', async () => {
  await backUp('orders')
  const counts = []
  for (const deletions of [0, 0, 1, 1]) counts.push(await countBackup('orders', deletions))
  expect(counts).toEqual([18, 18, 29, 29])
  expect(await keysIn(direct, sourcePrefix('orders'))).toHaveLength(KEEP_LAST * 4)
})

test('the count does not depend on earlier recovery points, other sources or audit records', async () => {
  const hours = Array.from({ length: 60 }, (_, hour) => formatPointId(new Date(Date.UTC(2025, 0, 1, hour)), 'manual'))
  for (const id of hours) await addPoint(direct, id, { source: 'users', driver: 'files' })
  const keys = Array.from({ length: 1100 }, (_, at) => [
    `${AUDIT_ROOT}other/${at}.json`,
    `${dataPrefix('large', hours[0] ?? '')}${at}`,
  ])
  await mapConcurrently(keys.flat(), (key) => direct.put(key, Buffer.from('x'), { ifAbsent: false }))
  await backUp('users')
  expect([await countBackup('users', 0), await countBackup('orders', 1)]).toEqual([18, 29])
})

test('a delta names its chain, and its number of requests depends on the length of that chain and not on the number of deltas', async () => {
  const full = await backUp('documents')
  const first = await countBackup('documents', 0)
  expect(await backUp('documents')).toMatchObject({ parents: [full.id] })
  const third = await countBackup('documents', 0)
  expect(await backUp('documents')).toMatchObject({ parents: [full.id] })
  // The third and the fifth delta both build on one other delta, whose index is in the cache.
  expect([third, await countBackup('documents', 0)]).toEqual([first + 3, first + 3])
})

test('the status makes 8 requests in ten minutes, shows a backup of another worker at once, and notices other changes', async () => {
  // The page and the notifier of another process.
  const copy = { ...config }
  const client = async () => stage.client
  const collectors = [1, 2].map(() =>
    createOverviewCollector({ config: copy, services: openWorkerServices(copy), client }),
  )
  const collect = async () => (await Promise.all(collectors.map((read) => read())))[0]
  const countPoints = async () => (await collect())?.sources.find(({ source }) => source === 'users')?.points
  const rest = async (minutes: number) => {
    for (let step = 0; step < 2 * minutes; step++) {
      vi.setSystemTime(Date.now() + 30_000)
      await collect()
    }
  }
  vi.useFakeTimers({ toFake: ['Date'] })
  const before = (await countPoints()) ?? 0
  const { id } = await backUp('users')
  await until(async () => (await countPoints()) === before + 1, {
    timeoutMs: 60_000,
    label: 'the backup in the status',
  })

  proxy.requests.length = 0
  await rest(10)
  expect(proxy.requests).toHaveLength(8)

  await direct.delete(manifestKey('users', id))
  await direct.delete(REPOSITORY_ID_KEY)
  await rest(5)
  expect(await countPoints()).toBe(before)
  expect(await collect()).toMatchObject({
    mismatched: [{ repository: 'hot' }],
    missingRecords: [{ scope: 'users', keys: [`${id}/manifest.json`] }],
  })
  await direct.put(REPOSITORY_ID_KEY, encodeRepositoryId(config.repositories['hot']?.id ?? ''), { ifAbsent: true })
  expect((await collect())?.mismatched).toEqual([])
})

test('a deletion leaves no hidden version if versioning was enabled after the last write of this process', async () => {
  const client = createS3Client(directOptions)
  cleanup.add(async () => client.destroy())
  await client.send(
    new PutBucketVersioningCommand({ Bucket: 'backups', VersioningConfiguration: { Status: 'Enabled' } }),
  )
  await client.send(new PutObjectCommand({ Bucket: 'backups', Key: 'late', Body: 'x' }))
  expect(await direct.delete('late', { isExpected: true })).toBe('deleted')
  const { Versions = [], DeleteMarkers = [] } = await client.send(
    new ListObjectVersionsCommand({ Bucket: 'backups', Prefix: 'late' }),
  )
  expect([...Versions, ...DeleteMarkers]).toEqual([])
})

test('a backup to a bucket with versioning makes one more request per deleted object', async () => {
  expect([await countBackup('users', 0), await countBackup('orders', 1)]).toEqual([20, 36])
})

test('a backup is refused directly after the repository ID was replaced', async () => {
  await backUp('users')
  await direct.put(REPOSITORY_ID_KEY, encodeRepositoryId('another'), { ifAbsent: false })
  proxy.requests.length = 0
  expect((await awaitFailureDetails(backUp('users'))).message).toContain('has the repository ID another')
  expect(proxy.requests.filter((request) => !request.startsWith('GET'))).toEqual([])
})
