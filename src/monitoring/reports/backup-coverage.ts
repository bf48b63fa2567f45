/** Describes the current protection of each source, and finds data that no backup contains. */
import { hostname } from 'node:os'
import { listPostgresSources, listSourceRepositories } from '../../config/lookup.ts'
import { type Config, isCluster, type PostgresSourceConfig } from '../../config/schema.ts'
import { messageOf } from '../../core/errors.ts'
import { omittedNames } from '../../core/points/omissions.ts'
import { newestFirst } from '../../core/points/selection-rules.ts'
import { withClient } from '../../postgres/connection/client.ts'
import { parseConnection } from '../../postgres/connection/conninfo.ts'
import { mapConcurrently } from '../../util/concurrency/parallel.ts'
import { listRecoveryPoints, openPoint } from '../../history/list-points.ts'
import { isLocalSource } from '../status/storage-locations.ts'
import { resolveConnection } from '../../postgres/connection/configured-connection.ts'
import { formatAddress } from '../../postgres/privileges/login-rights.ts'
import type { CatalogProvider } from '../../repository/catalog/catalog.ts'

/** The current protection of one source. */
export interface SourceCoverage {
  source: string
  driver: string
  /** The calendar of each scheduled job of the source, by the name of the job. */
  schedules: Record<string, string>
  repositories: string[]
  /** The number of recovery points. Absent if the repository cannot be read. */
  points?: number
  oldestAt?: string
  newestVerifiedAt?: string
  /** Whether the newest recovery point is encrypted. */
  isEncrypted?: boolean
  /** Set to the name of this machine if the source's data is on it. */
  dataHost?: string
  /** Data of this source that its newest backup does not contain, or the reason why that is unknown. */
  gaps: string[]
}

/** Reads the newest manifest of each source. Never throws: an unreadable repository is reported in `gaps`. */
export const readSourceCoverage = (services: CatalogProvider, config: Config): Promise<SourceCoverage[]> =>
  mapConcurrently(Object.entries(config.sources), async ([source, settings]) => {
    const schedules = Object.fromEntries(
      Object.entries(settings.schedules).map(([job, { calendar }]) => [job, calendar]),
    )
    const isHere = settings.host === undefined && (await isLocalSource(settings).catch(() => false))
    const dataHost = isHere ? hostname() : undefined
    const coverage = {
      source,
      driver: settings.driver,
      schedules,
      repositories: listSourceRepositories(settings),
      dataHost,
    }
    try {
      const points = (await listRecoveryPoints(services, config, source)).points.toSorted(newestFirst)
      const [newest] = points
      if (!newest) return { ...coverage, points: 0, gaps: [`${source} has no recovery point.`] }
      const { manifest } = await openPoint(services, config, newest)
      return {
        ...coverage,
        points: points.length,
        oldestAt: points.at(-1)?.createdAt,
        newestVerifiedAt: points.find(({ verified }) => verified)?.createdAt,
        // pgBackRest encrypts by its own settings, which the manifest does not record.
        isEncrypted: manifest.reference ? undefined : manifest.encryption.recipients.length > 0,
        gaps: (manifest.omissions ?? []).map(
          (omission) => `${source}: ${omittedNames(omission)} (${omission.reason}).`,
        ),
      }
    } catch (error) {
      return { ...coverage, gaps: [`The backups of ${source} could not be read: ${messageOf(error)}`] }
    }
  })

/**
 * Lists the databases that share a PostgreSQL server with a source, but belong to no source. Sends one read-only query
 * per server.
 *
 * @returns One sentence per server that has such databases, or that could not be asked. Never throws.
 */
export async function findDatabasesWithoutSource(config: Config): Promise<string[]> {
  const findings: string[] = []
  const describeFailure = (source: string, reason: string) =>
    `The other databases on the server of ${source} were not listed: ${reason}`
  const locate = async ([source, settings]: [string, PostgresSourceConfig]) => {
    const connection = await resolveConnection(settings)
    const { user, dbname = user } = parseConnection(connection)
    return [{ source, settings, connection, dbname, address: formatAddress(connection) }]
  }
  const { physical = [], logical = [] } = Object.groupBy(listPostgresSources(config), ([, settings]) =>
    isCluster(settings) ? 'physical' : 'logical',
  )
  const clusters = (await mapConcurrently(physical, (entry) => locate(entry).catch(() => []))).flat()
  const dumps = await mapConcurrently(logical, (entry) =>
    locate(entry).catch((error: unknown) => {
      findings.push(describeFailure(entry[0], messageOf(error)))
      return []
    }),
  )
  for (const members of Map.groupBy(dumps.flat(), ({ settings, address }) => `${settings.host}/${address}`).values()) {
    const { source, settings, connection, address } = members[0] as (typeof members)[number]
    // A physical backup contains every database of its server.
    if (clusters.some((other) => other.address === address && [undefined, other.settings.host].includes(settings.host)))
      continue
    try {
      // The address of a source with its own worker is valid only on that worker's machine.
      if (settings.host !== undefined) throw new Error(`it is reached through the worker on ${settings.host}`)
      const { rows } = await withClient(
        connection,
        { applicationName: 'holdfast report', timeoutMs: 10_000 },
        (client) =>
          client.query<{ datname: string }>(
            'select datname from pg_catalog.pg_database where not datistemplate order by 1',
          ),
      )
      const others = rows.map(({ datname }) => datname).filter((name) => !members.some(({ dbname }) => dbname === name))
      if (others.length > 0)
        findings.push(`Databases on the server of ${source} that belong to no source: ${others.join(', ')}.`)
    } catch (error) {
      findings.push(describeFailure(source, messageOf(error)))
    }
  }
  return findings
}
