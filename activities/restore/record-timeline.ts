/**
 * Records the new timeline of a cluster that was restored in place. Until its next backup, nothing else in the catalog
 * shows the fork.
 */
import { listPostgresSources, listSourceRepositories } from '../../src/config/lookup.ts'
import { messageOf } from '../../src/core/errors.ts'
import { getBranchKey, markForks } from '../../src/core/points/forked-history.ts'
import type { PointSummary, TimelineSighting } from '../../src/core/records/schemas.ts'
import { findNewestPoint } from '../../src/core/points/selection-rules.ts'
import { queryValue, withClient } from '../../src/postgres/connection/client.ts'
import { readTimelinePosition } from '../../src/postgres/replication/timeline-position.ts'
import { createPointLister } from '../../src/restore/source-repositories.ts'
import { withRepositoryTimeout } from '../../src/config/select-readable-replica.ts'
import { getSourceConfig, type Services, getSourceRepositories } from '../runtime/services.ts'

const START_TIME_SQL = 'select extract(epoch from pg_postmaster_start_time())::text'

/**
 * Stores the current timeline of `source` with every source that backs up the same server, including dumps. Idempotent.
 *
 * @returns Warnings. Never throws, because the restore has already succeeded.
 */
export async function recordTimeline(services: Services, source: string, signal: AbortSignal): Promise<string[]> {
  const warn = (name: string) => (error: unknown) => [
    `Cannot record the new timeline for ${name}, so a restore may default to discarded data: ${messageOf(error)}. Take a backup now: holdfast backup ${name}`,
  ]
  const readStartTime = async (name: string) =>
    withClient(await services.liveConnection(name), { signal }, (client) => queryValue(client, START_TIME_SQL))

  const recordForAll = async () => {
    const connection = await services.liveConnection(source)
    const position = await withClient(connection, { signal }, (client) =>
      readTimelinePosition(client, connection, signal),
    )
    if (!position) return []
    const sighting = { ...position, at: new Date().toISOString() }
    const startTime = await readStartTime(source)

    // A copy of a cluster has the same system identifier. Its restore says nothing about the history of the original.
    const record = (name: string) =>
      storeSighting(services, name, sighting, async () => name === source || (await readStartTime(name)) === startTime)
    const names = listPostgresSources(services.config).map(([name]) => name)
    return (await Promise.all(names.map((name) => record(name).then(() => [], warn(name))))).flat()
  }
  return recordForAll().catch(warn(source))
}

/**
 * Adds the record to the repositories of a source. A restore compares all of them, so this throws only if every
 * repository fails.
 */
async function storeSighting(
  services: Services,
  source: string,
  sighting: TimelineSighting,
  isSameServer: () => Promise<boolean>,
) {
  const { scan } = createPointLister(getSourceRepositories(services, source))
  const isRecorded = ({ sightings = [] }: PointSummary) =>
    sightings.some((known) => getBranchKey(known) === getBranchKey(sighting))
  const store = async (repository: string) => {
    const points = (await scan(repository)).points.filter(({ position }) => position?.systemId === sighting.systemId)
    const last = points.at(-1)
    if (!last || points.some(isRecorded) || !(await isSameServer())) return
    // Retention keeps the newest recovery point of the current history until a backup on the new timeline has replaced
    // it.
    const { id } = findNewestPoint(markForks(points, [{ ...last, sightings: [sighting] }])) ?? last
    const hold = { source, id, held: false, actor: 'holdfast', reason: 'restore in place', at: sighting.at, sighting }
    const catalog = await services.catalog(repository, { isPresent: true })
    const mayBeHidden = services.config.asOf !== undefined
    await withRepositoryTimeout(
      catalog.addHold({ format: 'holdfast/v1', type: 'hold', ...hold }, { mayBeHidden }),
      repository,
    )
  }
  const results = await Promise.allSettled(listSourceRepositories(getSourceConfig(services.config, source)).map(store))
  if (results.every((result) => result.status === 'rejected')) throw results[0]?.reason
}
