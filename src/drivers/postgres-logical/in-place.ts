/** Restores a database in place: loads a staging database on the same server, verifies it, then swaps the database names. */
import { mkdir, rm, statfs } from 'node:fs/promises'
import { tmpdir } from 'node:os'
import { join } from 'node:path'
import { requireConfirmed } from '../kit/confirm.ts'
import type { LogicalSourceConfig } from './config.ts'
import { errors, type HoldfastError } from '../../core/errors.ts'
import { formatKeyTimestamp } from '../../core/ids.ts'
import type { Manifest } from '../../core/records.ts'
import { orCancelled } from '../kit/cancelled.ts'
import { keepDirAlive, removeAbandonedDirs } from '../kit/scratch-dir.ts'
import type { InPlaceCommitResult } from '../driver.ts'
import type { InPlaceRestore } from '../legacy.ts'
import type { DriverRestoreOptions } from '../job.ts'
import type { ArtifactSource } from '../../repository/stream/artifact-source.ts'
import type { DriverContext } from '../../core/progress.ts'
import { type Client, describeConnection, withClient, withDatabase } from '../../postgres/client.ts'
import { quoteIdentifier, appendIdentifierSuffix } from '../../postgres/sql.ts'
import { readRecordedSource } from './database-info.ts'
import { loadDatabase, loadRoles } from './load/load.ts'
import { cronOmittedWarning, hasCron, isCronEntry } from './pg-cron.ts'
import { findSplitArchive } from './dump/split-archive.ts'
import { type ResolvedLogicalConfig, resolveLoadPrograms } from './programs.ts'
import {
  copyDatabaseProperties,
  copyDatabaseSettings,
  copyTablespace,
  describeReplicationEffects,
  describeStoppedSubscriptions,
  dropDatabase,
  dropSlots,
  swapDatabaseNames,
} from './database-swap.ts'
import { MISSING_WARNING, NOT_VALID_WARNING } from './load/retry-failed.ts'
import { requireServerSpace } from '../../postgres/server-space.ts'
import { checkContent } from './verify.ts'
import { listIncompleteObjects } from './load/materialized-views.ts'

/** Hook with which another driver modifies the staging database, after it is verified and before the swap. */
export type StagingHook = (connection: string, manifest: Manifest, choice: DriverRestoreOptions) => Promise<void>

/**
 * Creates the in-place restore steps for the database of `connection`. The connection must be a superuser's, to the primary. The replaced
 * database is kept under another name.
 */
export function createLogicalInPlaceRestore(
  config: LogicalSourceConfig,
  connection: string,
  finish: StagingHook = async () => {},
): InPlaceRestore {
  return {
    fingerprint: () => readDatabaseFingerprint(connection),
    async check(manifest, confirm) {
      requireFullBackup(manifest)
      await withClient(connection, {}, async (client) => {
        await requirePrimarySuperuser(client, connection, manifest.source)
        await requireServerSpace(client, readRecordedSource(manifest).database.bytes)
      })
      await requireWorkerSpace(config, manifest)
      // Check the confirmation last. Its error prints the command to run, which must not then fail another check.
      await requireConfirmedDatabase(connection, manifest, confirm)
    },
    stage: (context, manifest, source, place) =>
      stageDatabase({ config, connection, finish: (made) => finish(made, manifest, place?.choice ?? {}) }, context, manifest, source),
    commit: (manifest, confirm, stagedId) => commitStagingDatabase(connection, manifest, confirm, stagedId),
    async rollback(manifest) {
      const { name, maintenance } = await readDatabaseNames(connection)
      await withClient(connection, { database: maintenance }, (client) => dropDatabase(client, stagingDatabaseName(name, manifest)))
    },
  }
}

/** Returns `<system identifier>/<database>/<oid>`, which uniquely identifies the database. */
export async function readDatabaseFingerprint(connection: string): Promise<string> {
  return withClient(connection, {}, async (client) => {
    const { rows } = await client.query<{ fingerprint: string }>(
      `select (select system_identifier from pg_control_system()) || '/' || datname || '/' || oid as fingerprint from pg_database where datname = current_database()`,
    )
    return rows[0]?.fingerprint ?? ''
  })
}

