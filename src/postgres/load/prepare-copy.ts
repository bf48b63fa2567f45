/**
 * Keeps a restored copy from acting as production: runs the SQL file of its server, and pauses the jobs of its
 * extensions.
 */
import { readFile } from 'node:fs/promises'
import { join } from 'node:path'
import { errors, messageOf } from '../../core/errors.ts'
import type { Warning } from '../../core/warnings.ts'
import { queryColumn, queryRows } from '../connection/client.ts'
import { listInstalledExtensions } from '../extensions.ts'
import { quoteIdentifier } from '../sql/quote.ts'
import { run } from '../../util/process/run.ts'
import { loadEnvironment, type LoadJob, type LoadLogin, withLoadSession } from './load-job.ts'
import { emptyView, refreshViews } from './materialized-views.ts'
import { toProblemWarning } from './load-problems.ts'

/** @throws CONFIG_INVALID if the file cannot be read. */
export const readCopyScript = (path: string): Promise<Buffer> =>
  readFile(path).catch((cause: unknown) => {
    const next = 'put the file on the worker, or correct its path'
    throw errors.configInvalid(`Cannot read the SQL file for the copy: ${messageOf(cause)}`, {
      object: path,
      next,
      cause,
    })
  })

/**
 * Runs an SQL file as the login that loaded the dump and still owns all objects. Then refreshes the materialized views,
 * which have rows from before the file ran. Returns a warning for each view that is left empty.
 *
 * @throws PROCESS_FAILED at the first statement that fails, or if the file leaves a transaction open.
 */
export async function runCopyScript(load: LoadJob & { login: LoadLogin }, path: string): Promise<Warning[]> {
  const { login, signal } = load
  load.onProgress({ phase: 'run the SQL file' })
  // The file may rely on triggers and on cascading deletes.
  if (load.isSuperuser)
    await queryRows(load.connection, `alter role ${quoteIdentifier(login.role)} reset session_replication_role`)
  // The detail of an error can quote a row that is not masked yet.
  const args = ['-Xqw', '--set=ON_ERROR_STOP=1', '--set=VERBOSITY=terse', '--output=/dev/null', '--file=-']
  // psql silently rolls back a transaction that the file leaves open. This statement fails inside a transaction.
  args.push('--command=discard all')
  // A failed statement of the file cannot be repeated, so Holdfast's tuning must not be able to cause a failure.
  const env = { ...(await loadEnvironment(load, { tuning: 'none' })), PGCLIENTENCODING: 'UTF8' }
  const command = { program: join(load.binDir, 'psql'), args, env, stdin: await readCopyScript(path) }
  const { exitCode, stderr } = await run(command, { signal, accept: [0, 1, 3] })
  const error = stderr.trim().split('\n').at(-1) ?? ''
  const reason = error.includes('DISCARD ALL')
    ? `${path} ends inside a transaction, without COMMIT`
    : error.replace('psql:<stdin>', path)
  if (exitCode !== 0)
    throw errors.processFailed(`The SQL file failed, so the copy was removed: ${reason}`, {
      object: path,
      retryable: false,
      next: 'correct the file, and restore again',
    })
  const views = await withLoadSession(load, async (client) => {
    const names = await queryColumn(
      client,
      `select oid::regclass::text from pg_class where relkind = 'm' and relispopulated order by oid`,
    )
    for (const name of names) await emptyView(client, name)
    return names.map((name) => `REFRESH MATERIALIZED VIEW ${name};`)
  })
  return (await refreshViews(load, views)).map((problem) => toProblemWarning(problem))
}

/** Pauses the scheduled jobs of extensions. Returns a note with the statement that resumes them. */
export const pauseJobs = (load: LoadJob): Promise<string[]> =>
  withLoadSession({ ...load, login: undefined }, async (client) => {
    const notes: string[] = []
    for (const { name, pauseJobsSql } of await listInstalledExtensions(client))
      for (const pause of pauseJobsSql ? await queryColumn(client, pauseJobsSql) : [])
        for (const resume of await queryColumn(client, pause))
          notes.push(`the scheduled jobs of ${name} are off. To turn them on: ${resume}`)
    return notes
  })
