/** Loads a recovery point into a running server: creates the roles and the database, downloads the dump and restores it. */
import { mkdir } from 'node:fs/promises'
import { basename, join } from 'node:path'
import { errors } from '../../../core/errors.ts'
import type { Artifact, Manifest } from '../../../core/records.ts'
import { run } from '../../../process/run.ts'
import type { ArtifactSource } from '../../../repository/stream/artifact-source.ts'
import type { DriverContext } from '../../../core/progress.ts'
import { withClient } from '../../../postgres/client.ts'
import { psqlEnvironment } from '../../../postgres/session.ts'
import { quoteIdentifier } from '../../../postgres/sql.ts'
import type { TocEntry } from '../../../postgres/dump-toc.ts'
import { findSplitArchive, assembleArchive } from '../dump/split-archive.ts'
import { createDatabaseSql, readRecordedSource } from '../database-info.ts'
import { FREEZE_BYTES } from './large-tables.ts'
import { type ArchiveLoadOptions, findDataEntryIds, type LocalArchive, restoreContents, runRestorePass } from './load-archive.ts'
import { loadScript } from './load-script.ts'
import { refreshViews, prepareArchive } from './materialized-views.ts'

export interface DatabaseLoadOptions extends ArchiveLoadOptions {
  source: ArtifactSource
}

/**
 * Creates missing roles and returns a warning for each failure. With `keepExisting`, existing roles are not altered. With `tablespaces`,
 * which is meant for isolated instances, tablespaces are created too, because the database may refer to them.
 */
export async function loadRoles(
  { config, manifest, source, connection }: DatabaseLoadOptions,
  { signal }: DriverContext,
  { keepExisting = false, tablespaces = false } = {},
): Promise<string[]> {
  const artifact = manifest.artifacts.find(({ role }) => role === 'globals')
  if (artifact)
    return restoreGlobals({
      artifact,
      source,
      connection,
      binDir: config.binDir,
      signal,
      tablespaces,
      keep: new Set(keepExisting ? await listRoles(connection) : []),
    })
  // Without a globals artifact, only the role names are known.
  await withClient(connection, {}, async (client) => {
    const { rows } = await client.query<{ role: string }>(
      'select role from unnest($1::text[]) role where not exists (select from pg_roles where rolname = role)',
      [readRecordedSource(manifest).database.roles],
    )
    for (const { role } of rows) await client.query(`create role ${quoteIdentifier(role)} nologin`)
  })
  return []
}

async function listRoles(connection: string): Promise<string[]> {
  return withClient(connection, {}, async (client) =>
    (await client.query<{ role: string }>('select rolname::text as role from pg_roles')).rows.map(({ role }) => role),
  )
}

/**
 * Creates the database and loads it from the best available artifact. Returns warnings about missing or incomplete objects.
 *
 * @param onCreated - Called while the database is still empty. Not called if pg_restore creates the database.
 */
export async function loadDatabase(
  load: DatabaseLoadOptions,
  context: DriverContext,
  onCreated: () => Promise<void> = async () => {},
): Promise<string[]> {
  if (!isCreatedByArchive(load)) {
    await createDatabase(load)
    await onCreated()
  }
  const { signal } = context
  const script = isScriptOnly(load.manifest) && findArtifact(load.manifest, 'plain')
  if (script) {
    const file = await fetchFile(load, script, context)
    context.onProgress({ phase: 'restore' })
    return loadScript(load, file, signal)
  }
  const { archive, rows } = await fetchArchives(load, context)
  context.onProgress({ phase: 'restore' })
  return [
    ...(await runRestorePass(load, archive, { section: 'pre-data', creates: isCreatedByArchive(load) }, signal)),
    // Restore all sections, because large objects are created in one section and filled in another.
    ...(rows ? await runRestorePass(load, rows, {}, signal) : []),
    ...(await restoreContents(load, archive, signal)),
    ...(load.tables ? [] : await refreshViews({ ...load, signal }, rows ? 'all' : archive.views)),
  ]
}

const findArtifact = ({ artifacts }: Manifest, role: string) => artifacts.find((artifact) => artifact.role === role)

