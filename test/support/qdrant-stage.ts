/** Fixtures for the Qdrant driver's tests: a stand-in for Qdrant with data, a repository and a driver. */
import { mkdtemp, readdir, rm } from 'node:fs/promises'
import { tmpdir } from 'node:os'
import { join } from 'node:path'
import type { QdrantClient } from '@qdrant/js-client-rest'
import { afterAll, beforeAll } from 'vitest'
import type { VerificationCheck, Manifest } from '../../src/core/records.ts'
import type { InPlaceCommitResult } from '../../src/drivers/driver.ts'
import type { Source } from '../../src/drivers/source.ts'
import type { DriverRestoreOptions } from '../../src/drivers/job.ts'
import { createArtifactSource } from '../../src/repository/stream/artifact-source.ts'
import { until } from '../../src/process/wait.ts'
import { contextFor, nextRequest, openRepository, type Repository, takePoint } from '../conformance/driver.ts'
import { clientOf, fillPlain, fillRich, qdrantConfig, qdrantDriver } from './qdrant.ts'
import { type QdrantStandIn, startQdrantStandIn } from './stand-ins/qdrant/start.ts'

export interface Stage {
  server: QdrantStandIn
  client: QdrantClient
  repository: Repository
  scratchRoot: string
  driver: Source
  /** Replaces `driver` with a driver that has these additional settings. */
  configure(more: Record<string, unknown>, at?: string | string[]): Promise<Source>
  point(): Promise<Manifest>
  /** A recovery point of the initial data, taken once. Call it before changing the data or the configuration. */
  initialPoint(): Promise<Manifest>
  artifacts(): ReturnType<typeof createArtifactSource>
  /** Restores a recovery point, verifies it in full, and destroys the instance. */
  verification(manifest: Manifest): Promise<VerificationCheck[]>
  /** Stages a restore in place. The returned `swap` commits it and may be called repeatedly. */
  aside(manifest: Manifest, choice?: DriverRestoreOptions): Promise<{ swap(): Promise<InPlaceCommitResult>; remove(): Promise<void> }>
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

/**
 * Starts one stand-in for the enclosing suite. The returned function resets it to two collections: `docs` with every feature, and a simple
 * `images`.
 */
export function useStage(options: { apiKey?: string } = {}): () => Promise<Stage> {
  let server: QdrantStandIn
  let repository: Repository
  const cache: Cache = {}
  beforeAll(async () => {
    server = await startQdrantStandIn(options)
    repository = await openRepository()
  })
  afterAll(async () => {
    await server?.stop()
    if (repository) await rm(repository.dir, { recursive: true, force: true })
  })
  return () => openStage(server, repository, options, cache)
}

async function openStage(server: QdrantStandIn, repository: Repository, options: { apiKey?: string }, cache: Cache): Promise<Stage> {
  const client = clientOf(server.url, options.apiKey)
  const control = async (name: string) =>
    ((await (await fetch(`${server.url}/_stand-in/${name}`, { method: 'POST' })).json()) as { result: number }).result
  await control('reset')
  for (const { name } of (await client.getCollections()).collections) await client.deleteCollection(name)
  const snapshots = join(server.dir, 'snapshots')
  for (const name of await readdir(snapshots)) await rm(join(snapshots, name), { recursive: true })
  const scratchRoot = await mkdtemp(join(tmpdir(), 'holdfast-scratch-'))
  await fillRich(client, 'docs')
  await fillPlain(client, 'images')
  const stage: Stage = {
    server,
    client,
    repository,
    scratchRoot,
    driver: qdrantDriver(qdrantConfig(server.url, scratchRoot, options)),
    async configure(more, at = server.url) {
      stage.driver = qdrantDriver(qdrantConfig(at, scratchRoot, { ...options, ...more }))
      return stage.driver
    },
    point: () => takePoint(stage.driver, repository, nextRequest()),
    initialPoint: () => (cache.initialPoint ??= stage.point()),
    artifacts: () => createArtifactSource({ store: repository.store, identityFile: repository.identity.file }),
    async verification(manifest) {
      const dir = join(scratchRoot, `verify-${++runs}`)
      const { target } = await stage.driver.restore(contextFor(), manifest, stage.artifacts(), { dir })
      const checks = await stage.driver.verify(contextFor(), manifest, target, { depth: 'full', checks: [] })
      await stage.driver.destroy({ dir })
      return checks
    },
    async aside(manifest, choice = {}) {
      const live = stage.driver.inPlace as NonNullable<Source['inPlace']>
      const confirm = await live.fingerprint(contextFor())
      const dir = join(scratchRoot, `restore-${++runs}`)
      const request = () => ({ context: contextFor(), manifest, artifacts: stage.artifacts(), dir, options: choice })
      await live.check(request(), confirm)
      const { staged } = await live.stage(request())
      return { swap: () => live.commit(request(), confirm, staged), remove: () => live.rollback(request()) }
    },
    async snapshotFiles() {
      const entries = await readdir(join(server.dir, 'snapshots'), { recursive: true, withFileTypes: true })
      return entries.filter((entry) => entry.isFile()).map(({ name }) => name)
    },
    async hold(method, path) {
      await server.fail({ method, path, hold: true })
      return {
        arrived: async () =>
          void (await until(async () => (await control('held')) > 0, { timeoutMs: 120_000, everyMs: 100, label: `${method} ${path}` })),
        release: async () => void (await control('release')),
      }
    },
    close: () => rm(scratchRoot, { recursive: true, force: true }),
  }
  return stage
}
