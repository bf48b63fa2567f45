/** Fixtures for physical backup tests: a real cluster that archives through pgBackRest, and a driver for it. */
import { readdirSync, readFileSync } from 'node:fs'
import { mkdir, rm } from 'node:fs/promises'
import { join } from 'node:path'
import { onTestFinished } from 'vitest'
import {
  archiveCommand,
  type BackrestRepo,
  createStanza,
  writePgbackrestConfig,
} from '../../scripts/toolbox/pgbackrest.ts'
import { freePort } from '../../scripts/toolbox/ports.ts'
import { type Cluster, createCluster, createAccessibleTempDir } from '../../scripts/toolbox/postgres.ts'
import {
  type PgbackrestConfig,
  type PhysicalSourceConfig,
  pgbackrestSource,
} from '../../src/drivers/postgres-physical/config.ts'
import type { PointKind } from '../../src/core/points/ids.ts'
import type { Manifest } from '../../src/core/records/schemas.ts'
import type { ReplayStopTarget, SourceContext } from '../../src/driver-kit/job.ts'
import type { ArtifactSource } from '../../src/repository/stream/artifact-source.ts'
import type { DriverContext } from '../../src/core/progress.ts'
import { withClient } from './session.ts'
import { createArtifactSink } from '../../src/repository/stream/artifact-sink.ts'
import { createArtifactSource } from '../../src/repository/stream/artifact-source.ts'
import { createMemoryStore, type MemoryStore } from './memory-store.ts'
import { type Identity, makeIdentity } from './age.ts'
import { callService, pgService } from './pg-service.ts'
import { driver as physicalDriver } from '../../src/drivers/postgres-physical/driver.ts'
import type { Source } from '../../src/drivers/source.ts'
import { openTestSource } from '../conformance/driver.ts'

/** A physical source with all its optional capabilities. The engine `basebackup` has no `externalRepository`. */
export type PhysicalDriver = Source & { [K in 'pointInTime' | 'externalRepository']: Required<NonNullable<Source[K]>> }

export const openPhysicalSource = (
  config: PhysicalSourceConfig,
  connection: string,
  archive?: SourceContext<unknown>['archive'],
) => openTestSource(physicalDriver, config, { connection, archive }) as PhysicalDriver

export interface PhysicalSource {
  root: string
  cluster: Cluster
  config: PgbackrestConfig
  configFile: string
  driver: PhysicalDriver
  store: MemoryStore
  artifacts: ArtifactSource
  identity: Identity
  /** Takes a recovery point. The test chooses the id, so it can repeat an id to simulate a retry. */
  take(
    id: string,
    kind: PointKind,
    options?: { attempt?: number; driver?: PhysicalDriver } & Partial<DriverContext>,
  ): Promise<Manifest>
  /** Returns a directory for a restored instance. `destroy` removes it if the test does not. */
  scratch(): string
  destroy(): Promise<void>
}

export const STANZA = 'orders'

/** A driver context that ignores progress and, by default, is never aborted. */
export function quiet(signal = new AbortController().signal): DriverContext {
  return { signal, onProgress: () => {} }
}

export async function createPhysicalSource(
  options: {
    repo?: (root: string) => BackrestRepo
    cipherPass?: string
    config?: Partial<PgbackrestConfig>
    settings?: Record<string, string>
    /** For initdb; WAL segments of 1 MB by default, because every backup switches and archives several. */
    initdb?: string[]
    /** Keeps template0 and template1. They are two thirds of the files that each backup and restore copies. */
    keepTemplates?: boolean
    /** Configures the data directory and the service commands, which a restore in place needs. */
    live?: boolean
  } = {},
): Promise<PhysicalSource> {
  const root = await createAccessibleTempDir('holdfast-physical-')
  const port = await freePort()
  const dir = join(root, 'cluster')
  await mkdir(dir)
  const repo = options.repo?.(root) ?? { type: 'posix' as const, path: join(root, 'repo') }
  const pg = { path: join(dir, 'data'), port, socketDir: join(dir, 'socket') }
  const configFile = await writePgbackrestConfig({
    dir: join(root, 'backrest'),
    stanza: STANZA,
    pg,
    repo,
    // `job-retry`: retrying after 15 s does not help with a file that cannot be restored.
    // `archive-timeout`: a backup must wait for as long as a test pauses the archiver.
    settings: { 'job-retry': '0', 'archive-timeout': '240' },
    ...(options.cipherPass ? { cipherPass: options.cipherPass } : {}),
  })
  const cluster = await createCluster({
    dir,
    port,
    settings: {
      archive_mode: 'on',
      archive_command: archiveCommand(configFile, STANZA),
      archive_timeout: '3600',
      // It could fill a segment at any time, and tests compare the contents of the archive.
      autovacuum: 'off',
      ...options.settings,
    },
    initdb: options.initdb ?? ['--wal-segsize=1'],
  })
  const service = pgService(pg.path)
  const store = createMemoryStore()
  const identity = await makeIdentity(root)
  const config = pgbackrestSource.parse({
    driver: 'postgres-physical',
    connection: 'unused',
    repository: 'hot',
    host: 'db1',
    stanza: STANZA,
    pgbackrestConfig: configFile,
    barrier: true,
    ...(options.live && { dataDir: pg.path, service }),
    ...options.config,
  })
  const driver = openPhysicalSource(config, cluster.connection())
  let replicas = 0
  const scratches: string[] = []
  const prepare = async () => {
    await createStanza(configFile, STANZA)
    if (!options.keepTemplates) await dropTemplates(cluster)
  }
  await prepare().catch(async (error: unknown) => {
    await cluster.destroy()
    await rm(root, { recursive: true, force: true })
    throw error
  })
  return {
    root,
    cluster,
    config,
    configFile,
    driver,
    store,
    identity,
    artifacts: createArtifactSource({ store, identityFile: identity.file }),
    async take(id, kind, given = {}) {
      const attempt = given.attempt ?? 1
      const sink = createArtifactSink({
        store,
        prefix: `holdfast/v1/orders/${id}/data/`,
        attempt,
        recipients: [identity.recipient],
      })
      const context = { ...quiet(given.signal), ...(given.onProgress && { onProgress: given.onProgress }) }
      const startedAt = new Date().toISOString()
      const captured = await (given.driver ?? driver).backup(context, { id, kind, attempt }, sink)
      return manifestOf(id, kind, startedAt, captured)
    },
    scratch() {
      const scratch = join(root, `copy-${++replicas}`)
      scratches.push(scratch)
      return scratch
    },
    async destroy() {
      for (const scratch of scratches) await driver.destroy({ dir: scratch })
      if (options.live) await callService(service.stop)
      await cluster.destroy()
      await rm(root, { recursive: true, force: true, maxRetries: 5 })
    },
  }
}

