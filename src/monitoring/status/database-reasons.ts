/** The health problems of databases that have no backup or were dropped. Performs no I/O. */
import type { CoverageGaps } from '../../config/database-coverage.ts'
import { formatList, printable } from '../../core/format.ts'
import type { Observations, SourceFacts } from './overview.ts'

const MAX_NAMES = 10

/** Yields the only problem of a source whose database was dropped, until a person accepts the drop. */
export function* dropReasons({ source, dropped, points, history }: SourceFacts) {
  if (!dropped || dropped.isAccepted) return
  const accept = `holdfast accept drop ${source}`
  const fate =
    history?.discardedTimeline === undefined
      ? 'was dropped or renamed'
      : 'is gone, and all its dumps are from writes that a failover discarded'
  yield {
    code: 'databaseDropped',
    text: `The database ${printable(dropped.database)} ${fate}`,
    detail: points > 0 ? `its recovery points stay. If this was intended, run ${accept}` : 'it has no recovery point',
    command: points > 0 ? `holdfast restore ${source} --in-place` : accept,
  } as const
}

/** Yields a problem for each reason why a database may have no source. */
export function* databaseReasons({
  unlistedDatabases = [],
  unknownDatabases,
  unknownSources = [],
  notices,
}: Observations) {
  const doctor = { command: 'holdfast doctor --only servers', affects: [] }
  for (const { source, databases, partial = [] } of unlistedDatabases) {
    if (databases.length > 0) {
      const text = `No source backs up ${formatNames(databases)} on the server of ${source}`
      yield {
        ...doctor,
        code: 'databasesUnlisted',
        subject: source,
        text,
        detail: adviseOnUnlisted(source, databases),
      } as const
    }
    for (const [subject, names] of groupPartialDatabases(partial)) {
      const text = `Only selected schemas or tables of ${formatNames(names)} are backed up, by ${subject}`
      yield { ...doctor, code: 'databasesPartial', subject, text, detail: adviseOnPartial(subject, names) } as const
    }
  }
  for (const [subject, detail] of Object.entries(unknownDatabases ?? {}))
    yield {
      code: 'databasesUnknown',
      subject,
      text: `The databases of ${subject} are unknown`,
      detail,
      command: 'holdfast apply',
      affects: [],
    } as const
  // Nothing clears the notice after the last server source is removed.
  if (unknownDatabases && notices?.discoveryFailed)
    yield {
      ...doctor,
      code: 'discoveryFailed',
      text: 'The last search for new databases has failed',
      detail: notices.discoveryFailed,
    } as const
  if (unknownSources.length > 0) {
    const text = 'The configuration names sources that do not exist'
    yield {
      code: 'sourcesUnknown',
      text,
      detail: unknownSources.join('; '),
      command: 'holdfast database list',
      affects: [],
    } as const
  }
}

/** Says what to add to the configuration for the databases without a backup on the server of `source`. */
export const adviseOnUnlisted = (source: string, databases: readonly string[]): string =>
  `to back up every database, copy sources.${source} under a new name, and add "allDatabases: {}" to the copy. ` +
  `To go without a backup, add to sources.${source}: ignoreDatabases: ${JSON.stringify(databases)}`

/** Returns each source with the databases that it backs up only in part. */
export const groupPartialDatabases = (partial: CoverageGaps['partial']): [source: string, databases: string[]][] =>
  [...Map.groupBy(partial, ({ source }) => source)].map(([source, entries]) => [
    source,
    entries.map(({ database }) => database),
  ])

/** Says what to add to the configuration for the databases that `source` backs up only in part. */
export const adviseOnPartial = (source: string, databases: readonly string[]): string =>
  `to back up the rest, copy sources.${source} under a new name, without "schemas" and "tables". ` +
  `If the rest needs no backup, add to sources.${source}: ignoreDatabases: ${JSON.stringify(databases)}`

function formatNames(databases: readonly string[]): string {
  const more = databases.length > MAX_NAMES ? [`${databases.length - MAX_NAMES} more`] : []
  return formatList([...databases.slice(0, MAX_NAMES).map(printable), ...more])
}