/**
 * Checks that `confirm` is the fingerprint of the live database. Pass `isWhole: false` for a partial restore, which does not affect
 * replication or extensions.
 *
 * @throws CONFIRM_MISMATCH if it is not. The error has the correct command and describes the effects of the restore.
 */
export async function requireConfirmedDatabase(
  connection: string,
  manifest: Manifest,
  confirm: string,
  { isWhole = true } = {},
): Promise<void> {
  const target = `the live database ${describeConnection(connection)}`
  const effects = isWhole ? ['it loses all writes since the backup', ...(await withClient(connection, {}, describeReplicationEffects))] : []
  if (isWhole && hasCron(manifest)) effects.push('pg_cron is left out, so its jobs stop until you restore them')
  const meaning = `this is the database to replace${effects.length > 0 ? ` (${effects.join('; ')})` : ''}`
  requireConfirmed(manifest, confirm, { fingerprint: await readDatabaseFingerprint(connection), name: target, meaning })
}

/** Rejects partial backups, because replacing the database with one would lose all other data. */
function requireFullBackup(manifest: Manifest): void {
  const { schemas, tables, excludeTables } = readRecordedSource(manifest).selection
  const rows =
    findSplitArchive(manifest) !== undefined ||
    manifest.artifacts.some(({ role }) => ['database', 'directory-entry', 'data', 'plain'].includes(role))
  if (rows && !schemas?.length && !tables?.length && !excludeTables?.length) return
  const object = `${manifest.source}/${manifest.id}`
  throw errors.sourceUnfit(
    `Cannot restore ${object} in place: it has only ${rows ? 'a selection of tables' : 'definitions'}, so the rest of the database would be lost`,
    { object, next: `restore to a new instance, and copy back what you need: holdfast restore ${manifest.source} ${manifest.id}` },
  )
}

async function requirePrimarySuperuser(client: Client, connection: string, source: string): Promise<void> {
  const {
    rows: [session],
  } = await client.query<{ superuser: boolean; replica: boolean }>(
    `select current_setting('is_superuser') = 'on' as superuser, pg_is_in_recovery() as replica`,
  )
  const object = describeConnection(connection)
  if (session?.replica)
    throw errors.sourceUnfit(`Cannot restore ${object} in place: it is a replica`, { object, next: 'connect the source to the primary' })
  if (!session?.superuser)
    throw errors.sourceUnfit(
      `Cannot restore ${object} in place: its role is not a superuser, and could not give the tables back to their owners`,
      {
        object,
        next: `put a superuser into sources.${source}.connection, restart the worker (or holdfast dev, then holdfast apply), and repeat this command; or restore to a new instance: holdfast restore ${source}`,
      },
    )
}

