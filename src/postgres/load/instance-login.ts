/**
 * Loads a dump into a new instance without giving a superuser's rights to its code. A copy-back applies the definitions,
 * owners and privileges of the instance to a live database, so one owner must not be able to change them.
 */
import { toWarnings, type Warning } from '../../core/warnings.ts'
import { queryColumn, queryRows } from '../connection/client.ts'
import { readRecordedSource } from '../dump/database-info.ts'
import { createLogin } from '../privileges/temporary-login.ts'
import { applyDatabaseProperties, applyDatabaseSettings } from '../restore/database-properties.ts'
import { type DatabaseProperties, readRecordedSettings } from '../server/server-settings.ts'
import { analyzeTables } from './analyze.ts'
import { type LoadJob, toLoadLogin } from './load-job.ts'
import { isLoss, type LoadProblem } from './load-problems.ts'
import { readEntries } from './plan-load.ts'
import { loadDatabase, restoreSearchPath } from './roles-and-database.ts'
import { isDenied } from './server-errors.ts'
import { handOver } from './unprivileged-load.ts'

const LOGIN = 'holdfast_load'
/** Matches the kinds of entry that cannot contain code. The schema `public` has a built-in owner in every database. */
const KINDS_WITHOUT_CODE = /^(?:SCHEMA|DATABASE.*|(?:DEFAULT )?ACL|COMMENT|BLOB.*)$/

/** Returns true unless all code in the dump belongs to superusers. The instance must have the roles of the backup. */
export async function mayHaveUntrustedCode(load: LoadJob): Promise<boolean> {
  if (load.manifest.imported) return true
  const entries = await readEntries(load)
  const superusers = await queryColumn(load.connection, 'select rolname::text from pg_roles where rolsuper')
  const isTrusted = ({ kind, owner }: (typeof entries)[number]) =>
    owner === '' || superusers.includes(owner) || KINDS_WITHOUT_CODE.test(kind)
  return entries.length === 0 || !entries.every(isTrusted)
}

/** The outcome of a load into an instance. */
export interface InstanceLoad {
  problems: LoadProblem[]
  warnings: Warning[]
}

/** Creates and loads the database as a temporary login, as a restore in place does, and then assigns the owners. */
export async function loadAsLogin(job: LoadJob): Promise<InstanceLoad> {
  const { bootstrapRole } = readRecordedSource(job.manifest).database
  const properties = await readProperties(job, bootstrapRole)
  const session = await createLogin(job.connection, LOGIN)
  // The table of an extension can have row security, and does not belong to the login.
  await queryRows(job.connection, `alter role ${LOGIN} bypassrls`)
  const mapping = { roles: new Map(), dropped: new Set<string>(), members: new Map() }
  const load = { ...job, login: toLoadLogin(session, job.manifest, mapping) }

  // The code of the dump may need the settings of its database.
  const problems = await loadDatabase(load, async () => {
    await applyDatabaseSettings(job, properties.settings, job.database)
    await restoreSearchPath(job)
  })
  const warnings = toWarnings('statistics', ...(job.tables ? [] : await analyzeTables(load)))

  // The dump also has privileges on the objects that were not loaded.
  const handedOver = await handOver(load, bootstrapRole, {
    allowsDropped: Boolean(job.tables) || problems.some(isLoss),
  })
  await session.drop()
  warnings.push(...toWarnings('settings', ...(await applyDatabaseProperties(job, properties, job.database))))
  if (handedOver.viewsNote) job.onNote?.(handedOver.viewsNote)
  return { problems: [...problems, ...handedOver.problems], warnings: [...warnings, ...handedOver.warnings] }
}

async function readProperties(load: LoadJob, owner: string): Promise<DatabaseProperties> {
  const defaults = { owner, connectionLimit: -1, isTemplate: false, comment: null, grants: null, settings: [] }
  return (await readRecordedSettings(load)).database ?? defaults
}

/** Returns true if the problem arose because the login lacks a superuser's rights. */
export function needsSuperuser(problem: LoadProblem): boolean {
  if (problem.kind === 'missing-dependents' || problem.kind === 'empty-view') return false
  return isDenied(problem.error) || problem.error.kind === 'guarded'
}
