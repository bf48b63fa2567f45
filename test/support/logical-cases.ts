/** Shared fixtures for logical backup tests: a cluster, a repository and helpers. Each test file opens its own. */
import { chmod, mkdir, mkdtemp, readdir, rm, symlink, writeFile } from 'node:fs/promises'
import { tmpdir } from 'node:os'
import { join } from 'node:path'
import { onTestFinished } from 'vitest'
import { type Cluster, type ClusterOptions, createCluster, POSTGRES_BIN } from '../../scripts/toolbox/postgres.ts'
import { logicalSource, type LogicalSourceConfig } from '../../src/config/schema.ts'
import type { DriverContext } from '../../src/core/progress.ts'
import type { Manifest } from '../../src/core/records/schemas.ts'
import type { DriverRestoreOptions } from '../../src/driver-kit/job.ts'
import { driver as logicalDriver } from '../../src/drivers/postgres-logical/driver.ts'
import type { Source } from '../../src/drivers/source.ts'
import { createArtifactSource } from '../../src/repository/stream/artifact-source.ts'
import {
  contextFor,
  nextRequest,
  openRepository,
  openTestSource,
  type Repository,
  takePoint,
} from '../conformance/driver.ts'
import { CACHED_INITDB_BIN } from './postgres-programs.ts'
import { withClient } from './session.ts'
import { FEW_ORDERS, fillShop } from './shop.ts'

export let cluster: Cluster
export let repository: Repository
/** The parent directory of restored instances. */
export let root: string

/** Starts a cluster, by default without user databases. */
export async function openLogicalCases(options: ClusterOptions = {}): Promise<void> {
  cluster = await createCluster({ ...options, settings: { autovacuum: 'off', ...options.settings } })
  repository = await openRepository()
  root = await mkdtemp(join(tmpdir(), 'holdfast-cases-'))
  await chmod(root, 0o755)
}

/** Like `openLogicalCases`, with the database `shop`. */
export async function openShopCases(): Promise<void> {
  await openLogicalCases()
  await createDatabase('shop')
  await fillShop(cluster, 'shop', FEW_ORDERS)
}

/** Creates a database and runs `sql` in it. FILE_COPY keeps the copied template out of the WAL. */
export async function createDatabase(name: string, sql?: string): Promise<void> {
  await cluster.query(`create database "${name}" strategy file_copy`)
  if (sql) await cluster.query(sql, name)
}

export async function closeLogicalCases(): Promise<void> {
  await cluster?.destroy()
  for (const dir of [repository?.dir, root]) if (dir) await rm(dir, { recursive: true, force: true })
}

export const configOf = (more: Partial<LogicalSourceConfig> = {}): LogicalSourceConfig =>
  logicalSource.parse({
    driver: 'postgres-logical',
    connection: '${env:UNUSED}',
    repository: 'hot',
    binDir: CACHED_INITDB_BIN,
    ...more,
  })

type Tuning = Pick<LogicalSourceConfig, 'lockWaitMs' | 'settleMs' | 'splitSizes' | 'minParallelBytes'>

/** Binds the logical driver to a database. */
export const openLogicalSource = (
  config: LogicalSourceConfig,
  connection: string,
  tuning: Tuning = {},
  source = 'orders',
): Source => openTestSource(logicalDriver, { ...config, ...tuning }, { connection, source })
export const driverOf = (
  more: Partial<LogicalSourceConfig> = {},
  connection = cluster.connection('shop'),
  tuning: Tuning = {},
) => openLogicalSource(configOf(more), connection, tuning)

/**
 * Returns the steps of a restore in place, with scratch directories in the temporary folder. `commit` uses the last
 * staged database.
 */
