/** Decides which databases of a server have no backup, or a backup of only some schemas or tables. Performs no I/O. */
import { isCluster, type LogicalSourceConfig, type PostgresSourceConfig } from './schema.ts'
import { buildDatabaseSource, isExcluded } from './discovery/server-sources.ts'

/** An entry of `sources`, as the configuration file has it, and the database that its connection names. */
export interface ConnectedSource {
  name: string
  settings: PostgresSourceConfig
  database: string
}

/** The databases of one server that lack a complete backup. */
export interface CoverageGaps {
  /** The databases that no source backs up. */
  unlisted: string[]
  /** The databases of which only selected schemas or tables are backed up, each with one of its sources. */
  partial: { database: string; source: string }[]
}

/**
 * Returns true if a source leaves out everything that it does not name. `excludeTables` alone leaves out only what the
 * user has named.
 */
const isSelective = ({ schemas, tables }: Partial<LogicalSourceConfig>): boolean =>
  Boolean(schemas?.length || tables?.length)

/** Returns true if a source leaves no gap, whichever databases its server has. */
export const coversServer = (settings: PostgresSourceConfig): boolean =>
  isCluster(settings) ||
  (settings.allDatabases !== undefined &&
    ![settings, ...Object.values(settings.allDatabases.settings)].some(isSelective))

/**
 * Returns the gaps that the sources of one server leave in `databases`. A database that the configuration excludes or
 * ignores is not a gap.
 */
export function findCoverageGaps(sources: readonly ConnectedSource[], databases: readonly string[]): CoverageGaps {
  const gaps: CoverageGaps = { unlisted: [], partial: [] }
  for (const database of databases) {
    const coverages = sources.map((source) => getCoverage(source, database))
    if (coverages.includes('settled')) continue
    const source = sources[coverages.indexOf('partial')]?.name
    if (source === undefined) gaps.unlisted.push(database)
    else gaps.partial.push({ database, source })
  }
  return gaps
}

function getCoverage({ settings, database: own }: ConnectedSource, database: string): 'settled' | 'partial' | 'none' {
  if (isCluster(settings) || settings.ignoreDatabases?.includes(database) || isExcluded(settings, database))
    return 'settled'
  if (!settings.allDatabases && database !== own) return 'none'
  return isSelective(settings.allDatabases ? buildDatabaseSource(settings, database) : settings) ? 'partial' : 'settled'
}
