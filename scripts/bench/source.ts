/**
 * The fixture for the backup and restore benchmarks: a database of the requested size, its pgBackRest stanza and a
 * bucket.
 */
import { randomBytes } from 'node:crypto'
import { mkdir } from 'node:fs/promises'
import { join } from 'node:path'
import { logicalSource } from '../../src/config/schema.ts'
import { resolveSecret } from '../../src/util/settings/secrets.ts'
import { formatPointId, type PointKind } from '../../src/core/points/ids.ts'
import type { DriverContext } from '../../src/core/progress.ts'
import type { Artifact, Manifest } from '../../src/core/records/schemas.ts'
import { VERSION } from '../../src/core/version.ts'
import { driver as logicalDriver } from '../../src/drivers/postgres-logical/driver.ts'
import { pgbackrestSource } from '../../src/drivers/postgres-physical/config.ts'
import { driver as physicalDriver } from '../../src/drivers/postgres-physical/driver.ts'
import type { DriverDefinition } from '../../src/driver-kit/driver.ts'
import { openSource, type Source } from '../../src/drivers/source.ts'
import { parsePointKey } from '../../src/repository/catalog/layout.ts'
import { loadChunkIndex } from '../../src/repository/delta/chunk-index.ts'
import { chooseChunkBytes, IndexBuilder } from '../../src/repository/delta/index-builder.ts'
import { createRetryingStore } from '../../src/repository/stores/retrying.ts'
import { createS3Store } from '../../src/repository/stores/s3/store.ts'
import type { Store } from '../../src/repository/stores/store.ts'
import { createArtifactSink } from '../../src/repository/stream/artifact-sink.ts'
import { type ArtifactSource, createArtifactSource } from '../../src/repository/stream/artifact-source.ts'
import { archiveCommand, createStanza, writePgbackrestConfig } from '../toolbox/pgbackrest.ts'
import { type Cluster, createCluster, OS_USER } from '../toolbox/postgres.ts'
import { type S3Server, startS3 } from '../toolbox/s3.ts'
import type { Bench } from './bench.ts'
import { fillOrderTables } from './fill.ts'
import { BUCKET, DATABASE, STANZA } from './names.ts'
import { createAgeIdentity } from '../installation.ts'

export interface BenchSource {
  cluster: Cluster
  s3: S3Server
  store: Store
  recipient: string
  identityFile: string
  backrestConfig: string
  logical: Source
  physical: Source
  /**
   * The `postgres-physical` source with `barrier: true`. Its backups briefly block writes to record table checksums for
   * verification.
   */
  physicalBarrier: Source
  artifacts: ArtifactSource
  context: DriverContext
  /**
   * Takes a backup without Temporal: calls the driver's preflight and backup directly, and returns the new recovery
   * point's manifest.
   */
  take(driver: Source, kind?: PointKind, base?: Manifest): Promise<Manifest>
  /** Deletes the artifacts of a backup. Leaves the pgBackRest repository unchanged. */
  forget(manifest: Manifest): Promise<void>
  servers(): number[]
}

export async function startSource(bench: Bench, tables = 4): Promise<BenchSource> {
  const { dir, say, cleanup, signal } = bench
  say('starting the S3 server')
  const s3 = await startS3({ program: 'versitygw', dir: join(dir, 's3') })
  cleanup.add(() => s3.stop())
  await s3.createBucket(BUCKET)
  const store = openBucket(s3)
  cleanup.add(async () => store.close())
  const { identityFile, recipient } = await createAgeIdentity(dir)
  say('starting the database')
  const cluster = await createCluster({
    dir: join(dir, 'cluster'),
    dbname: DATABASE,
    // Disable background work that would distort the measurements.
    settings: {
      autovacuum: 'off',
      shared_buffers: '128MB',
      max_wal_size: '4GB',
      checkpoint_timeout: '1h',
      archive_mode: 'on',
      archive_command: '/bin/true',
    },
  })
  cleanup.add(() => cluster.destroy())
  await fillOrderTables(cluster, bench, tables)
  const backrestConfig = await enableArchiving(cluster, s3, dir)
  const common = { connection: 'given', repository: 'hot', osUser: OS_USER }
  const physical = {
    ...common,
    driver: 'postgres-physical',
    host: 'bench',
    stanza: STANZA,
    pgbackrestConfig: backrestConfig,
  }
  const context = { signal, onProgress: () => {} }
  const backupTarget = { store, recipient, context }
  return {
    cluster,
    s3,
    store,
    recipient,
    identityFile,
    backrestConfig,
    context,
    logical: openLogicalSource(cluster.connection(DATABASE), common),
    physical: openBenchSource(physicalDriver, pgbackrestSource.parse(physical), cluster.connection(DATABASE)),
    physicalBarrier: openBenchSource(
      physicalDriver,
      pgbackrestSource.parse({ ...physical, barrier: true }),
      cluster.connection(DATABASE),
    ),
    artifacts: createArtifactSource({ store, identityFile, signal }),
    take: (driver, kind = 'manual', base) => takeBackup(backupTarget, driver, kind, base),
    async forget(manifest) {
      for (const { key } of listOwnObjects(manifest)) await store.delete(key)
    },
    servers: () => [cluster.pid, s3.pid].filter((pid) => pid !== undefined),
  }
}