/** Drops template0 and template1. Afterwards CREATE DATABASE needs `template postgres`. */
export async function dropTemplates(cluster: Cluster): Promise<void> {
  for (const name of ['template0', 'template1']) {
    await cluster.query(`alter database ${name} is_template false`)
    await cluster.query(`drop database ${name}`)
  }
}

type Captured = Awaited<ReturnType<PhysicalDriver['backup']>>

function manifestOf(id: string, kind: PointKind, createdAt: string, captured: Captured): Manifest {
  const { artifacts, reference, consistency, content, sizeBytes, storedBytes = 0, fileCount, warnings } = captured
  return {
    format: 'holdfast/v1',
    type: 'manifest',
    source: 'orders',
    id,
    driver: 'postgres-physical',
    kind,
    createdAt,
    completedAt: new Date().toISOString(),
    tags: [],
    holdfastVersion: 'test',
    sizeBytes,
    storedBytes,
    fileCount,
    artifacts,
    consistency,
    versions: {},
    encryption: { recipients: [] },
    parents: [],
    warnings,
    omissions: captured.omissions,
    workflowId: 'w',
    runId: 'r',
    ...(reference ? { reference } : {}),
    ...(content ? { content } : {}),
  }
}

/** Restores to a new instance, passes it to the callback, and destroys it. */
export async function withRestoredInstance<T>(
  source: PhysicalSource,
  manifest: Manifest,
  options: { to?: ReplayStopTarget; promote?: boolean; driver?: PhysicalDriver },
  look: (
    copy: Awaited<ReturnType<PhysicalDriver['restore']>>,
    rows: (sql: string) => Promise<Record<string, unknown>[]>,
  ) => Promise<T>,
): Promise<T> {
  const { driver = source.driver, ...restoring } = options
  const dir = source.scratch()
  try {
    const copy = await driver.restore(quiet(), manifest, source.artifacts, { dir, ...restoring })
    return await look(copy, (sql) =>
      withClient(
        copy.target.connection,
        {},
        async (client) => (await client.query(sql)).rows as Record<string, unknown>[],
      ),
    )
  } finally {
    await driver.destroy({ dir })
  }
}

/** Returns the pids of the pgBackRest processes that run `command` with this configuration file. */
export async function backrestPids(configFile: string, command: string): Promise<number[]> {
  const found: number[] = []
  // Synchronous: on a busy machine, an asynchronous scan took longer than the backup that it was looking for.
  for (const entry of readdirSync('/proc')) {
    if (!/^\d+$/.test(entry)) continue
    const words = commandLineOf(entry).split('\0')
    if (words[0]?.endsWith('pgbackrest') && words.includes(`--config=${configFile}`) && words.includes(command))
      found.push(Number(entry))
  }
  return found
}

/** Empty if the process has ended. */
function commandLineOf(pid: string): string {
  try {
    return readFileSync(`/proc/${pid}/cmdline`, 'utf8')
  } catch {
    return ''
  }
}

/**
 * Pauses the archiver, so that no backup can finish. Returns the function that resumes it; the end of the test does so
 * too.
 */
export async function pauseArchiver(source: PhysicalSource): Promise<() => void> {
  // First archive any segment left by an earlier test.
  await source.driver.pointInTime.switchWal()
  const [archiver] = await source.cluster.query(`select pid from pg_stat_activity where backend_type = 'archiver'`)
  const pid = Number(archiver?.pid)
  process.kill(pid, 'SIGSTOP')
  const resume = () => void process.kill(pid, 'SIGCONT')
  onTestFinished(resume)
  return resume
}