async function stageDatabase(
  { config, connection, finish }: { config: LogicalSourceConfig; connection: string; finish(made: string): Promise<void> },
  context: DriverContext,
  manifest: Manifest,
  source: ArtifactSource,
): Promise<{ database: string; stagedId: string; bytes: number; warnings?: string[] }> {
  const { name, maintenance } = await readDatabaseNames(connection)
  const database = stagingDatabaseName(name, manifest)
  const server = withDatabase(connection, maintenance)
  const root = config.scratchDir ?? tmpdir()
  await removeAbandonedDirs(root, 'holdfast-load-')
  const dir = join(root, `holdfast-load-${manifest.source}-${manifest.id}`)
  const ready = await resolveLoadPrograms(config, connection, manifest)
  let stagingOid: string | undefined
  await rm(dir, { recursive: true, force: true })
  await mkdir(dir, { recursive: true, mode: 0o700 })
  const done = keepDirAlive(dir)
  try {
    await withClient(server, {}, (client) => dropDatabase(client, database))
    const load = {
      config: ready,
      manifest,
      source,
      connection: server,
      database,
      dir,
      jobs: config.jobs,
      ...(hasCron(manifest) && { leaveOut: isCronEntry }),
    }
    const roles = await loadRoles(load, context, { keepExisting: true })
    const onCreated = async () => {
      stagingOid = await findDatabaseOid(server, database)
      await withClient(server, {}, async (client) => {
        await copyTablespace(client, name, database)
        // Retried statements and materialized views need the search path. Other settings could break the load, so they are copied
        // afterwards.
        await copyDatabaseSettings(client, name, database, 'search_path')
      })
    }
    const loadWarnings = [...roles, ...(await loadDatabase(load, context, onCreated))]
    await withClient(server, {}, (client) => copyDatabaseProperties(client, name, database))
    await verifyStagingDatabase(ready, context, manifest, {
      connection: withDatabase(connection, database),
      database,
      lacking: loadWarnings,
    })
    await finish(withDatabase(connection, database))
    if (stagingOid === undefined || stagingOid !== (await findDatabaseOid(server, database))) throw stagingReplacedError(database)
    const warnings = [...roles, ...(hasCron(manifest) ? [cronOmittedWarning(manifest)] : [])]
    return {
      database,
      stagedId: stagingOid,
      ...(warnings.length > 0 && { warnings }),
      bytes: await withClient(server, {}, async (client) =>
        Number((await client.query<{ bytes: string }>('select pg_database_size($1)::text as bytes', [database])).rows[0]?.bytes),
      ),
    }
  } catch (error) {
    // The live database is unchanged. Drop the staging database, unless a later attempt has recreated it under the same name.
    if (stagingOid !== undefined && stagingOid === (await findDatabaseOid(server, database)))
      await withClient(server, {}, (client) => dropDatabase(client, database))
    throw orCancelled(error, context.signal, `the restore into ${database}`, database)
  } finally {
    done()
    await rm(dir, { recursive: true, force: true })
  }
}

async function findDatabaseOid(server: string, database: string): Promise<string | undefined> {
  return withClient(
    server,
    {},
    async (client) =>
      (await client.query<{ oid: string }>('select oid::text as oid from pg_database where datname = $1', [database])).rows[0]?.oid,
  )
}

async function verifyStagingDatabase(
  config: ResolvedLogicalConfig,
  context: DriverContext,
  manifest: Manifest,
  { connection, database, lacking }: { connection: string; database: string; lacking: readonly string[] },
): Promise<void> {
  const checks = await checkContent(config, context, manifest, { kind: 'in-place', dir: '', connection, database }, 'full')
  // All definitions share one hash. Accept a mismatch only if no object is missing and there is a known cause: omitted pg_cron or a NOT
  // VALID constraint.
  const isComplete = !lacking.some((warning) => MISSING_WARNING.test(warning))
  const mayDiffer = isComplete && (hasCron(manifest) || lacking.some((warning) => NOT_VALID_WARNING.test(warning)))
  const isExpected = (name: string) => (name === 'definitions' ? mayDiffer : hasCron(manifest) && /^(?:table|sequence) cron\./.test(name))
  const failed = checks.filter(({ ok, name }) => !ok && !isExpected(name))
  if (failed.length === 0) return
  throw errors.verifyFailed(
    `Cannot put ${manifest.source}/${manifest.id} in place, because it does not come back whole on this server: ${[
      ...lacking,
      ...failed.map(({ name, expected, actual }) => `${name}: expected ${expected}, found ${actual}`),
    ]
      .slice(0, 5)
      .join('; ')}`,
    {
      object: `${manifest.source}/${manifest.id}`,
      next: `mend what is named, or restore to a new instance, and copy back what you need: holdfast restore ${manifest.source} ${manifest.id}`,
    },
  )
}