/** True if pg_restore can create the database from the archive, which also restores its settings and privileges. */
function isCreatedByArchive({ manifest, database }: DatabaseLoadOptions): boolean {
  const {
    database: { name },
    selection,
  } = readRecordedSource(manifest)
  return name === database && !selection.tables?.length && !isScriptOnly(manifest)
}

/** The script is the last resort, because archives have a TOC and can be restored in parallel. */
function isScriptOnly(manifest: Manifest): boolean {
  const has = (role: string) => findArtifact(manifest, role) !== undefined
  return has('plain') && !findSplitArchive(manifest) && !has('database') && !has('directory-entry') && !(has('schema') && has('data'))
}

async function createDatabase({ manifest, connection, database }: DatabaseLoadOptions): Promise<void> {
  const source = readRecordedSource(manifest)
  await withClient(connection, {}, async (client) => {
    const { rows } = await client.query<{ version: number }>(`select current_setting('server_version_num')::int as version`)
    await client.query(createDatabaseSql(database, source.database, rows[0]?.version ?? 0))
  })
  // A dump of selected tables does not create their schemas.
  if (!source.selection.tables?.length) return
  await withClient(connection, { database }, async (client) => {
    for (const schema of listSchemas(Object.keys(manifest.content?.tables ?? {})))
      await client.query(`create schema if not exists ${schema}`)
  })
}

function listSchemas(tables: string[]): string[] {
  return [...new Set(tables.map((name) => /^("(?:[^"]|"")+"|[^.]+)\./.exec(name)?.[1] ?? 'public'))]
}

interface DownloadedArchives {
  /** `views` holds the REFRESH statements for materialized views, which run last. */
  archive: LocalArchive & { views: string[] }
  /** The data-only archive, if `archive` has only definitions. */
  rows?: LocalArchive
}

async function fetchArchives(load: DatabaseLoadOptions, context: DriverContext): Promise<DownloadedArchives> {
  const { manifest, tables } = load
  const open = async (path: string) => ({ path, ...(await prepareArchive(path)) })
  const files = manifest.artifacts.filter(({ role }) => role === 'directory-entry')
  if (files.length > 0) return { archive: await fetchDirectory(load, files, context) }
  const pieces = findSplitArchive(manifest)
  if (pieces) {
    const file = join(load.dir, 'database')
    context.onProgress({ phase: 'download database' })
    const choose = (entries: readonly TocEntry[]) => findDataEntryIds(entries, tables ?? [], manifest)
    const gap = FREEZE_BYTES * pieces.data.length
    const headBytes = await assembleArchive(pieces, { source: load.source, file, gap, ...(tables && { choose }) })
    return { archive: { ...(await open(file)), headBytes } }
  }
  const [whole, schema, data] = ['database', 'schema', 'data'].map((role) => findArtifact(manifest, role))
  const definitions = whole ?? schema
  if (!definitions)
    throw errors.sourceUnfit(`Cannot restore ${manifest.source}/${manifest.id}: it has no table definitions`, {
      object: `${manifest.source}/${manifest.id}`,
      next: 'restore another recovery point',
    })
  const archive = await open(await fetchFile(load, definitions, context))
  return whole || !data ? { archive } : { archive, rows: await open(await fetchFile(load, data, context)) }
}

async function fetchFile({ source, dir }: DatabaseLoadOptions, artifact: Artifact, context: DriverContext): Promise<string> {
  const file = join(dir, artifact.part)
  context.onProgress({ phase: `download ${artifact.part}`, totalBytes: artifact.storedBytes })
  await source.toFile(artifact, file)
  return file
}

/** Downloads the TOC first, because it shows which files hold the selected tables. */
async function fetchDirectory(
  load: DatabaseLoadOptions,
  files: Artifact[],
  context: DriverContext,
): Promise<DownloadedArchives['archive']> {
  const path = join(load.dir, 'directory')
  await mkdir(path)
  const outside = files.find(({ part }) => part !== `directory/${basename(part)}`)
  if (outside) throw errors.integrity(`${outside.key} names a file outside of its folder`, { object: outside.key })
  const { contents = [], data = [] } = Object.groupBy(files, ({ part }) => (basename(part) === 'toc.dat' ? 'contents' : 'data'))
  for (const file of contents) await fetchFile(load, file, context)
  const archive = await prepareArchive(join(path, 'toc.dat'))
  const chosen = load.tables && findDataEntryIds(archive.entries, load.tables, load.manifest)
  for (const file of data) if (chosen?.has(Number.parseInt(basename(file.part), 10)) ?? true) await fetchFile(load, file, context)
  return { path, ...archive }
}

/**
 * Matches tablespace statements. A tablespace is a folder, so a scratch instance on the source's machine could write into the live
 * tablespace.
 */
const TABLESPACE =
  /^(CREATE TABLESPACE|ALTER TABLESPACE|COMMENT ON TABLESPACE|SECURITY LABEL .*ON TABLESPACE|(GRANT|REVOKE) .* ON TABLESPACE) /

const LOCATION = /^(CREATE TABLESPACE .* LOCATION) .*;$/

export interface GlobalsOptions {
  artifact: Artifact
  source: ArtifactSource
  connection: string
  binDir: string
  /** Roles to leave unchanged. On a live server the current passwords and privileges must be kept. */
  keep: ReadonlySet<string>
  /** If true, also creates the tablespaces, inside the data directory. */
  tablespaces: boolean
  signal: AbortSignal
}

/** Runs the globals script of a recovery point and returns a warning for each failed statement. An existing role is not a failure. */
export async function restoreGlobals(options: GlobalsOptions): Promise<string[]> {
  const chunks: Buffer[] = []
  for await (const chunk of await options.source.read(options.artifact)) chunks.push(chunk as Buffer)
  const lines = Buffer.concat(chunks)
    .toString('utf8')
    .split('\n')
    .filter((line) => (options.tablespaces || !TABLESPACE.test(line)) && !isAboutKeptRoles(line, options.keep))
    .map((line) => line.replace(LOCATION, "SET allow_in_place_tablespaces = on; $1 '';"))
  const failed = await runGlobals(options, lines)
  // Retry without GRANTED BY, because the grantor may be missing on this server or lack the privilege.
  const again = failed.filter(({ line }) => GRANTED_BY.test(line)).map(({ line }) => line.replace(GRANTED_BY, ';'))
  const left = [...failed.filter(({ line }) => !GRANTED_BY.test(line)), ...(again.length > 0 ? await runGlobals(options, again) : [])]
  return left.map(
    ({ line, error }) => `${/^(?:\S+ ){2}(?:"(?:[^"]|"")+"|[^\s;]+)/.exec(line)?.[0] ?? 'a statement about roles'} failed: ${error}`,
  )
}

const GRANTED_BY = / GRANTED BY (?:"(?:[^"]|"")+"|[^\s;"]+);$/
/** 42710 is duplicate_object. */
const PSQL_ERROR = /^psql:<stdin>:(?<at>\d+): ERROR: +(?!42710: role )\w{5}: (?<error>.*)$/gm