export function inPlaceOf(driver: Source, from: Repository = repository) {
  const steps = driver.inPlace as NonNullable<Source['inPlace']>
  const request = (manifest: Manifest, options?: DriverRestoreOptions, context: DriverContext = contextFor()) => {
    const dir = join(tmpdir(), `holdfast-in-place-${process.pid}`)
    onTestFinished(() => rm(dir, { recursive: true, force: true }))
    const artifacts = createArtifactSource({
      store: from.store,
      identityFile: from.identity.file,
      signal: context.signal,
    })
    return { context, manifest, artifacts, dir, options }
  }
  let staged: unknown
  return {
    fingerprint: (options?: DriverRestoreOptions) => steps.fingerprint(contextFor(), options),
    check: (manifest: Manifest, confirm: string, options?: DriverRestoreOptions) =>
      steps.check(request(manifest, options), confirm),
    preview: (manifest: Manifest, options?: DriverRestoreOptions) => steps.preview(request(manifest, options)),
    async stage(manifest: Manifest, options?: DriverRestoreOptions, context?: DriverContext) {
      const result = await steps.stage(request(manifest, options, context))
      staged = result.staged
      return result
    },
    commit: (manifest: Manifest, confirm: string, options?: DriverRestoreOptions) =>
      steps.commit(request(manifest, options), confirm, staged),
    rollback: (manifest: Manifest) => steps.rollback(request(manifest)),
  }
}
export type InPlaceSteps = ReturnType<typeof inPlaceOf>

/**
 * Runs all steps of a restore in place or to a server. Returns the limits that were known beforehand, and the warnings
 * and notes.
 */
export async function runInPlace(steps: InPlaceSteps, manifest: Manifest, options?: DriverRestoreOptions) {
  const confirm = await steps.fingerprint(options)
  const limits = (await steps.check(manifest, confirm, options)) ?? []
  const results = [await steps.stage(manifest, options), await steps.commit(manifest, confirm, options)]
  return {
    limits,
    warnings: results.flatMap(({ warnings = [] }) => warnings),
    notes: results.flatMap(({ notes = [] }) => notes),
  }
}

export const source = () => createArtifactSource({ store: repository.store, identityFile: repository.identity.file })
export const sessions = async () =>
  (await cluster.query("select query from pg_stat_activity where application_name like 'holdfast%'")).map(
    ({ query }) => query,
  )

export async function stored(id: string): Promise<string[]> {
  const keys: string[] = []
  for await (const { key } of repository.store.list(`holdfast/v1/orders/${id}/`))
    keys.push(key.slice(`holdfast/v1/orders/${id}/data/`.length))
  for await (const { key } of repository.store.pendingUploads(`holdfast/v1/orders/${id}/`))
    keys.push(`upload of ${key}`)
  return keys
}

/**
 * Returns a `binDir` whose pg_dump runs the shell command `first` beforehand, to simulate activity between the snapshot
 * and pg_dump's locks.
 */
export async function programsWith(first: string): Promise<string> {
  const binDir = join(root, 'bin')
  await mkdir(binDir)
  for (const name of await readdir(POSTGRES_BIN))
    if (name !== 'pg_dump') await symlink(join(POSTGRES_BIN, name), join(binDir, name))
  await writeFile(join(binDir, 'pg_dump'), `#!/bin/sh\n${first}\nexec ${POSTGRES_BIN}/pg_dump "$@"\n`, { mode: 0o755 })
  return binDir
}

/**
 * Restores a recovery point, verifies it in full unless `verify` is false, and runs the query `ask` in the restored
 * database.
 */
export async function restoreAndAsk(
  driver: Source,
  manifest: Manifest,
  ask = 'select 1 as one',
  { verify = true } = {},
) {
  const dir = join(root, manifest.id)
  try {
    const { target, warnings = [] } = await driver.restore(contextFor(), manifest, source(), { dir })
    const checks = verify ? await driver.verify(contextFor(), manifest, target, { depth: 'full', checks: [] }) : []
    const { rows } = await withClient(target.connection, {}, (client) => client.query<Record<string, unknown>>(ask))
    return { manifest, checks, warnings, rows, keys: await stored(manifest.id) }
  } finally {
    await driver.destroy({ dir })
  }
}

/** Takes a recovery point and passes it to `restoreAndAsk`. */
export async function roundTrip(driver: Source, ask?: string, options?: { verify: boolean }) {
  return restoreAndAsk(driver, await takePoint(driver, repository, nextRequest()), ask, options)
}
