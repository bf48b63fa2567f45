/**
 * Finds retired sources, which were removed from the configuration but still have recovery points in a configured
 * repository.
 */
import { type Config, logicalSource, type LogicalSourceConfig } from '../schema.ts'
import { errors, type HoldfastError } from '../../core/errors.ts'
import type { PointSummary } from '../../core/records/schemas.ts'
import { newestFirst } from '../../core/points/selection-rules.ts'
import { getFormat } from '../../drivers/registry.ts'
import type { CatalogProvider } from '../../repository/catalog/catalog.ts'
import { name as nameSchema } from '../../util/settings/values.ts'
import { withRepositoryTimeout } from '../select-readable-replica.ts'
import { findInventoryError } from '../lookup.ts'

/** A source that exists only in the repositories. */
export interface RetiredSource {
  source: string
  /**
   * True if its newest recovery point is a PostgreSQL dump. Other formats need the lost settings of the source for most
   * restores.
   */
  isDump: boolean
  /**
   * The repositories that have its recovery points, starting with the repository that has the newest. Repositories that
   * did not answer come last.
   */
  repositories: string[]
  /** Set if the source may instead be a live database in an unreadable inventory. It can be restored all the same. */
  inventoryError?: HoldfastError
}

/** The workflows that accept a retired source. None of them needs the live source, or deletes a recovery point. */
export const RETIRED_SOURCE_WORKFLOWS: readonly string[] = [
  'restore',
  'verifyRestore',
  'discardInstance',
  'keepInstance',
]

/**
 * Searches all repositories for a source that is not configured. Never throws.
 *
 * @returns `retired` if a repository has recovery points of the source. `isComplete` is false if a repository did not
 *   answer.
 */
export async function findRetiredSource(
  { catalog }: CatalogProvider,
  config: Config,
  source: string,
): Promise<{ retired?: RetiredSource; isComplete: boolean }> {
  if (Object.hasOwn(config.sources, source) || !nameSchema.safeParse(source).success) return { isComplete: true }
  const found: (PointSummary & { repository: string })[] = []
  const silent: string[] = []
  const search = async (repository: string) => {
    const listing = catalog(repository).then((opened) => opened.listPoints(source))
    const [newest] = (await withRepositoryTimeout(listing, repository)).toSorted(newestFirst)
    if (newest) found.push({ ...newest, repository })
  }
  const names = Object.keys(config.repositories)
  await Promise.all(names.map((repository) => search(repository).catch(() => silent.push(repository))))

  // Ties keep the configured order, so that every worker takes the same repository for the source's own.
  found.sort(
    (a, b) =>
      Date.parse(b.createdAt) - Date.parse(a.createdAt) || names.indexOf(a.repository) - names.indexOf(b.repository),
  )
  const repositories = [...found.map(({ repository }) => repository), ...silent]
  const isDump = found[0] !== undefined && getFormat(found[0]) === 'dump'
  return {
    retired: found[0] && {
      source,
      isDump,
      repositories,
      inventoryError: isDump ? findInventoryError(config) : undefined,
    },
    isComplete: silent.length === 0,
  }
}

/**
 * Returns substitute settings for a retired source: the defaults of a dump, and the scratch directory
 * of other sources.
 */
export function buildRetiredSettings(
  { sources }: Config,
  [repository = 'none', ...replicas]: readonly string[] = [],
): LogicalSourceConfig {
  const scratchDir = Object.values(sources).find(({ host, scratchDir }) => host === undefined && scratchDir)?.scratchDir
  return logicalSource.parse({
    driver: 'postgres-logical',
    connection: 'dbname=retired',
    repository,
    replicas,
    scratchDir,
  })
}

/**
 * Returns a configuration that also has the retired source. It serves only to read recovery points: never schedule or
 * prune with it.
 */
export const addRetiredSource = (config: Config, { source, repositories }: RetiredSource): Config => ({
  ...config,
  sources: { ...config.sources, [source]: buildRetiredSettings(config, repositories) },
})

/** Returns the result of {@link addRetiredSource} if the source is retired, and otherwise `config`. */
export async function includeIfRetired(services: CatalogProvider, config: Config, source: string): Promise<Config> {
  const { retired } = await findRetiredSource(services, config, source)
  return retired ? addRetiredSource(config, retired) : config
}

/** Returns the names of the retired sources in a listing of all recovery points, sorted. Empty if that is unknown. */
export const listRetiredSources = (config: Config, points: readonly PointSummary[]): string[] =>
  findInventoryError(config)
    ? []
    : [...new Set(points.map(({ source }) => source))].filter((source) => !Object.hasOwn(config.sources, source)).sort()

/** Returns the command that restores a retired source. */
export const formatRetiredRestoreCommand = ({ source, isDump }: RetiredSource): string =>
  `holdfast restore ${source}${isDump ? '' : ' --offline --into FOLDER'}`

/** Returns the error for an operation that needs the settings or the live system of a retired source. */
export const retiredSourceError = (retired: RetiredSource): HoldfastError =>
  retired.inventoryError ??
  errors.inputInvalid(
    `${retired.source} is retired: it has recovery points, but this operation needs its entry in the configuration`,
    {
      object: retired.source,
      next: `add the source to holdfast.yaml again, or restore a copy: ${formatRetiredRestoreCommand(retired)}${retired.isDump ? ' [--server NAME --into DATABASE]' : ''}`,
    },
  )
