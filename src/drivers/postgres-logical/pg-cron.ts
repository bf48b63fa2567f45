/** pg_cron can be created only while its library is preloaded, and only in the one database that the server names for it. */
import { appendFile } from 'node:fs/promises'
import { join } from 'node:path'
import type { Manifest } from '../../core/records.ts'
import type { Entry } from './archive-head.ts'

export const hasCron = ({ versions }: Manifest): boolean => versions['extension pg_cron'] !== undefined

/** Lets a private instance create the extension. Without background workers its scheduler never starts, so no job runs. */
export async function allowCron(dataDir: string, database: string): Promise<void> {
  const name = database.replaceAll('\\', '\\\\').replaceAll("'", "''")
  await appendFile(join(dataDir, 'postgresql.auto.conf'), `cron.database_name = '${name}'\nmax_worker_processes = 0\n`)
}

/** Whether an entry of a dump belongs to the extension. What people have put into its schema does not. */
export const isOfCron = ({ kind, schema, name }: Entry): boolean =>
  schema === 'cron' ? kind === 'ACL' || OWN.test(name) : ['pg_cron', 'EXTENSION pg_cron', 'SCHEMA cron'].includes(name)
const OWN = /^(?:job|job_run_details|jobid_seq|runid_seq)(?: |$)/

/** A restore in place fills the database under another name, where the server refuses the extension. */
export const cronLeftOut = ({ source, id }: Manifest): string =>
  `pg_cron is left out, so none of its jobs run. To bring them back, run "create extension pg_cron" in the database, repeat your grants on the schema cron, then: holdfast restore ${source} ${id} --table cron.job`
