/** Restores a database in place: loads a staging database on the same server, verifies it, then swaps the database names. */
import { mkdir, rm, statfs } from 'node:fs/promises'
import { tmpdir } from 'node:os'
import { join } from 'node:path'
import { requireConfirmed } from '../common/confirm.ts'
import type { LogicalSourceConfig } from './config.ts'
import { HoldfastError } from '../../core/errors.ts'
import { stamp } from '../../core/ids.ts'
import type { Manifest } from '../../core/records.ts'
import { orCancelled } from '../common/cancelled.ts'
import { markAsUsed, removeForgotten } from '../common/forgotten.ts'
import type { ArtifactSource, DriverContext, LiveRestore, RestoreChoice, Swapped } from '../driver.ts'
import { type Client, describeConnection, withClient, withDatabase } from '../postgres-common/connect.ts'
import { identifier, within63 } from '../postgres-common/sql.ts'
import { recordedIn } from './facts.ts'
import { loadDatabase, loadRoles } from './load.ts'
import { cronLeftOut, hasCron, isOfCron } from './pg-cron.ts'
import { piecesOf } from './pieces.ts'
import { type ReadySource, readyToLoad } from './programs.ts'
import { copyProperties, copySettings, copyTablespace, dropDatabase } from './properties.ts'
import { MISSING, NOT_VALID } from './second-pass.ts'
import { requireServerSpace } from '../postgres-common/server-space.ts'
import { dropSlots, replicationEffects, stoppedSubscriptions } from './slots.ts'
import { swapNames } from './swap.ts'
import { contentAssertions } from './verify.ts'
import { lackingIn } from './views.ts'

/** Hook with which another driver modifies the staging database, after it is verified and before the swap. */
export type Finish = (connection: string, manifest: Manifest, choice: RestoreChoice) => Promise<void>

/**
 * Creates the in-place restore steps for the database of `connection`. The connection must be a superuser's, to the primary. The replaced
 * database is kept under another name.
 */
export function createLive(config: LogicalSourceConfig, connection: string, finish: Finish = async () => {}): LiveRestore {
  return {
    fingerprint: () => fingerprintOf(connection),
    async check(manifest, confirm) {
      requireWhole(manifest)
      await withClient(connection, {}, async (client) => {
        await requireFit(client, connection, manifest.source)
        await requireServerSpace(client, recordedIn(manifest).database.bytes)
      })
      await requireWorkerSpace(config, manifest)
      // Check the confirmation last. Its error prints the command to run, which must not then fail another check.
      await requireDatabase(connection, manifest, confirm)
    },
    restoreAside: (context, manifest, source, place) =>
      restoreAside({ config, connection, finish: (made) => finish(made, manifest, place?.choice ?? {}) }, context, manifest, source),
    swap: (manifest, confirm, oid) => swap(connection, manifest, confirm, oid),
    async removeAside(manifest) {
      const { name, maintenance } = await liveDatabase(connection)
      await withClient(connection, { database: maintenance }, (client) => dropDatabase(client, asideName(name, manifest)))
    },
  }
}

