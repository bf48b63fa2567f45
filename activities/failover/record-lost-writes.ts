/** Records the writes that a failover has discarded, so that the status and every restore know of them. */
import { getSourceConfig } from '../../src/config/lookup.ts'
import { listGroupSources } from '../../src/config/sites.ts'
import type { LostWritesNotice } from '../../src/contract/failover.ts'
import { messageOf } from '../../src/core/errors.ts'
import type { LostWritesRecord, TimelineSighting } from '../../src/core/records/timelines.ts'
import { getTraits } from '../../src/drivers/registry.ts'
import { siteConnectionString } from '../../src/failover/site.ts'
import { listLostIntervals } from '../../src/history/lost-writes.ts'
import { createPointLister } from '../../src/restore/source-repositories.ts'
import { waitAtMost } from '../../src/util/process/output.ts'
import { readSighting, storeSighting } from '../restore/record-timeline.ts'
import { getSourceRepositories, type Services } from '../runtime/services.ts'
import { getFailoverGroup, resolveSite } from './resolve-site.ts'

/** A repository may have been lost with the old primary. The others have their record long before this. */
const WAIT_SECONDS = 5

/**
 * Stores the new timeline and the lost writes with the sources of a group, and with their databases. That also marks the
 * backups that were taken during the lost writes. Idempotent.
 *
 * @returns A warning for each source whose repositories have all refused the record.
 */
export async function recordLostWrites(services: Services, notice: LostWritesNotice, signal: AbortSignal) {
  const { config } = services
  const members = listGroupSources(config, notice.group)
  const sources = Object.keys(config.sources).filter((name) =>
    [name, getTraits(getSourceConfig(config, name)).walSource].some((source) => members.includes(source ?? '')),
  )
  if (sources.length === 0) return []

  const primary = await resolveSite(getFailoverGroup(config, notice.group), notice.primary, signal)
  const sighting = await readSighting(siteConnectionString(primary), signal)
  if (!sighting) return []
  const lostWrites = await buildRecord(services, members, sighting, notice)
  if (notice.rebuild && !lostWrites) return []

  const warnings: string[] = []
  const store = (source: string) =>
    storeSighting(services, source, { sighting: { ...sighting, lostWrites }, reason: 'failover' }).catch(
      (error: unknown) =>
        warnings.push(
          `Cannot record the lost writes for ${source}, so a restore may not mention them: ${messageOf(error)}`,
        ),
    )
  await waitAtMost(WAIT_SECONDS * 1000, Promise.all(sources.map(store)))
  return warnings
}

/** A rebuild completes the record of the failover, if there is one. Returns undefined if no period is known. */
async function buildRecord(
  services: Services,
  sources: readonly string[],
  sighting: TimelineSighting,
  { group, site, period, rebuild }: LostWritesNotice,
): Promise<LostWritesRecord | undefined> {
  const list = (source: string) => createPointLister(getSourceRepositories(services, source), WAIT_SECONDS).listAll()
  const points = rebuild ? (await Promise.all(sources.map(list))).flat(2) : []
  const open = listLostIntervals(points).findLast(
    ({ systemId, recorded }) => systemId === sighting.systemId && recorded?.site === site && !recorded.rebuild,
  )?.recorded

  const { from, to } = period ?? open ?? {}
  const timeline = open?.timeline ?? sighting.forks?.at(-1)?.timeline ?? sighting.timeline - 1
  return from && to ? { group, site, timeline, from, to, rebuild } : undefined
}
