/** Fixtures for the Qdrant driver's tests: a server with data, a repository and a driver. */
import { mkdtemp, readdir, rm } from 'node:fs/promises'
import { tmpdir } from 'node:os'
import { join } from 'node:path'
import type { QdrantClient } from '@qdrant/js-client-rest'
import { afterAll, beforeAll } from 'vitest'
import type { Warning } from '../../src/core/warnings.ts'
import type { VerificationCheck, Manifest } from '../../src/core/records/schemas.ts'
import type { InPlaceCommitResult } from '../../src/driver-kit/driver.ts'
import type { Source } from '../../src/drivers/source.ts'
import type { DriverRestoreOptions } from '../../src/driver-kit/job.ts'
import { createArtifactSource } from '../../src/repository/stream/artifact-source.ts'
import { until } from '../../src/util/concurrency/wait.ts'
import { contextFor, nextRequest, openRepository, type Repository, takePoint } from '../conformance/driver.ts'
import {
  clientOf,
  fillPlain,
  fillRich,
  IS_REAL,
  PREFIX,
  qdrantConfig,
  qdrantDriver,
  REAL_KEY,
  REAL_URLS,
  removeOwn,
} from './qdrant.ts'
import { type QdrantStandIn, startQdrantStandIn } from './stand-ins/qdrant/start.ts'

export interface Stage {
  /** On a real server, only `url` and `urls` are set. */
  server: QdrantStandIn
  client: QdrantClient
  /** A client for each node. */
  clients: QdrantClient[]
  repository: Repository
  scratchRoot: string
  driver: Source
  /** Replaces `driver` with a driver that has these additional settings. */
  configure(more: Record<string, unknown>, at?: string | string[]): Promise<Source>
  point(): Promise<Manifest>
  /** A recovery point of the initial data, taken once. Call it before changing the data or the configuration. */
  initialPoint(): Promise<Manifest>
  artifacts(): ReturnType<typeof createArtifactSource>
  /**
   * Restores a recovery point, verifies it in full, and destroys the instance. `tamper` may change the restored
   * collections.
   */
  verification(manifest: Manifest, tamper?: (prefix: string) => Promise<unknown>): Promise<VerificationCheck[]>
  /** Stages a restore in place. The returned `swap` commits it and may be called repeatedly. */
  aside(
    manifest: Manifest,
    choice?: DriverRestoreOptions,
  ): Promise<{ limits?: string[]; warnings?: Warning[]; swap(): Promise<InPlaceCommitResult>; remove(): Promise<void> }>
  /** Lists the files in the snapshot directory, including those of deleted collections. */
  snapshotFiles(): Promise<string[]>
  /** Makes the next such request wait on the server until it is released. */
  hold(method: string, path: string): Promise<{ arrived(): Promise<void>; release(): Promise<void> }>
  close(): Promise<void>
}

interface Cache {
  initialPoint?: Promise<Manifest>
}

let runs = 0

interface StageOptions {
  apiKey?: string
  /** The number of nodes of a stand-in in cluster mode. */
  nodes?: number
  /** If true, uses the server in QDRANT_URL if that is set. The tests must then start every name with `PREFIX`. */
  allowsReal?: boolean
  /** If true, the stage starts without collections. */
  isEmpty?: boolean
}

/**
 * Provides one server for the enclosing suite. The returned function resets it to two collections: `docs` with every
 * feature, and a simple `images`.
 */
export function useStage(options: StageOptions = {}): () => Promise<Stage> {
  const isReal = IS_REAL && options.allowsReal === true
  const apiKey = isReal ? REAL_KEY : options.apiKey
  let server: QdrantStandIn
  let repository: Repository
  const cache: Cache = {}
  beforeAll(async () => {
    server = isReal ? ({ url: REAL_URLS[0], urls: REAL_URLS } as QdrantStandIn) : await startQdrantStandIn(options)
    repository = await openRepository()
  })
  afterAll(async () => {
    if (!isReal) await server?.stop()
    if (repository) await rm(repository.dir, { recursive: true, force: true })
  })
  return () => openStage(server, repository, { ...options, apiKey, allowsReal: isReal }, cache)
}

async function openStage(
  server: QdrantStandIn,
  repository: Repository,
  options: StageOptions,
  cache: Cache,
): Promise<Stage> {
  const { apiKey, allowsReal: isReal } = options
  const prefix = isReal ? PREFIX : ''
  const client = clientOf(server.url, apiKey)
  const clients = server.urls.map((url) => clientOf(url, apiKey))
  const control = async (name: string) =>
    ((await (await fetch(`${server.url}/_stand-in/${name}`, { method: 'POST' })).json()) as { result: number }).result
  if (!isReal) {
    await control('reset')
    await removeOwn(clients, '')
    const snapshots = join(server.dir, 'snapshots')
    for (const name of await readdir(snapshots)) await rm(join(snapshots, name), { recursive: true })
  }
  const scratchRoot = await mkdtemp(join(tmpdir(), 'holdfast-scratch-'))
  if (!options.isEmpty) {
    await fillRich(client, `${prefix}docs`)
    await fillPlain(client, `${prefix}images`)
  }
  const createDriver = (
    more: Record<string, unknown>,
    at: string | string[] = server.urls.length > 1 ? server.urls : server.url,
  ) =>
    qdrantDriver(
      qdrantConfig(at, scratchRoot, { apiKey, collections: { include: [`${prefix}*`] }, ...more }),
      `${prefix}vectors`,
    )
  const stage: Stage = {
    server,
    client,
    clients,
    repository,
    scratchRoot,
    driver: createDriver({}),
    async configure(more, at) {
      stage.driver = createDriver(more, at)
      return stage.driver
    },
    point: () => takePoint(stage.driver, repository, nextRequest()),
    initialPoint: () => (cache.initialPoint ??= stage.point()),
    artifacts: () => createArtifactSource({ store: repository.store, identityFile: repository.identity.file }),
    async verification(manifest, tamper) {
      const dir = join(scratchRoot, `verify-${++runs}`)
      const { target } = await stage.driver.restore(contextFor(), manifest, stage.artifacts(), { dir })
      await tamper?.(target.database)
      const checks = await stage.driver.verify(contextFor(), manifest, target, { depth: 'full', checks: [] })
      await stage.driver.destroy({ dir })
      return checks
    },
    async aside(manifest, choice = {}) {
      const live = stage.driver.inPlace as NonNullable<Source['inPlace']>
      const confirm = await live.fingerprint(contextFor())
      const dir = join(scratchRoot, `restore-${++runs}`)
      const request = () => ({ context: contextFor(), manifest, artifacts: stage.artifacts(), dir, options: choice })
      const limits = await live.check(request(), confirm)
      const { staged, warnings } = await live.stage(request())
      return {
        limits,
        warnings,
        swap: () => live.commit(request(), confirm, staged),
        remove: () => live.rollback(request()),
      }
    },
    async snapshotFiles() {
      const entries = await readdir(join(server.dir, 'snapshots'), { recursive: true, withFileTypes: true })
      return entries.filter((entry) => entry.isFile()).map(({ name }) => name)
    },
    async hold(method, path) {
      await server.fail({ method, path, hold: true })
      return {
        arrived: async () =>
          void (await until(async () => (await control('held')) > 0, {
            timeoutMs: 120_000,
            everyMs: 100,
            label: `${method} ${path}`,
          })),
        release: async () => void (await control('release')),
      }
    },
    async close() {
      if (isReal) await removeOwn(clients, prefix)
      await rm(scratchRoot, { recursive: true, force: true })
    },
  }
  return stage
}
