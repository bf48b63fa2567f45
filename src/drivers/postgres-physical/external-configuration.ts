/**
 * Backs up the configuration files that a copy of the data directory lacks, such as Debian's in /etc/postgresql. No
 * restore starts a server with them, because they name the live data directory.
 */
import { basename, dirname, normalize, relative } from 'node:path'
import pg from 'pg'
import { createOmissions, omittedNames } from '../../core/points/omissions.ts'
import type { Artifact, Manifest, Omission } from '../../core/records/schemas.ts'
import { toWarnings, type Warning } from '../../core/warnings.ts'
import type { BackupJob } from '../../driver-kit/job.ts'
import { type Client, queryColumn, queryValue } from '../../postgres/connection/client.ts'

/** The role of these artifacts, the folder in their part names, and the ID of their omission. */
export const CONFIGURATION = 'configuration'

/** The queries for included files. Each needs its own privilege, and the last two PostgreSQL 16. */
const INCLUDED_FILES_SQL = [
  'select distinct s.sourcefile from pg_settings s',
  'select distinct s.sourcefile from pg_file_settings s',
  'select distinct r.file_name from pg_hba_file_rules r',
  'select distinct m.file_name from pg_ident_file_mappings m',
]
const UNDEFINED_FILE = '58P01'

/**
 * Stores each configuration file outside the data directory that the session's role may read, and returns an omission
 * for the others. The omission does not degrade the backup: most backup roles may not read server files on purpose.
 *
 * @param missing - The standard files that the backup is known to lack, such as `pg_hba.conf`. They show a symbolic
 *   link, and are the only evidence if the role may not read the paths.
 */
export async function storeExternalConfiguration(
  { sink }: Pick<BackupJob<unknown>, 'sink'>,
  client: Client,
  missing: readonly string[] = [],
): Promise<{ artifacts: Artifact[]; omissions: Omission[] }> {
  const paths = await listExternalFiles(client, missing)
  const artifacts: Artifact[] = []
  const unreadable = paths ? [] : [...missing]
  for (const path of paths ?? []) {
    const bytes = await queryValue<Buffer>(client, 'select pg_read_binary_file($1)', path).catch((error: unknown) => {
      if (!(error instanceof pg.DatabaseError)) throw error
      if (error.code !== UNDEFINED_FILE) unreadable.push(path)
    })
    const part = choosePartName(path, dirname(paths?.[0] ?? ''), artifacts)
    if (bytes) artifacts.push(await sink.storeBytes({ part, role: CONFIGURATION, required: false, bytes }))
  }

  const role = await queryValue(client, 'select quote_ident(current_user)')
  const reason = 'configuration outside the data directory, which the backup role may not read'
  const next = `Keep a copy of it, or let the role read all of the server's files: grant pg_read_all_settings, pg_read_server_files to ${role}; grant execute on function pg_read_binary_file(text) to ${role}`
  const omissions = createOmissions()
  omissions.add({ id: CONFIGURATION, cause: 'unsupported', reason, next }, unreadable)
  return { artifacts, omissions: omissions.list() }
}

/** Returns the paths on the server, with the main files first. Returns undefined if the role may not read them. */
async function listExternalFiles(client: Client, missing: readonly string[]): Promise<string[] | undefined> {
  const [dataDir, ...main] = await queryColumn(
    client,
    `select s.setting from unnest('{data_directory,config_file,hba_file,ident_file}'::text[]) with ordinality w (name, position)
     join pg_settings s on s.name = w.name order by w.position`,
  )
  if (dataDir === undefined) return undefined

  const included: (string | null)[] = []
  for (const sql of INCLUDED_FILES_SQL)
    included.push(
      ...(await queryColumn(client, sql).catch((error: unknown) =>
        error instanceof pg.DatabaseError ? [] : Promise.reject(error),
      )),
    )
  const paths = [...main, ...included.sort()].flatMap((path) => (path ? normalize(path) : []))
  const isExternal = (path: string) => isOutside(path, dataDir) || missing.includes(relative(dataDir, path))
  return [...new Set(paths)].filter(isExternal)
}

const isOutside = (path: string, dir: string): boolean => relative(dir, path).startsWith('../')

/** Keeps the layout below `folder`, as far as the keys of a store allow it. */
function choosePartName(path: string, folder: string, stored: readonly Artifact[]): string {
  const name = isOutside(path, folder) ? basename(path) : relative(folder, path)
  const part = `${CONFIGURATION}/${name.replace(/[^\w./-]|(?<=^|\/)\./g, '_')}`
  return stored.some((artifact) => artifact.part === part) ? `${part}-${stored.length}` : part
}

/** Returns a warning if a recovery point lacks configuration files, for a restore that is to replace a lost server. */
export const warnAboutMissingConfiguration = ({ omissions = [] }: Manifest): Warning[] =>
  toWarnings(
    'settings',
    ...omissions
      .filter(({ id }) => id === CONFIGURATION)
      .map(
        (omission) =>
          `the backup role could not read ${omittedNames(omission)}, so the server starts with default settings and access rules`,
      ),
  )