async function runGlobals(
  { connection, binDir, signal }: GlobalsOptions,
  lines: readonly string[],
): Promise<{ line: string; error: string }[]> {
  const env = psqlEnvironment(connection, { role: 'none', lc_messages: 'C', default_transaction_read_only: 'off' })
  const args = ['-X', '-q', '-w', '-v', 'VERBOSITY=verbose', '-v', 'ON_ERROR_STOP=0', '-f', '-']
  const { stderr } = await run({ program: join(binDir, 'psql'), args, env, stdin: lines.join('\n') }, { signal })
  return [...stderr.matchAll(PSQL_ERROR)].map(({ groups }) => ({
    line: lines[Number(groups?.['at']) - 1] ?? '',
    error: groups?.['error'] ?? '',
  }))
}

const ROLE = '("(?:[^"]|"")+"|[^\\s;"]+)'
const ROLE_STATEMENT = new RegExp(`^(?:CREATE ROLE|ALTER ROLE|COMMENT ON ROLE) ${ROLE}`)
const MEMBERSHIP_STATEMENT = new RegExp(`^GRANT ${ROLE} TO ${ROLE}`)

/** Returns true if the statement affects only roles in `keep`. */
function isAboutKeptRoles(line: string, keep: ReadonlySet<string>): boolean {
  const named = (ROLE_STATEMENT.exec(line) ?? MEMBERSHIP_STATEMENT.exec(line))?.slice(1)
  return named?.every((role) => keep.has(role.startsWith('"') ? role.slice(1, -1).replaceAll('""', '"') : role)) ?? false
}
