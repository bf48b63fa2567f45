import pg from 'pg'
import type { Manifest, VerificationCheck } from '../../core/records/schemas.ts'
import { type Client, queryColumn, queryRows } from '../connection/client.ts'
import { patchArchiveFile, type TocEntry } from '../backup/dump-toc.ts'
import { listInstalledExtensions, listRecordedExtensions, withExtensionSchema } from '../extensions.ts'
import { type LoadJob, type LoadTarget, type LocalArchive, withLoadSession } from './load-job.ts'
import type { ExtensionStep, LoadProblem } from './load-problems.ts'
import { parseServerError } from './server-errors.ts'
import {
  createWorkTableTest,
  describeWorkObjects,
  listWorkEntries,
  listWorkObjectQueries,
} from '../backup/work-objects.ts'

/** Returns the load with one job if an extension requires that. */
export const limitJobs = (load: LoadJob): LoadJob =>
  listRecordedExtensions(load.manifest).some(({ needsSerialLoad }) => needsSerialLoad) ? { ...load, jobs: 1 } : load

/** Returns true if an extension of the recovery point has a step that must run before its rows are loaded. */
export const hasBeforeLoadStep = (manifest: Manifest): boolean =>
  listRecordedExtensions(manifest).some(({ beforeLoad }) => beforeLoad)

/**
 * Runs a step of each extension in the database, as the administrator. Returns a problem for each step that the server
 * rejects.
 */
export function runExtensionSteps(target: LoadTarget, step: ExtensionStep): Promise<LoadProblem[]> {
  return withLoadSession({ ...target, login: undefined }, async (client) => {
    const problems: LoadProblem[] = []
    for (const extension of await listInstalledExtensions(client)) {
      const sql = extension[step]
      try {
        if (sql) await client.query(withExtensionSchema(sql, extension))
        if (step === 'afterLoad' && extension.state.length > 0) await advanceUndumpedSequences(client, extension.state)
      } catch (error) {
        if (!(error instanceof pg.DatabaseError)) throw error
        problems.push({
          kind: 'extension-step-failed',
          extension: extension.name,
          step,
          error: parseServerError(error.message),
        })
      }
    }
    return problems
  })
}

/**
 * Advances the sequences of an extension's serial columns past the loaded rows. Some extensions, such as pgq, register
 * a table for pg_dump but not its sequence, so the next insert would repeat a key.
 */
async function advanceUndumpedSequences(client: Client, members: readonly string[]): Promise<void> {
  const statements = await queryColumn(
    client,
    `select format('select setval(%L, max(%I)) from only %s having max(%2$I) >= (select last_value from %1$s)', objid::regclass, attname, attrelid::regclass)
     from pg_sequence join pg_depend on classid = 'pg_class'::regclass and objid = seqrelid and refclassid = classid and deptype in ('a', 'i')
       join pg_attribute on attrelid = refobjid and attnum = refobjsubid
       join pg_extension on attrelid = any(extconfig) and seqrelid <> all(extconfig)
     where attrelid = any($1::regclass[]) and seqincrement > 0 and atttypid = any('{int2, int4, int8}'::regtype[])`,
    members,
  )
  for (const statement of statements) await client.query(statement)
}

/** Drops the work objects that an SQL script has created, because its statements cannot be selected beforehand. */
export async function dropWorkObjects(load: LoadJob): Promise<void> {
  const { manifest, login } = load
  if (load.tables?.some(createWorkTableTest(manifest))) return
  for (const sql of listWorkObjectQueries(manifest)) {
    const dropped = await withLoadSession({ ...load, login: undefined }, async (client) => {
      const objects = await queryRows<{ name: string; statement: string }>(client, sql)
      for (const { statement } of objects) await client.query(statement)
      return objects.map(({ name }) => name)
    })
    for (const note of describeWorkObjects(manifest, dropped)) load.onNote?.(note)
  }

  // The dropped objects can get no owners and privileges.
  if (!login) return
  const entries = new Set(
    listWorkEntries(
      manifest,
      login.handOver.flatMap(({ entry }) => entry ?? []),
    ),
  )
  login.handOver = login.handOver.filter(({ entry }) => !entry || !entries.has(entry))
}

const listPinnedExtensions = (manifest: Manifest) =>
  listRecordedExtensions(manifest).filter(
    ({ needsSameVersion, version }) => needsSameVersion && /^\d[\w.-]*$/.test(version),
  )

/**
 * Adds the source's version to the CREATE EXTENSION statements in `sql`. The length stays the same, because optional
 * words are removed.
 */
function pinVersions(sql: Buffer, manifest: Manifest): void {
  for (const { name, version } of listPinnedExtensions(manifest)) {
    const original = `CREATE EXTENSION IF NOT EXISTS ${name} WITH `
    const pinned = `CREATE EXTENSION ${name} VERSION '${version}' `.padEnd(original.length)
    const at = sql.indexOf(original)
    if (at >= 0 && pinned.length === original.length) sql.write(pinned, at)
  }
}

/**
 * Edits a downloaded archive so that it creates the source's version of the extensions that need it. Returns the edited
 * archive.
 */
export async function pinArchiveVersions(archive: LocalArchive, manifest: Manifest): Promise<LocalArchive> {
  if (listPinnedExtensions(manifest).length === 0) return archive
  const entries = await patchArchiveFile(
    archive.path,
    (sql, kind) => kind === 'EXTENSION' && pinVersions(sql, manifest),
  )
  return { ...archive, entries: entries ?? [] }
}

/** An extension that a restore in place omits. */
interface OmittedExtension {
  /** The consequence, for the confirmation prompt. */
  effect: string
  /** Tells the operator how to restore the extension after the restore in place. */
  warning: string
  /** Tells the operator that the extension is off in a copy, and how to turn it on. */
  copyNote: string
  /** Returns true if an archive entry belongs to the extension. A user's objects in the extension's schema do not. */
  hasEntry(entry: TocEntry): boolean
  /** Returns true if the check compares an object in the extension's schema. */
  hasCheck(check: VerificationCheck): boolean
}

/** Lists the extensions of a recovery point that cannot be created in a staging database. */
export function listOmittedExtensions(manifest: Manifest): OmittedExtension[] {
  return listRecordedExtensions(manifest).flatMap(({ name, omittedInPlace }): OmittedExtension[] => {
    if (!omittedInPlace) return []
    const { schema, objects, table } = omittedInPlace
    const ownNames = [name, `EXTENSION ${name}`, `SCHEMA ${schema}`]
    const steps = `run "create extension ${name}" in the database, repeat your grants on the schema ${schema}, then: holdfast restore ${manifest.source} ${manifest.id} --table ${table}`
    return [
      {
        effect: `${name} is not restored, so it stops working until you restore ${table}`,
        warning: `${name} was not restored, so ${table} has no effect. To restore it, ${steps}`,
        copyNote: `${name} is not created, so its scheduled jobs are off. To turn them on, create the extension, and add the rows of: holdfast restore ${manifest.source} ${manifest.id} --table ${table}`,
        hasEntry: (entry) =>
          entry.schema === schema ? entry.kind === 'ACL' || objects.test(entry.name) : ownNames.includes(entry.name),
        hasCheck: ({ id, object = '' }) => (id === 'table' || id === 'sequence') && object.startsWith(`${schema}.`),
      },
    ]
  })
}
