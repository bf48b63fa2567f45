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
import { type LoadJob, toLoadLogin, withLoadSession } from './load-job.ts'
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
  const remaining = await withoutRefreshedViews(job, problems, handedOver.problems)
  return { problems: [...remaining, ...handedOver.problems], warnings: [...warnings, ...handedOver.warnings] }
}

async function readProperties(load: LoadJob, owner: string): Promise<DatabaseProperties> {
  const defaults = { owner, connectionLimit: -1, isTemplate: false, comment: null, grants: null, settings: [] }
  return (await readRecordedSettings(load)).database ?? defaults
}

/** Leaves out the views that the login could not fill, if their owners have done so or have reported their own error. */
async function withoutRefreshedViews(load: LoadJob, problems: LoadProblem[], ofOwners: readonly LoadProblem[]) {
  const reported = ofOwners.flatMap((problem) => (problem.kind === 'empty-view' ? problem.view : []))
  const failed = problems.flatMap((problem) => (problem.kind === 'empty-view' ? problem.view : []))
  const sql = 'select name from unnest($1::text[]) name join pg_class on oid = to_regclass(name) where relispopulated'
  const filled = failed.length > 0 ? await withLoadSession(load, (client) => queryColumn(client, sql, failed)) : []
  return problems.filter((problem) => problem.kind !== 'empty-view' || ![...reported, ...filled].includes(problem.view))
}

/** The kinds of error that are the same for every role. */
const ROLE_INDEPENDENT_ERRORS = ['missing-library', 'duplicate-rows', 'constraint-violated']

/**
 * Returns true if a superuser's load might avoid the problem. Apart from privileges, code may depend on the role, and
 * such a load retries it as its owner.
 */
export function mayNeedSuperuser(problem: LoadProblem): boolean {
  if (problem.kind === 'missing-dependents' || problem.kind === 'extension-step-failed') return false
  if (problem.kind === 'empty-view') return isDenied(problem.error)
  if (problem.kind === 'missing-object' && problem.statement?.startsWith('CREATE EXTENSION ')) return false
  return !ROLE_INDEPENDENT_ERRORS.includes(problem.error.kind)
}
