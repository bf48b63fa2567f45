/**
 * Checks that the `archive_command` and `restore_command` of a site use every pgBackRest repository of the group's
 * source.
 */
import { listEngineRepositories } from '../../config/lookup.ts'
import type { Config, FailoverGroupConfig } from '../../config/schema.ts'
import type { HealthCheckResult } from '../../core/records/driver-results.ts'
import { checkWalCommand, type StanzaRepositories } from '../../drivers/postgres-physical/pgbackrest/wal-commands.ts'
import { querySite, type Site } from '../site.ts'

/**
 * Returns the pgBackRest repositories of a group's source, or undefined if it has none. The repository in the site's
 * own region comes first: it is the nearest, and it has the site's own version of a segment that differs between the
 * regions.
 */
export function findSiteArchive(
  config: Config,
  group: FailoverGroupConfig,
  site: Site,
): StanzaRepositories | undefined {
  const source = group.source ? config.sources[group.source] : undefined
  const [own, ...replicas] = source ? listEngineRepositories(source) : []
  if (!own) return undefined
  const isRemote = ({ repository }: { repository: string }) =>
    Number(config.repositories[repository]?.site !== site.name)
  const repositories = [{ ...own, pgbackrestConfig: site.pgbackrestConfig ?? own.pgbackrestConfig }, ...replicas]
  const configFiles = repositories
    .sort((a, b) => isRemote(a) - isRemote(b))
    .map(({ pgbackrestConfig }) => pgbackrestConfig)
  return { stanza: own.stanza, configFiles }
}

/**
 * Returns one check for each command, or none unless the source has several repositories. Throws if the site does not
 * answer.
 */
export async function checkWalCommands(
  site: Site,
  archive: StanzaRepositories | undefined,
): Promise<HealthCheckResult[]> {
  if (!archive || archive.configFiles.length < 2) return []
  // Patroni sets restore_command only on a node that is in recovery.
  const sql = `select name, current_setting(name) as value from unnest(array['archive_command', 'restore_command']) as name
    where name = 'archive_command' or not $1 or pg_is_in_recovery()`
  const rows = await querySite<{ name: 'archive_command' | 'restore_command'; value: string }>(
    site,
    sql,
    site.patroni !== undefined,
  )
  return rows.map(({ name, value }) => ({ name: `${name} of ${site.name}`, ...checkWalCommand(name, value, archive) }))
}
