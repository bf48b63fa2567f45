/** Recovery points with the repositories that have them: each is told once, however many copies of it there are. */
import type { Catalog } from '../catalog/catalog.ts'
import type { Problem } from '../catalog/generations.ts'
import type { PublishedManifest } from '../catalog/manifests.ts'
import { createSeen, type Seen } from '../catalog/survey.ts'
import { type CopyTarget, copiesOf, placesToLook, repositoriesOf } from '../config/copies.ts'
import type { Config, SourceConfig } from '../config/schema.ts'
import { longestInterval, parseCalendar } from '../core/calendar.ts'
import { behindSince } from '../core/copies.ts'
import { seconds } from '../core/duration.ts'
import { HoldfastError } from '../core/errors.ts'
import { firstOf } from '../core/places.ts'
import { newestFirst } from '../core/points.ts'
import { standingFailures } from '../core/proofs.ts'
import type { Omission, PointSummary } from '../core/records.ts'
import { fillOf, type RepositoryFill } from '../core/repository-fill.ts'

/** Opens the catalogue of a repository by its name. */
export interface Repositories {
  catalog(repository: string): Promise<Catalog>
}

export type PlacedPoint = PointSummary & {
  /** Of a source with copies: where it is, its own repository first. */
  repositories?: string[]
}

export interface CopiesStatus {
  repository: string
  points: number
  newest?: string
  ageHours?: number
  /** Copies whose proof failed, and no later one has cleared it. */
  failed?: string[]
  /** Present if a copy is overdue: the time (ISO 8601) since which the replica has been behind. */
  staleSince?: string
}

export interface Places {
  points: PlacedPoint[]
  /** What cannot be trusted, and repositories that do not answer while another one has the same points. */
  problems: Problem[]
  /** By source. */
  copies: Record<string, CopiesStatus[]>
  /** Each repository that answered, with its limit; none where only one source was asked for. */
  repositories: RepositoryFill[]
}

/** What earlier looks found, by repository: see Seen. */
export type SeenPlaces = Map<string, Seen>

/** Of one source, or of all. Throws where a repository does not answer of which there are no copies. */
export async function surveyPlaces({ catalog }: Repositories, config: Config, source?: string, seen?: SeenPlaces): Promise<Places> {
  const own = source === undefined ? undefined : config.sources[source]
  const repositories = own ? repositoriesOf(own) : Object.keys(config.repositories)
  const surveys = await Promise.all(
    repositories.map(async (repository) => {
      try {
        return { repository, ...(await (await catalog(repository)).survey(source, seenOf(repository))) }
      } catch (error) {
        if (!(error instanceof HoldfastError) || !isCopied(config, repository)) throw error
        return { repository, points: [], problems: [{ key: repository, code: error.code, message: error.message }], error }
      }
    }),
  )
  if (surveys.every((survey) => 'error' in survey)) for (const { error } of surveys as { error: unknown }[]) throw error
  const found = new Map(surveys.map(({ repository, points }) => [repository, points]))
  const answered = source === undefined ? surveys.filter((survey) => !('error' in survey)) : []
  return {
    points: eachOnce(found, config),
    problems: surveys.flatMap(({ problems }) => problems),
    copies: Object.fromEntries(
      Object.entries(config.sources).flatMap(([name, one]) => {
        const copies = copiesOf(one).map((target) => copiesStatus(target, name, one, found))
        return copies.length > 0 && (source === undefined || source === name) ? [[name, copies]] : []
      }),
    ),
    repositories: answered.map(({ repository, points }) => fillOf(repository, config.repositories[repository]?.limit ?? {}, points)),
  }

  function seenOf(repository: string): Seen | undefined {
    if (seen && !seen.has(repository)) seen.set(repository, createSeen())
    return seen?.get(repository)
  }
}

/** Whether what is there is somewhere else as well. */
const isCopied = ({ sources }: Config, repository: string): boolean =>
  Object.values(sources).some((source) => copiesOf(source).length > 0 && repositoriesOf(source).includes(repository))

