/**
 * Reads and writes the record that a warm standby has in its own database: the recovery point of its rows, and the
 * parts of that recovery point that a promotion needs. So a promotion works without the repository.
 *
 * The administrator owns the record. The login of the load, which runs the source's code, can change only the ID of the
 * recovery point.
 */
import { Readable } from 'node:stream'
import { buffer } from 'node:stream/consumers'
import { zstdCompressSync, zstdDecompressSync } from 'node:zlib'
import type { PendingKey, StandbyDifference } from '../contract/warm-standby.ts'
import { errors } from '../core/errors.ts'
import type { Artifact, Manifest } from '../core/records/schemas.ts'
import type { Warning } from '../core/warnings.ts'
import { type Client, queryValue, queryColumn, queryRows, withClient } from '../postgres/connection/client.ts'
import { readLeadingContents } from '../postgres/backup/dump-toc.ts'
import { quoteIdentifier } from '../postgres/sql/quote.ts'
import type { ArtifactSource } from '../repository/stream/artifact-source.ts'
import { VALIDATIONS_PART } from '../postgres/dump/columns.ts'
import { TOC_ROLE } from '../postgres/dump/split-archive.ts'
import {
  type LoadJob,
  type LoadLogin,
  type LoadTarget,
  STANDBY_SCHEMA,
  withLoadSession,
} from '../postgres/load/load-job.ts'
import type { LoadProblem } from '../postgres/load/load-problems.ts'
import { findDatabaseOid } from '../postgres/restore/restore-target.ts'
import type { ReadablePoint } from '../postgres/dump/stored-rows.ts'
import { sqlPattern } from '../core/sql-lexer.ts'

export interface StandbyDetails {
  /**
   * A promotion first creates the remaining objects, and then assigns the owners. The rows change only in the phase
   * `standby`.
   */
  phase: 'standby' | 'creating' | 'handing-over'
  /** Set if the administrator loads the rows itself, instead of a temporary login. */
  ownLoginReason?: string
  /** When all rows were last compared with a manifest (ISO 8601). */
  comparedAt: string
  loadSeconds: number
  /** The time that the refresh of all materialized views took after the load. */
  viewSeconds: number
  /** The tables of the backup that the standby lacks, as the manifest names them. */
  missingTables: string[]
  /**
   * The constraints and indexes that the standby lacked after its load, by their labels. Absent in the record of an
   * earlier version.
   */
  missingDefinitions?: string[]
  /** The roles that the last update has compared with the backup. */
  comparedRoles?: string[]
  /** The differences that the last update has listed, for the preview of a promotion. */
  differences?: StandbyDifference[]
  /** The problems of the load, which explain differences from the backup. */
  problems: LoadProblem[]
  /** Warnings about the standby's missing parts, and the warnings of its promotion so far. */
  warnings: Warning[]
  /** Sentences about the roles that were created for the standby. */
  notes: string[]
  pendingKeys?: PendingKey[]
}

/** A database that has the record of a warm standby. */
export interface Standby {
  database: string
  oid: string
  details: StandbyDetails
  /** Can read only the table of contents, the settings, the roles and the validations. */
  point: ReadablePoint
  /** True if the standby has unlogged tables, and a crash of its server has emptied them. */
  hasLostRows: boolean
}

const STATE = `${STANDBY_SCHEMA}.state`
const FILES = `${STANDBY_SCHEMA}.files`
const CRASH_PROBE = `${STANDBY_SCHEMA}.crash_probe`
/** The table of key-index.ts, as SQL. It is created on first use. */
export const KEY_INDEX = `${STANDBY_SCHEMA}.key_index`
/** The tables of the record, as SQL. */
export const RECORD_TABLES = [STATE, FILES, CRASH_PROBE, KEY_INDEX]

const SAVED_ROLES = [TOC_ROLE, 'database', 'globals', 'settings', VALIDATIONS_PART]
/** A part's name is never empty. */
const MANIFEST_FILE = ''

/** Runs `use` in a session of the administrator, who owns the record. */
export const asAdmin = <T>(target: LoadTarget, use: (client: Client) => Promise<T>) =>
  withLoadSession({ ...target, login: undefined }, use)

/** Adds the record to a database that has the rows of `point`. */
export async function createRecord(
  load: LoadJob & { login: LoadLogin },
  point: ReadablePoint,
  details: StandbyDetails,
): Promise<void> {
  const role = quoteIdentifier(load.login.role)
  await asAdmin(load, async (client) => {
    await client.query(`create schema ${STANDBY_SCHEMA}; create table ${STATE} (recovery_point text not null, details json not null);
      create table ${FILES} (recovery_point text, part text, content bytea not null, primary key (recovery_point, part));
      create unlogged table ${CRASH_PROBE} as select true as is_intact;
      grant usage on schema ${STANDBY_SCHEMA} to ${role}; grant select, update (recovery_point) on ${STATE} to ${role}`)
    await client.query(`insert into ${STATE} values ($1, $2)`, [point.manifest.id, details])
  })
  await savePoint(load, point)
}

