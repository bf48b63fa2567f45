/** A real cluster that archives its WAL with `holdfast wal push`, and a driver with `engine: basebackup` for it. */
import { mkdir, rm } from 'node:fs/promises'
import { join } from 'node:path'
import {
  type Cluster,
  type ClusterOptions,
  createCluster,
  createAccessibleTempDir,
} from '../../scripts/toolbox/postgres.ts'
import { loadConfig } from '../../src/config/load.ts'
import type { PointKind } from '../../src/core/points/ids.ts'
import type { Manifest } from '../../src/core/records/schemas.ts'
import type { ArtifactSource } from '../../src/repository/stream/artifact-source.ts'
import { basebackupSource } from '../../src/drivers/postgres-physical/config.ts'
import { createArtifactSource } from '../../src/repository/stream/artifact-source.ts'
import { contextFor, nextRequest, openRepository, type Repository, takePoint } from '../conformance/driver.ts'
import type { StoredPointLister } from '../../src/driver-kit/capabilities.ts'
import { callService, pgService } from './pg-service.ts'
import { dropTemplates, openPhysicalSource, type PhysicalDriver } from './physical.ts'
import { ARCHIVE, archiveCommand, giveToPostgres, writeArchiveConfig } from './wal-shipping.ts'
import { openWalArchive } from '../../src/config/select-readable-replica.ts'

export interface BasebackupSource {
  root: string
  /** Directory of the WAL archive. */
  store: string
  cluster: Cluster
  driver: PhysicalDriver
  repository: Repository
  artifacts: ArtifactSource
  /** Takes a backup. Without `base`, it is a full backup regardless of `kind`. */
  take(kind: PointKind, base?: Manifest): Promise<Manifest>
  scratch(): string
  destroy(): Promise<void>
}

/** Returns the argument of `pointInTime.window` for a catalog with these recovery points. */
export const listStored =
  (...manifests: Manifest[]): StoredPointLister =>
  async () =>
    manifests.map((manifest) => ({ label: manifest.reference?.label, readManifest: async () => manifest }))

export interface BasebackupOptions extends Pick<ClusterOptions, 'version' | 'settings' | 'initdb'> {
  /** Keeps template0 and template1. They are two thirds of the files that each backup and restore copies. */
  keepTemplates?: boolean
  /** If true, the server archives nothing, and the test must stream its WAL. */
  stream?: boolean
}

/** WAL segments have 1 MB unless `initdb` is given. Each archived segment starts a Node process, so write little. */
export async function createBasebackupSource({
  keepTemplates,
  stream,
  settings,
  ...options
}: BasebackupOptions = {}): Promise<BasebackupSource> {
  // The path is as long as that of a container volume, so a socket path below it exceeds the length limit.
  const root = await createAccessibleTempDir('holdfast-basebackup-test-of-long-paths-')
  const store = join(root, 'store')
  await mkdir(store)
  await giveToPostgres(store)
  const file = await writeArchiveConfig(root, { type: 'folder', path: store })
  const cluster = await createCluster({
    dir: join(root, 'primary'),
    settings: {
      ...(!stream && { archive_mode: 'on', archive_command: archiveCommand(file) }),
      wal_keep_size: '0',
      autovacuum: 'off',
      ...settings,
    },
    initdb: ['--wal-segsize=1'],
    ...options,
  })
  if (!keepTemplates) await dropTemplates(cluster)
  const configuration = await loadConfig(file)
  const service = pgService(cluster.dataDir, '', cluster.binDir)
  const config = basebackupSource.parse({
    driver: 'postgres-physical',
    engine: 'basebackup',
    connection: 'unused',
    repository: 'hot',
    wal: { archive: ARCHIVE, stream },
    binDir: cluster.binDir,
    startFast: true,
    barrier: true,
    scratchDir: root,
    host: 'db1',
    dataDir: cluster.dataDir,
    service,
  })
  const driver = openPhysicalSource(config, cluster.connection(), (name, options) =>
    openWalArchive(configuration, name, options),
  )
  const repository = await openRepository()
  const artifacts = createArtifactSource({ store: repository.store, identityFile: repository.identity.file })
  const scratches: string[] = []
  return {
    ...{ root, store, cluster, driver, repository, artifacts },
    take: (kind, base) =>
      takePoint(
        driver,
        repository,
        { ...nextRequest(), kind, ...(base && { base, baseSource: artifacts }) },
        contextFor(),
      ),
    scratch() {
      scratches.push(join(root, `copy-${scratches.length}`))
      return scratches.at(-1) ?? ''
    },
    async destroy() {
      for (const dir of scratches) await driver.destroy({ dir })
      await callService(service.stop)
      await cluster.destroy()
      for (const dir of [root, repository.dir]) await rm(dir, { recursive: true, force: true, maxRetries: 5 })
    },
  }
}
