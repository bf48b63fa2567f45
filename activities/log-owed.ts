/** What of a log its copies are still to be given: the points there are replayed with it, and once it is gone the gap stays for ever. */
import { listReplicatedArchives, listArchiveOwners, listArchiveRepositories } from '../src/config/logs.ts'
import { listWalFiles } from '../src/wal/contents.ts'
import { readPointInventory, mergeInventories } from './archive-expiry.ts'
import { readFormerSourcePoints } from './log-points.ts'
import { type WalArchiveAnalysis, createWalPrunePlanner, type WalArchiveLocation } from './logs.ts'
import { type Services, getSourceConfig } from './services.ts'

/**
 * Shortens the list of prunable segments so that it ends before the first segment that a replica needs and lacks. Pruning that segment
 * would leave a permanent gap in the replica. Errors of replica repositories are passed on.
 */
export async function excludeUnreplicated<T extends WalArchiveAnalysis>(
  services: Services,
  place: WalArchiveLocation,
  examined: T,
  host?: string,
): Promise<T> {
  let remaining = examined
  if (place.repository !== undefined) return remaining
  const [, ...copies] = listArchiveRepositories(services.config, place.archive)
  for (const to of copies) if (remaining.go.length > 0) remaining = await excludeUnreplicatedTo(to, services, place, remaining, host)
  return remaining
}

async function excludeUnreplicatedTo<T extends WalArchiveAnalysis>(
  to: string,
  services: Services,
  { source, archive }: WalArchiveLocation,
  examined: T,
  host: string | undefined,
): Promise<T> {
  const { config } = services
  const { go, held, needed } = examined
  const owners = listArchiveOwners(config, archive).filter((name) =>
    listReplicatedArchives(config, getSourceConfig(config, name), to).includes(archive),
  )
  const known = [...owners.map((name) => readPointInventory(services, name, to)), readFormerSourcePoints(services, { source, archive }, to)]
  const { points, untrusted } = mergeInventories(await Promise.all(known))
  const wanted = (await createWalPrunePlanner(services, { source, archive }, { points, host }))(held)
  if (untrusted.length === 0 && wanted.left !== undefined) return examined
  const replicated = (await listWalFiles({ archive, store: await services.store(to) })).held.map(({ name }) => name)
  const settled = new Set([...replicated, ...(untrusted.length > 0 ? [] : wanted.go)])
  const first = go.findIndex((name) => !settled.has(name))
  if (first < 0) return examined
  const by = `${untrusted[0] ?? wanted.needed?.by} in ${to}, which lacks them,`
  return { ...examined, go: go.slice(0, first), needed: { segments: go.length - first + (needed?.segments ?? 0), by } }
}