const PASSWORD_CLAUSE = sqlPattern(/ PASSWORD <string>/g)

/** Stores the files of a recovery point in the record. Call it before the rows change to that recovery point. */
export async function savePoint(target: LoadTarget, { manifest, artifacts }: ReadablePoint): Promise<void> {
  const read = async (artifact: Artifact): Promise<Buffer> => {
    const stream = await artifacts.read(artifact)
    if (artifact.role === 'database') return (await readLeadingContents(stream)) ?? Buffer.alloc(0)
    const content = await buffer(stream)
    // The roles exist by now, and their password hashes must not be stored in a table.
    return artifact.role === 'globals' ? Buffer.from(content.toString().replace(PASSWORD_CLAUSE, '')) : content
  }
  const files: [string, Buffer][] = [[MANIFEST_FILE, Buffer.from(JSON.stringify(manifest))]]
  for (const artifact of manifest.artifacts)
    if (SAVED_ROLES.includes(artifact.role)) files.push([artifact.part, await read(artifact)])

  await asAdmin(target, async (client) => {
    const sql = `insert into ${FILES} values ($1, $2, $3) on conflict (recovery_point, part) do update set content = excluded.content`
    for (const [part, content] of files) await client.query(sql, [manifest.id, part, zstdCompressSync(content)])
  })
}

/** Deletes the files of the recovery points that the standby does not have. */
export async function removeOtherPoints(target: LoadTarget): Promise<void> {
  await asAdmin(target, (client) =>
    client.query(`delete from ${FILES} where recovery_point <> (select recovery_point from ${STATE})`),
  )
}

/**
 * Records a new recovery point in the transaction that changes the rows. Its row lock keeps other writers out until the
 * commit.
 *
 * @throws STORE_CONFLICT if the standby no longer has the recovery point `from`, or its promotion has begun.
 */
export async function recordPoint(client: Client, from: string, to: string): Promise<void> {
  const sql = `update ${STATE} set recovery_point = $2 where recovery_point = $1 and details ->> 'phase' = 'standby'`
  if ((await client.query(sql, [from, to])).rowCount === 1) return
  throw errors.storeConflict(`Cannot apply ${to}: another run has changed the warm standby`, {
    next: 'start the run again',
    retryable: true,
  })
}

/** Changes some details of the standby, in its database and in `standby`. */
export async function updateDetails(
  target: LoadTarget,
  standby: Standby,
  changes: Partial<StandbyDetails>,
): Promise<void> {
  standby.details = { ...standby.details, ...changes }
  await asAdmin(target, (client) => client.query(`update ${STATE} set details = $1`, [standby.details]))
}

/**
 * Another role could forge a record, so its schema must belong to the administrator, or to a role whose rights that one
 * has anyway.
 */
const HAS_RECORD_SQL = `select count(*) > 0 from pg_namespace where nspname = '${STANDBY_SCHEMA}'
  and (pg_get_userbyid(nspowner) = session_user or current_setting('is_superuser') = 'off' and pg_has_role(nspowner, 'usage'))`

/**
 * Reads the record of a database. Returns undefined if the database is missing, or has no record that can be trusted.
 */
export async function readStandby({ connection, signal }: Pick<LoadTarget, 'connection' | 'signal'>, database: string) {
  const oid = await findDatabaseOid(connection, database)
  if (oid === undefined) return undefined
  return withClient(connection, { database, signal }, async (client): Promise<Standby | undefined> => {
    if (!(await queryValue<boolean>(client, HAS_RECORD_SQL))) return undefined
    const rows = await queryRows<{ details: StandbyDetails; part: string; content: Buffer; hasCrashed: boolean }>(
      client,
      `select details, part, content, not exists (table ${CRASH_PROBE}) as "hasCrashed" from ${STATE} join ${FILES} using (recovery_point)`,
    )
    const files = new Map(rows.map(({ part, content }) => [part, content]))
    const [first] = rows
    if (!first || !files.has(MANIFEST_FILE)) return undefined

    const read = (part: string) => zstdDecompressSync(files.get(part) as Buffer)
    const manifest: Manifest = JSON.parse(read(MANIFEST_FILE).toString())
    const refuse = () => Promise.reject(new Error('the record of a warm standby has no rows'))
    const artifacts: ArtifactSource = {
      read: async ({ part }) => (files.has(part) ? Readable.from([read(part)]) : refuse()),
      feed: refuse,
      toFile: refuse,
      decodeInto: refuse,
    }
    const unlogged = first.hasCrashed ? await queryColumn(client, UNLOGGED_TABLES_SQL) : []
    return { database, oid, details: first.details, point: { manifest, artifacts }, hasLostRows: unlogged.length > 0 }
  })
}

const UNLOGGED_TABLES_SQL = `select oid from pg_class where relkind = 'r' and relpersistence = 'u' and oid <> '${CRASH_PROBE}'::regclass`
