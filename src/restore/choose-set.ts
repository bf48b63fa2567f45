/** Chooses the recovery set that a restore of a set, a drill or `recover` uses. */
import { mapConcurrently } from '../util/concurrency/parallel.ts'
import { getConfigEntry } from '../config/lookup.ts'
import type { Config } from '../config/schema.ts'
import { errors, messageOf } from '../core/errors.ts'
import { describeFork, isAbandonedPoint } from '../core/points/forked-history.ts'
import { indexPoints } from '../core/points/point-index.ts'
import { type SetRecord, sortByDependencies } from '../core/points/sets.ts'
import { warnIfAfterShrink } from '../core/retention/shrink.ts'
import { describeVerificationFailure } from '../core/points/verification-failures.ts'
import { mergeListings } from '../core/warm-standby.ts'
import type { Warning } from '../core/warnings.ts'
import { withRepositoryTimeout } from '../config/select-readable-replica.ts'
import { type SourceRepositories, createPointLister } from './source-repositories.ts'
import type { CatalogProvider } from '../repository/catalog/catalog.ts'

/**
 * Returns the set with the ID `recoverySet`. By default, returns the newest complete set whose recovery points a
 * restore would not skip. Searches replica repositories too. The restore of each member adds the warnings about its
 * recovery point.
 *
 * @throws NOT_FOUND if no repository has such a set.
 */
export async function chooseRecoverySet(
  services: CatalogProvider & { config: Config },
  openSource: (source: string) => SourceRepositories,
  { set, recoverySet }: { set: string; recoverySet?: string },
): Promise<SetRecord & { warnings?: Warning[] }> {
  const { config } = services
  const sources = listSetMembers(config, set).map(({ name }) => openSource(name))
  const bySource = sources.map(({ names }) => names)

  // The sources' own repositories come first, so their records take precedence over replicas.
  const repositories = [...new Set([...bySource.flatMap(([own]) => own ?? []), ...bySource.flat()])]
  const failures: unknown[] = []
  const warnings: Warning[] = []
  const list = async (repository: string) =>
    (await services.catalog(repository)).listSets(set, (error) => {
      failures.push(error)
      warnings.push({
        id: 'repository-unreadable',
        message: `Skipped an invalid record in ${repository}, which may be a newer recovery set: ${error.message}`,
      })
    })
  const answers = await Promise.allSettled(
    repositories.map((repository) => withRepositoryTimeout(list(repository), repository)),
  )
  const records = answers.flatMap((answer, index) => {
    if (answer.status === 'fulfilled') return answer.value
    failures.push(answer.reason)
    warnings.push({
      id: 'repository-unreadable',
      message: `Cannot read the repository ${repositories[index]}, which may have a newer recovery set: ${messageOf(answer.reason)}`,
    })
    return []
  })

  const named = records.find(({ id }) => id === recoverySet)
  if (named) return named

  // A repository that has just failed is not asked again.
  const complete = records
    .filter(({ complete }) => complete)
    .sort((a, b) => Date.parse(b.createdAt) - Date.parse(a.createdAt))
  const readable = repositories.filter((_, index) => answers[index]?.status === 'fulfilled')
  const reachable = sources.map((source) => ({
    ...source,
    names: source.names.filter((name) => readable.includes(name)),
  }))
  const newest = recoverySet === undefined ? await findUsableSet(reachable, complete, warnings) : undefined
  if (newest) return warnings.length > 0 ? { ...newest, warnings } : newest
  if (failures.length > 0) throw failures[0]
  throw errors.notFound(
    recoverySet === undefined ? `${set} has no complete recovery set` : `${set} has no recovery set ${recoverySet}`,
    {
      object: recoverySet ?? set,
      next: `holdfast set list ${set}${config.asOf ? ` --as-of ${config.asOf}` : ''}`,
    },
  )
}

/**
 * Returns the first of `records` that has no abandoned recovery point and, if possible, no failed recovery point that
 * the set requires. Adds a warning if that skips a record, or if a source had shrunk.
 *
 * @throws NOT_FOUND if every record has an abandoned recovery point.
 */
async function findUsableSet(sources: SourceRepositories[], records: SetRecord[], warnings: Warning[]) {
  const [newest] = records
  if (!newest) return undefined
  const listings = new Map(
    await mapConcurrently(sources, async (repositories) => {
      const { listAll, markAcrossRepositories } = createPointLister(repositories)
      return [repositories.source, await markAcrossRepositories(mergeListings(await listAll()))] as const
    }),
  )
  const listMembers = ({ members }: SetRecord) =>
    members.flatMap(({ source, id = '', required, alternatives }) => {
      const points = listings.get(source) ?? []
      const point = indexPoints(points).get(id)
      return point ? { source, point, points, isIndispensable: required && !alternatives } : []
    })
  const findFork = (record: SetRecord) =>
    listMembers(record).flatMap(({ source, point }) =>
      isAbandonedPoint(point) ? `in ${source}, ${describeFork(point)}` : [],
    )[0]
  const findFailure = (record: SetRecord) =>
    listMembers(record).flatMap(({ source, point, points, isIndispensable }) => {
      const failure = isIndispensable && describeVerificationFailure(point, points)
      return failure ? `${point.id} of ${source}: ${failure}` : []
    })[0]

  const current = records.filter((record) => !findFork(record))
  const chosen = current.find((record) => !findFailure(record)) ?? current[0]
  const reason = findFork(newest) ?? findFailure(newest)
  if (!chosen)
    throw errors.notFound(`${newest.set} has no recovery set in the current history: ${reason}`, {
      object: newest.set,
      next: `holdfast backup --set ${newest.set}. To use the abandoned data, name its recovery set: ${newest.id}`,
    })
  if (chosen !== newest)
    warnings.push({
      id: 'point-choice',
      message: `The recovery set ${newest.id} is newer, but was not used: ${reason}`,
    })
  warnings.push(...listMembers(chosen).flatMap(({ point, points }) => warnIfAfterShrink(point, points)))
  return chosen
}

/** Returns the members of a set in restore order. */
export function listSetMembers(config: Config, set: string): { name: string; required: boolean; after: string[] }[] {
  const { sources, order } = getConfigEntry('set', config.sets, set)
  const members = sources.map((entry) =>
    typeof entry === 'string' ? { name: entry, required: true, after: [] as string[] } : entry,
  )
  if (order === 'dependency') return sortByDependencies(members)
  return members.map((member, index) => ({
    ...member,
    after: members.slice(Math.max(0, index - 1), index).map(({ name }) => name),
  }))
}