async function commitStagingDatabase(
  connection: string,
  manifest: Manifest,
  confirm: string,
  stagedId?: string,
): Promise<InPlaceCommitResult> {
  const { name, maintenance } = await readDatabaseNames(connection)
  const finishCommit = async (keptAs: string, previousProblems: readonly string[] = []): Promise<InPlaceCommitResult> => {
    const warnings = (await withClient(connection, {}, listIncompleteObjects)).filter((what) => !previousProblems.includes(what))
    const notes = await withClient(connection, { database: maintenance }, async (client) => [
      describeKeptDatabase(keptAs),
      ...(await dropSlots(client, keptAs, name)),
      ...(await describeStoppedSubscriptions(client, keptAs, name)),
    ])
    return { database: name, keptAs, notes, ...(warnings.length > 0 && { warnings }) }
  }
  const keptAs = await findKeptDatabase(connection, maintenance, confirm, name)
  if (keptAs) return finishCommit(keptAs)
  await requireConfirmedDatabase(connection, manifest, confirm)
  const staging = stagingDatabaseName(name, manifest)
  const kept = appendIdentifierSuffix(name, `_pre_restore_${formatKeyTimestamp(new Date()).slice(0, 15).replace('T', '_')}`)
  await withClient(connection, { database: maintenance }, async (client) => {
    const { rows } = await client.query<{ oid: string }>('select oid::text as oid from pg_database where datname = $1', [staging])
    if (rows[0] && stagedId !== undefined && rows[0].oid !== stagedId) throw stagingReplacedError(staging)
    if (!rows[0])
      throw errors.notFound(`Cannot put the restored database in place: ${staging} is missing`, {
        object: staging,
        next: 'start the restore again',
      })
  })
  const previousProblems = await withClient(connection, {}, listIncompleteObjects)
  await swapDatabaseNames({ connection, maintenance, live: name, aside: staging, kept, ...(stagedId !== undefined && { oid: stagedId }) })
  return finishCommit(kept, previousProblems)
}

const describeKeptDatabase = (name: string): string =>
  `the old database is kept with all writes since the backup, and refuses connections. To look at it: alter database ${quoteIdentifier(name)} allow_connections true; to delete it: drop database ${quoteIdentifier(name)}`

function stagingReplacedError(database: string): HoldfastError {
  return errors.storeConflict(`Cannot continue with ${database}: another attempt of this restore replaced it`, {
    object: database,
    next: 'start the restore again',
  })
}

/** Detects a swap by an earlier attempt. Returns the new name of the confirmed database if it has already been renamed. */
async function findKeptDatabase(connection: string, maintenance: string, confirm: string, name: string): Promise<string | undefined> {
  return withClient(connection, { database: maintenance }, async (client) => {
    const { rows } = await client.query<{ kept: string }>(
      `select datname::text as kept from pg_database
       where (select system_identifier from pg_control_system()) || '/' || $2 || '/' || oid = $1 and datname <> $2 and datname ~ '_pre_restore_[0-9_]+$'`,
      [confirm, name],
    )
    return rows[0]?.kept
  })
}

/** Returns the name of the live database, and a maintenance database to connect to during the rename. */
async function readDatabaseNames(connection: string): Promise<{ name: string; maintenance: string }> {
  const name = await withClient(
    connection,
    {},
    async (client) => (await client.query<{ name: string }>('select current_database()::text as name')).rows[0]?.name ?? '',
  )
  return { name, maintenance: name === 'postgres' ? 'template1' : 'postgres' }
}

function stagingDatabaseName(name: string, manifest: Manifest): string {
  return appendIdentifierSuffix(name, `_restore_${manifest.id}`)
}

async function requireWorkerSpace(config: LogicalSourceConfig, manifest: Manifest): Promise<void> {
  const folder = config.scratchDir ?? tmpdir()
  const { bavail, bsize } = await statfs(folder)
  if (bavail * bsize < manifest.sizeBytes)
    throw errors.spaceShort(
      `Cannot restore: ${folder} on the worker has ${bavail * bsize} bytes free, and the dump needs up to ${manifest.sizeBytes}`,
      { object: folder },
    )
}
