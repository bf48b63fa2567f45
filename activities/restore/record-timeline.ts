/**
 * Records the new timeline of a cluster after a restore in place or a failover. Until its next backup, nothing else in
 * the catalog shows the fork.
 */
import { isDeepStrictEqual } from 'node:util'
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
export async function recordTimeline(
  services: Services,
  source: string,
  signal: AbortSignal,
  reason = 'restore in place',
): Promise<string[]> {
  const warn = (name: string) => (error: unknown) => [
    `Cannot record the new timeline for ${name}, so a restore may default to discarded data: ${messageOf(error)}. Take a backup now: holdfast backup ${name}`,
  ]
  const readStartTime = async (name: string) =>
    withClient(await services.liveConnection(name), { signal }, (client) => queryValue(client, START_TIME_SQL))

  const recordForAll = async () => {
    const connection = await services.liveConnection(source)
    const sighting = await readSighting(connection, signal)
    if (!sighting) return []
    const startTime = await readStartTime(source)

    // A copy of a cluster has the same system identifier. Its restore says nothing about the history of the original.
    const isSameServer = async (name: string) => name === source || (await readStartTime(name)) === startTime
    const record = (name: string) => storeSighting(services, name, { sighting, reason }, () => isSameServer(name))
    const names = listPostgresSources(services.config).map(([name]) => name)
    return (await Promise.all(names.map((name) => record(name).then(() => [], warn(name))))).flat()
  }
  return recordForAll().catch(warn(source))
}

/** Returns the current timeline of a server, or undefined if the login may not read it. */
export async function readSighting(connection: string, signal: AbortSignal): Promise<TimelineSighting | undefined> {
  const position = await withClient(connection, { signal }, (client) =>
    readTimelinePosition(client, connection, signal),
  )
  return position && { ...position, at: new Date().toISOString() }
}

/**
 * Adds the record to the repositories of a source. A restore compares all of them, so this throws only if every
 * repository fails.
 */
export async function storeSighting(
  services: Services,
  source: string,
  { sighting, reason }: { sighting: TimelineSighting; reason: string },
  isSameServer = async () => true,
) {
  const { scan } = createPointLister(getSourceRepositories(services, source))
  const isSame = (known: Omit<TimelineSighting, 'at'>) =>
    getBranchKey(known) === getBranchKey(sighting) &&
    (!sighting.lostWrites || isDeepStrictEqual(known.lostWrites, JSON.parse(JSON.stringify(sighting.lostWrites))))
  const isRecorded = ({ position, sightings = [] }: PointSummary) => [position ?? [], sightings].flat().some(isSame)
  const store = async (repository: string) => {
    const points = (await scan(repository)).points.filter(({ position }) => position?.systemId === sighting.systemId)
    const last = points.at(-1)
    if (!last || points.some(isRecorded) || !(await isSameServer())) return
    // Retention keeps the newest recovery point of the current history until a backup on the new timeline has replaced
    // it.
    const { id } = findNewestPoint(markForks(points, [{ ...last, sightings: [sighting] }])) ?? last
    const hold = { source, id, held: false, actor: 'holdfast', reason, at: sighting.at, sighting }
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