function eachOnce(found: ReadonlyMap<string, readonly PointSummary[]>, { sources }: Config): PlacedPoint[] {
  const points = new Map<string, PlacedPoint>()
  for (const [repository, some] of found)
    for (const point of some) {
      const name = `${point.source}/${point.id}`
      const source = sources[point.source]
      if (!source || copiesOf(source).length === 0) points.set(`${repository}/${name}`, point)
      else {
        const before = points.get(name)
        const isOwn = repository === source.repository
        const places = [...(before?.repositories ?? []), repository]
        points.set(name, { ...(before && !isOwn ? before : point), repositories: isOwn ? [...new Set([repository, ...places])] : places })
      }
    }
  const all = [...points.values()]
  return all.some(({ repositories }) => repositories) ? all.sort((a, b) => byName(a, b)) : all
}

const byName = (a: PointSummary, b: PointSummary): number => (a.source === b.source ? -newestFirst(a, b) : a.source < b.source ? -1 : 1)

/** Time allowed for a copy after it was due, if the source has no `freshness`. */
const DEFAULT_COPY_DELAY = '1d'

function copiesStatus(
  { to, kinds, schedule }: CopyTarget,
  source: string,
  { repository, freshness = DEFAULT_COPY_DELAY }: SourceConfig,
  found: ReadonlyMap<string, readonly PointSummary[]>,
): CopiesStatus {
  const pointsIn = (name: string) => (found.get(name) ?? []).filter((point) => point.source === source).sort(newestFirst)
  const points = pointsIn(to)
  const [newest] = points
  const failed = standingFailures(points).map(({ id }) => id)
  const since = behindSince(pointsIn(repository), points, kinds)
  const allowedSeconds = seconds(freshness) + (schedule ? longestInterval(parseCalendar(schedule.calendar)) : 0)
  return {
    repository: to,
    points: points.length,
    ...(newest && { newest: newest.id, ageHours: (Date.now() - Date.parse(newest.createdAt)) / 3_600_000 }),
    ...(failed.length > 0 && { failed }),
    ...(since !== undefined && Date.now() - Date.parse(since) > allowedSeconds * 1000 && { staleSince: since }),
  }
}

export interface PointPlace extends PublishedManifest {
  catalog: Catalog
  /** Undefined for a source that the configuration does not know. */
  repository: string | undefined
  /** Other repositories that have the point. */
  others: string[]
}

/** The point from the repository that is named, or from the first of its source's that has it. */
export async function openPoint(
  { catalog }: Repositories,
  config: Config,
  { source, id, repository }: { source: string; id: string; repository?: string | undefined },
): Promise<PointPlace> {
  const own = config.sources[source]
  const all = own ? repositoriesOf(own) : Object.keys(config.repositories).slice(0, 1)
  const { given, failures } = await firstOf(
    own ? placesToLook(own, source, repository) : repository === undefined ? all : [repository],
    async (place) => {
      const opened = await catalog(place)
      const published = await opened.readManifest(source, id)
      return { ...published, catalog: opened, repository: own && place, others: await havingIt(all.filter((name) => name !== place)) }
    },
    () => true,
  )
  if (given) return given
  throw failures[0]?.error

  async function havingIt(names: string[]): Promise<string[]> {
    const has = await Promise.all(names.map(async (name) => (await catalog(name)).hasManifest(source, id).catch(() => false)))
    return names.filter((_, index) => has[index])
  }
}

/** Reads the omissions of a recovery point from its manifest. Throws if no repository can provide the manifest. */
export async function omissionsOf(
  repositories: Repositories,
  config: Config,
  { source, id }: Pick<PointSummary, 'source' | 'id'>,
): Promise<Omission[]> {
  return (await openPoint(repositories, config, { source, id })).manifest.omissions ?? []
}

/** How long the last verified restore of the point took, with its checks. */
export async function restoreSecondsOf(
  { catalog }: Repositories,
  config: Config,
  { source, id }: PointSummary,
): Promise<number | undefined> {
  const repository = config.sources[source]?.repository
  const proofs = repository === undefined ? [] : await (await catalog(repository)).proofsOf(source, id)
  return proofs.findLast(({ ok, depth }) => ok && (depth === 'restore' || depth === 'full'))?.seconds
}