/** Returns `<system identifier>/<database>/<oid>`, which uniquely identifies the database. */
export async function fingerprintOf(connection: string): Promise<string> {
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
export async function requireDatabase(connection: string, manifest: Manifest, confirm: string, { isWhole = true } = {}): Promise<void> {
  const target = `the live database ${describeConnection(connection)} has`
  const effects = isWhole ? ['it loses all writes since the backup', ...(await withClient(connection, {}, replicationEffects))] : []
  if (isWhole && hasCron(manifest)) effects.push('pg_cron is left out, so its jobs stop until you restore them')
  const meaning = `this is the database to replace${effects.length > 0 ? ` (${effects.join('; ')})` : ''}`
  requireConfirmed(manifest, confirm, { fingerprint: await fingerprintOf(connection), target, meaning })
}

/** Rejects partial backups, because replacing the database with one would lose all other data. */
function requireWhole(manifest: Manifest): void {
  const { schemas, tables, excludeTables } = recordedIn(manifest).selection
  const rows =
    piecesOf(manifest) !== undefined ||
    manifest.artifacts.some(({ role }) => ['database', 'directory-entry', 'data', 'plain'].includes(role))
  if (rows && !schemas?.length && !tables?.length && !excludeTables?.length) return
  const object = `${manifest.source}/${manifest.id}`
  throw new HoldfastError(
    'SOURCE_UNFIT',
    `Cannot restore ${object} in place: it has only ${rows ? 'a selection of tables' : 'definitions'}, so the rest of the database would be lost`,
    { object, next: `restore to a new instance, and copy back what you need: holdfast restore ${manifest.source} ${manifest.id}` },
  )
}

async function requireFit(client: Client, connection: string, source: string): Promise<void> {
  const {
    rows: [is],
  } = await client.query<{ superuser: boolean; replica: boolean }>(
    `select current_setting('is_superuser') = 'on' as superuser, pg_is_in_recovery() as replica`,
  )
  const object = describeConnection(connection)
  if (is?.replica)
    throw new HoldfastError('SOURCE_UNFIT', `Cannot restore ${object} in place: it is a replica`, {
      object,
      next: 'connect the source to the primary',
    })
  if (!is?.superuser)
    throw new HoldfastError(
      'SOURCE_UNFIT',
      `Cannot restore ${object} in place: its role is not a superuser, and could not give the tables back to their owners`,
      {
        object,
        next: `put a superuser into sources.${source}.connection, restart the worker (or holdfast dev, then holdfast apply), and repeat this command; or restore to a new instance: holdfast restore ${source}`,
      },
    )
}

async function restoreAside(
  { config, connection, finish }: { config: LogicalSourceConfig; connection: string; finish(made: string): Promise<void> },
  context: DriverContext,
  manifest: Manifest,
  source: ArtifactSource,
): Promise<{ database: string; oid: string; bytes: number; warnings?: string[] }> {
  const { name, maintenance } = await liveDatabase(connection)
  const database = asideName(name, manifest)
  const server = withDatabase(connection, maintenance)
  const root = config.scratchDir ?? tmpdir()
  await removeForgotten(root, 'holdfast-load-')
  const dir = join(root, `holdfast-load-${manifest.source}-${manifest.id}`)
  const ready = await readyToLoad(config, connection, manifest)
  let made: string | undefined
  await rm(dir, { recursive: true, force: true })
  await mkdir(dir, { recursive: true, mode: 0o700 })
  const done = markAsUsed(dir)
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
      ...(hasCron(manifest) && { leaveOut: isOfCron }),
    }
    const roles = await loadRoles(load, context, { keepExisting: true })
    const onMade = async () => {
      made = await oidOf(server, database)
      await withClient(server, {}, async (client) => {
        await copyTablespace(client, name, database)
        // Retried statements and materialized views need the search path. Other settings could break the load, so they are copied
        // afterwards.
        await copySettings(client, name, database, 'search_path')
      })
    }
    const lacking = [...roles, ...(await loadDatabase(load, context, onMade))]
    await withClient(server, {}, (client) => copyProperties(client, name, database))
    await requireEqual(ready, context, manifest, { connection: withDatabase(connection, database), database, lacking })
    await finish(withDatabase(connection, database))
    if (made === undefined || made !== (await oidOf(server, database))) throw madeAgain(database)
    const warnings = [...roles, ...(hasCron(manifest) ? [cronLeftOut(manifest)] : [])]
    return {
      database,
      oid: made,
      ...(warnings.length > 0 && { warnings }),
      bytes: await withClient(server, {}, async (client) =>
        Number((await client.query<{ bytes: string }>('select pg_database_size($1)::text as bytes', [database])).rows[0]?.bytes),
      ),
    }
  } catch (error) {
    // The live database is unchanged. Drop the staging database, unless a later attempt has recreated it under the same name.
    if (made !== undefined && made === (await oidOf(server, database)))
      await withClient(server, {}, (client) => dropDatabase(client, database))
    throw orCancelled(error, context.signal, `the restore into ${database}`, database)
  } finally {
    done()
    await rm(dir, { recursive: true, force: true })
  }
}

async function oidOf(server: string, database: string): Promise<string | undefined> {
  return withClient(
    server,
    {},
    async (client) =>
      (await client.query<{ oid: string }>('select oid::text as oid from pg_database where datname = $1', [database])).rows[0]?.oid,
  )
}

