/** Reads the inventory of a database copy, and compares a restored copy with its manifest. */
import { createHash } from 'node:crypto'
import { messageOf } from '../../core/errors.ts'
import type { Inventory, Manifest, VerificationCheck } from '../../core/records/schemas.ts'
import { compareInventories, runCheck, rethrowWorkerError } from '../../driver-kit/checks.ts'
import { digestOfFile } from '../../util/filesystem/digest.ts'
import { requireManifestPart } from '../../driver-kit/manifest.ts'
import { getSqliteStderr, runSqlite, SCHEMA_ERROR, type SqliteJob } from './sqlite3.ts'

/** The name of the only artifact of a recovery point, and of the restored file. */
export const DATABASE_PART = 'database.sqlite'

/** Matches the errors for a feature that the application adds to SQLite, or that only its version has. */
const MISSING_FEATURE = /no such (collation sequence|function|module|tokenizer)|unknown function|no query solution/

/**
 * Returns one entry per schema object, such as `table orders`, with a digest of its `definition`. Ordinary tables also
 * have `rows`, unless the worker's SQLite cannot open one of them. `isCounted` is false then.
 */
export async function readInventory(job: SqliteJob, path: string): Promise<{ objects: Inventory; isCounted: boolean }> {
  const schema = await runSqlite(job, path, ['SELECT type, name, sql, rootpage FROM sqlite_schema'], {
    flags: ['-json'],
  })
  const objects: { type: string; name: string; sql: string | null; rootpage: number }[] = JSON.parse(schema || '[]')
  // A virtual table has no root page, and its module may be unavailable. Its shadow tables are counted instead.
  const tables = objects.filter(({ type, rootpage }) => type === 'table' && rootpage > 0)
  const queries = tables.map(({ name }) => `SELECT count(*) FROM "${name.replaceAll('"', '""')}" NOT INDEXED`)
  const output = await runSqlite(job, path, queries).catch((error: unknown) => {
    if (!MISSING_FEATURE.test(messageOf(error)) && !/no such table/.test(messageOf(error))) throw error
  })
  const counts = output?.split('\n') ?? []
  const inventory: Inventory = {}
  for (const object of objects) {
    const definition = createHash('sha256').update(object.sql ?? '')
    const rows = counts[tables.indexOf(object)]
    inventory[`${object.type} ${object.name}`] = {
      definition: definition.digest('hex').slice(0, 16),
      ...(rows && { rows: Number(rows) }),
    }
  }
  return { objects: inventory, isCounted: output !== undefined }
}

type CopyJob = SqliteJob & { manifest: Manifest }

/**
 * Checks a restored copy's integrity, schema, row counts and, at depth `full`, its digest. A mismatch is a failed
 * check, not an error.
 *
 * @returns The `checks`. If the worker's SQLite is unable to check the integrity, they lack that check, and
 *   `limitation` says why.
 */
export async function verifyCopy(
  job: CopyJob,
  path: string,
  depth: string,
): Promise<{ checks: VerificationCheck[]; limitation?: string }> {
  // integrity_check lists problems as its result, but some of them make sqlite3 fail instead.
  let stderr: string | undefined
  const checkIntegrity = () =>
    runSqlite(job, path, ['PRAGMA integrity_check(10)'], { isStrict: true }).catch((error: unknown) => {
      stderr = getSqliteStderr(error)
      throw error
    })
  const integrity = await runCheck(job, 'integrity', 'integrity_check', 'ok', checkIntegrity)
  const limitation = integrity.ok ? undefined : await findLimitation(job, path, stderr ?? integrity.actual)
  const checks = limitation ? [] : [integrity]
  const { file: _file, ...schemaObjects } = job.manifest.inventory ?? {}
  try {
    const { objects, isCounted } = await readInventory(job, path)
    const wasCounted = Object.values(schemaObjects).some((facts) => 'rows' in facts)
    checks.push(
      ...compareInventories(schemaObjects, objects, !wasCounted || (limitation && !isCounted) ? ['rows'] : []),
    )
  } catch (error) {
    rethrowWorkerError(error, job.signal)
    checks.push({ id: 'schema', name: 'schema', ok: false, expected: 'readable', actual: messageOf(error) })
  }
  const { contentBlake3 = '' } = requireManifestPart(job.manifest, DATABASE_PART)
  if (depth === 'full')
    checks.push(await runCheck(job, 'checksum', 'file digest', contentBlake3, () => digestOfFile(path, job.signal)))
  return { checks, limitation }
}