export function openBucket(s3: S3Server): Store {
  const { endpoint, caFile, accessKeyId, secretAccessKey } = s3
  return createRetryingStore(
    createS3Store({
      bucket: BUCKET,
      region: 'us-east-1',
      endpoint,
      prefix: '',
      ...(caFile ? { caFile } : {}),
      credentials: { accessKeyId, secretAccessKey },
    }),
  )
}

/**
 * Creates the pgBackRest stanza and enables WAL archiving. Call it after loading the data, so that the load's WAL is
 * not archived. Returns the path of the pgBackRest configuration.
 */
async function enableArchiving(cluster: Cluster, s3: S3Server, dir: string): Promise<string> {
  const file = await writePgbackrestConfig({
    dir: join(dir, 'backrest'),
    stanza: STANZA,
    pg: { path: cluster.dataDir, port: cluster.port, socketDir: cluster.socketDir },
    repo: {
      type: 's3',
      bucket: BUCKET,
      endpoint: s3.endpoint,
      ...(s3.caFile ? { caFile: s3.caFile } : {}),
      accessKeyId: s3.accessKeyId,
      secretAccessKey: s3.secretAccessKey,
    },
    cipherPass: 'a passphrase of the benchmarks',
    settings: { 'process-max': '2', 'compress-type': 'zst' },
  })
  await createStanza(file, STANZA)
  await cluster.query(`alter system set archive_command = '${archiveCommand(file, STANZA)}'`)
  await cluster.query('select pg_reload_conf()')
  await mkdir(join(dir, 'scratch'), { recursive: true, mode: 0o755 })
  return file
}

let backupCount = 0
const INDEX_SECRET = randomBytes(32)

/** Lists the objects that a backup has stored, without its base's objects. */
function listOwnObjects({ id, artifacts, chunkIndex }: Pick<Manifest, 'id' | 'artifacts' | 'chunkIndex'>): Artifact[] {
  return [...artifacts, ...(chunkIndex ? [chunkIndex] : [])].filter(({ key }) => parsePointKey(key)?.id === id)
}

/** Takes a full backup with its chunk index, or a delta of `base`. */
export async function takeBackup(
  { store, recipient, context }: Pick<BenchSource, 'store' | 'recipient' | 'context'>,
  driver: Source,
  kind: PointKind,
  base?: Manifest,
): Promise<Manifest> {
  const id = formatPointId(new Date(Date.now() + 1000 * ++backupCount), kind)
  const startedAt = new Date().toISOString()
  const { versions, estimateBytes = 0 } = await driver.preflight(context)
  const deltas = base?.chunkIndex
    ? { chain: await loadChunkIndex(store, [base], INDEX_SECRET) }
    : { builder: new IndexBuilder(INDEX_SECRET, chooseChunkBytes(estimateBytes)) }
  const prefix = `holdfast/v1/bench/${id}/data/`
  const sink = createArtifactSink({
    store,
    prefix,
    attempt: 1,
    recipients: [recipient],
    signal: context.signal,
    deltas,
  })
  const request = { id, kind, attempt: 1 }
  const snapshot = await driver.snapshots?.create(context, request)
  const result = await driver.backup(context, { ...request, ...(snapshot && { snapshot }) }, sink)
  const chunkIndex = await sink.storeChunkIndex(result.artifacts)
  await driver.snapshots?.remove(context, id)
  const {
    storedBytes = listOwnObjects({ id, chunkIndex, ...result }).reduce((sum, object) => sum + object.storedBytes, 0),
    ...rest
  } = result
  return {
    ...{ format: 'holdfast/v1', type: 'manifest', source: 'bench', id, driver: driver.kind, kind },
    ...{
      createdAt: startedAt,
      completedAt: new Date().toISOString(),
      holdfastVersion: VERSION,
      workflowId: 'bench',
      runId: 'bench',
    },
    ...rest,
    chunkIndex,
    storedBytes,
    versions,
    ...{ tags: [], parents: [], encryption: { recipients: [recipient] } },
  } as Manifest
}

/** Opens a database as a `postgres-logical` source. `settings` has the same keys as a source in holdfast.yaml. */
export function openLogicalSource(connection: string, settings: object): Source {
  const config = logicalSource.parse({ ...settings, driver: 'postgres-logical' })
  return openBenchSource(logicalDriver, config, connection)
}

/** Opens a backup source named `bench` with the given driver and configuration. */
export function openBenchSource<C extends { driver: string }>(
  definition: DriverDefinition<C>,
  config: C,
  connection = '',
): Source {
  const orchestrator = { address: '127.0.0.1:1', namespace: 'holdfast' }
  const driver = typeof definition === 'function' ? definition(config) : definition
  return openSource(driver, { source: 'bench', config, connection, secret: resolveSecret, orchestrator })
}
