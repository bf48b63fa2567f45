/** Handles pg_cron, which can be created only if its library is preloaded, and only in the database that `cron.database_name` names. */
import type { Manifest } from '../../core/records.ts'
import type { TocEntry } from '../../postgres/dump-toc.ts'

export const hasCron = ({ versions }: Manifest): boolean => versions['extension pg_cron'] !== undefined

/** Returns true if an archive entry belongs to the pg_cron extension. User objects in the `cron` schema do not count. */
export const isCronEntry = ({ kind, schema, name }: TocEntry): boolean =>
  schema === 'cron' ? kind === 'ACL' || CRON_OBJECT.test(name) : ['pg_cron', 'EXTENSION pg_cron', 'SCHEMA cron'].includes(name)
const CRON_OBJECT = /^(?:job|job_run_details|jobid_seq|runid_seq)(?: |$)/

/**
 * Returns a warning that a restore in place omitted the pg_cron extension. The extension can be created only in the database named by
 * `cron.database_name`, but the restore loads the backup into a database with a temporary name.
 */
export const cronOmittedWarning = ({ source, id }: Manifest): string =>
  `pg_cron was not restored, so none of its jobs run. To restore them, run "create extension pg_cron" in the database, repeat your grants on the schema cron, then: holdfast restore ${source} ${id} --table cron.job`