/**
 * Lists the indexes whose entries may be computed. Versions of SQLite differ in some results, such as the text of a
 * REAL.
 */
const COMPUTED_INDEXES_SQL = `SELECT name FROM sqlite_schema s WHERE type = 'index' AND
  (EXISTS (SELECT 1 FROM pragma_index_xinfo(s.name) WHERE cid = -2) OR EXISTS (SELECT 1 FROM pragma_table_xinfo(s.tbl_name) WHERE hidden = 2)
    OR EXISTS (SELECT 1 FROM pragma_index_list(s.tbl_name) l WHERE l.name = s.name AND l.partial))`

/** Lists the virtual columns, as `table.column`. */
const VIRTUAL_COLUMNS_SQL = `SELECT s.name || '.' || c.name FROM sqlite_schema s, pragma_table_xinfo(s.name) c
  WHERE s.type = 'table' AND s.rootpage > 0 AND c.hidden = 2`

/**
 * Matches an error that an expression has raised. sqlite3 appends the result code to every other error of a running
 * statement.
 */
const EXPRESSION_ERROR = /(?:Error: stepping,|Runtime error[^:\n]*:) (?!.*\(\d+\)$)/m

/**
 * Returns the reason if the worker's SQLite can explain the `problems` that integrity_check reported. Returns undefined
 * for damage.
 */
async function findLimitation(job: CopyJob, path: string, problems: string): Promise<string | undefined> {
  const query = async (sql: string) => (await runCheck(job, 'query', sql, '', () => runSqlite(job, path, [sql]))).actual
  // quick_check computes no index entries. It reports the pages of a table that it cannot parse as never used.
  if (/disk image is malformed|^(?!.*never used).*\bpage \d/im.test(await query('PRAGMA quick_check'))) return undefined
  const version = await query('SELECT sqlite_version()')
  const reason = problems.replaceAll('\n', '; ')
  if (MISSING_FEATURE.test(problems))
    return `the worker's SQLite ${version} lacks a feature that the database uses: ${reason}`
  if (SCHEMA_ERROR.test(problems) && !/invalid rootpage/.test(problems))
    return `the worker's SQLite ${version} cannot parse the schema, which needs a newer version or is damaged: ${reason}`
  // The version that wrote the rows has evaluated the same expressions without an error, for example on values in the
  // format JSONB.
  if (EXPRESSION_ERROR.test(problems))
    return `the worker's SQLite ${version} cannot evaluate an expression of the schema, which needs a newer version or has a damaged value: ${reason}`

  // Another version may also get other results.
  const own = version.split('.').reduce((number, part) => number * 1000 + Number(part), 0)
  const writer = Number(job.manifest.inventory?.['file']?.['writerVersion'] ?? own)
  const computed = (await query(COMPUTED_INDEXES_SQL)).split('\n')
  const virtualColumns = (await query(VIRTUAL_COLUMNS_SQL)).split('\n')
  const isComputed = (line: string) =>
    computed.some((name) => line.endsWith(` index ${name}`) || line.startsWith(`index ${name} stores`)) ||
    virtualColumns.some((name) => line.endsWith(` value in ${name}`))
  if (writer === own || !problems.split('\n').every(isComputed)) return undefined
  const writerVersion = [writer / 1e6, writer / 1e3, writer].map((part) => Math.floor(part) % 1000).join('.')
  return `SQLite ${writerVersion} wrote the database, and the worker's SQLite ${version} may get other results for the schema's expressions: ${reason}`
}
