/** Reads the inventory of a database copy, and compares a restored copy with its manifest. */
import { createHash } from 'node:crypto'
import { messageOf } from '../../core/errors.ts'
import type { Inventory, Manifest, VerificationCheck } from '../../core/records.ts'
import { compareInventories, runCheck } from '../kit/checks.ts'
import { digestOfFile } from '../kit/digest.ts'
import { requireManifestPart } from '../kit/manifest.ts'
import { runSqlite, type SqliteJob } from './sqlite3.ts'

/** The name of the only artifact of a recovery point, and of the restored file. */
export const DATABASE_PART = 'database.sqlite'

/** Returns one entry per schema object, such as `table orders`, with a digest of its `definition`. Ordinary tables also have `rows`. */
export async function readInventory(job: SqliteJob, path: string): Promise<Inventory> {
  const schema = await runSqlite(job, path, ['SELECT type, name, sql, rootpage FROM sqlite_schema'], { flags: ['-json'] })
  const objects: { type: string; name: string; sql: string | null; rootpage: number }[] = JSON.parse(schema || '[]')
  // A virtual table has no root page, and its module may be unavailable. Its shadow tables are counted instead.
  const tables = objects.filter(({ type, rootpage }) => type === 'table' && rootpage > 0)
  const queries = tables.map(({ name }) => `SELECT count(*) FROM "${name.replaceAll('"', '""')}" NOT INDEXED`)
  const counts = (await runSqlite(job, path, queries)).split('\n')
  const inventory: Inventory = {}
  for (const object of objects) {
    const definition = createHash('sha256').update(object.sql ?? '')
    const rows = counts[tables.indexOf(object)]
    inventory[`${object.type} ${object.name}`] = { definition: definition.digest('hex').slice(0, 16), ...(rows && { rows: Number(rows) }) }
  }
  return inventory
}

/** Checks a restored copy's integrity, schema, row counts and, at depth `full`, its digest. A mismatch is a failed check, not an error. */
export async function verifyCopy(job: SqliteJob & { manifest: Manifest }, path: string, depth: string): Promise<VerificationCheck[]> {
  const checks = [await runCheck(job, 'integrity_check', 'ok', () => runSqlite(job, path, ['PRAGMA integrity_check(10)']))]
  const { file: _ownership, ...schemaObjects } = job.manifest.inventory ?? {}
  try {
    checks.push(...compareInventories(schemaObjects, await readInventory(job, path)))
  } catch (error) {
    if (job.signal.aborted) throw error
    checks.push({ name: 'schema', ok: false, expected: 'readable', actual: messageOf(error) })
  }
  const { contentBlake3 = '' } = requireManifestPart(job.manifest, DATABASE_PART)
  if (depth === 'full') checks.push(await runCheck(job, 'file digest', contentBlake3, () => digestOfFile(path, job.signal)))
  return checks
}