async function requireEqual(
  config: ReadySource,
  context: DriverContext,
  manifest: Manifest,
  { connection, database, lacking }: { connection: string; database: string; lacking: readonly string[] },
): Promise<void> {
  const assertions = await contentAssertions(config, context, manifest, { kind: 'live', dir: '', connection, database }, 'full')
  // All definitions share one hash. Accept a mismatch only if no object is missing and there is a known cause: omitted pg_cron or a NOT
  // VALID constraint.
  const isComplete = !lacking.some((warning) => MISSING.test(warning))
  const mayDiffer = isComplete && (hasCron(manifest) || lacking.some((warning) => NOT_VALID.test(warning)))
  const isExpected = (name: string) => (name === 'definitions' ? mayDiffer : hasCron(manifest) && /^(?:table|sequence) cron\./.test(name))
  const red = assertions.filter(({ ok, name }) => !ok && !isExpected(name))
  if (red.length === 0) return
  throw new HoldfastError(
    'VERIFY_FAILED',
    `Cannot put ${manifest.source}/${manifest.id} in place, because it does not come back whole on this server: ${[
      ...lacking,
      ...red.map(({ name, expected, actual }) => `${name}: expected ${expected}, found ${actual}`),
    ]
      .slice(0, 5)
      .join('; ')}`,
    {
      object: `${manifest.source}/${manifest.id}`,
      next: `mend what is named, or restore to a new instance, and copy back what you need: holdfast restore ${manifest.source} ${manifest.id}`,
    },
  )
}

async function swap(connection: string, manifest: Manifest, confirm: string, oid?: string): Promise<Swapped> {
  const { name, maintenance } = await liveDatabase(connection)
  const ended = async (keptAs: string, lacked: readonly string[] = []): Promise<Swapped> => {
    const warnings = (await withClient(connection, {}, lackingIn)).filter((what) => !lacked.includes(what))
    const notes = await withClient(connection, { database: maintenance }, async (client) => [
      keptNote(keptAs),
      ...(await dropSlots(client, keptAs, name)),
      ...(await stoppedSubscriptions(client, keptAs, name)),
    ])
    return { database: name, keptAs, notes, ...(warnings.length > 0 && { warnings }) }
  }
  const keptAs = await keptUnder(connection, maintenance, confirm, name)
  if (keptAs) return ended(keptAs)
  await requireDatabase(connection, manifest, confirm)
  const aside = asideName(name, manifest)
  const kept = within63(name, `_pre_restore_${stamp(new Date()).slice(0, 15).replace('T', '_')}`)
  await withClient(connection, { database: maintenance }, async (client) => {
    const { rows } = await client.query<{ oid: string }>('select oid::text as oid from pg_database where datname = $1', [aside])
    if (rows[0] && oid !== undefined && rows[0].oid !== oid) throw madeAgain(aside)
    if (!rows[0])
      throw new HoldfastError('NOT_FOUND', `Cannot put the restored database in place: ${aside} is missing`, {
        object: aside,
        next: 'start the restore again',
      })
  })
  const lacked = await withClient(connection, {}, lackingIn)
  await swapNames({ connection, maintenance, live: name, aside, kept, ...(oid !== undefined && { oid }) })
  return ended(kept, lacked)
}

const keptNote = (name: string): string =>
  `the old database is kept with all writes since the backup, and refuses connections. To look at it: alter database ${identifier(name)} allow_connections true; to delete it: drop database ${identifier(name)}`

function madeAgain(database: string): HoldfastError {
  return new HoldfastError('STORE_CONFLICT', `Cannot continue with ${database}: another attempt of this restore replaced it`, {
    object: database,
    next: 'start the restore again',
  })
}

/** Detects a swap by an earlier attempt. Returns the new name of the confirmed database if it has already been renamed. */
async function keptUnder(connection: string, maintenance: string, confirm: string, name: string): Promise<string | undefined> {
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
async function liveDatabase(connection: string): Promise<{ name: string; maintenance: string }> {
  const name = await withClient(
    connection,
    {},
    async (client) => (await client.query<{ name: string }>('select current_database()::text as name')).rows[0]?.name ?? '',
  )
  return { name, maintenance: name === 'postgres' ? 'template1' : 'postgres' }
}

function asideName(name: string, manifest: Manifest): string {
  return within63(name, `_restore_${manifest.id}`)
}

async function requireWorkerSpace(config: LogicalSourceConfig, manifest: Manifest): Promise<void> {
  const folder = config.scratchDir ?? tmpdir()
  const { bavail, bsize } = await statfs(folder)
  if (bavail * bsize < manifest.sizeBytes)
    throw new HoldfastError(
      'SPACE_SHORT',
      `Cannot restore: ${folder} on the worker has ${bavail * bsize} bytes free, and the dump needs up to ${manifest.sizeBytes}`,
      { object: folder },
    )
}
