/** The archives of `holdfast wal-push` that are the log of a source. */
import { listReplicaTargets } from './copies.ts'
import type { Config, SourceConfig } from './schema.ts'

type ArchiveSections = Pick<Config, 'sources' | 'archives'>

/** Returns the names of the source's `holdfast wal-push` archives: the current one first, then the earlier ones. */
export function listSourceArchives(source: SourceConfig): string[] {
  const wal = 'wal' in source ? source.wal : undefined
  return wal && 'archive' in wal ? [wal.archive, ...wal.earlier] : []
}

/** Returns the names of the sources that use the archive. */
export const listArchiveOwners = ({ sources }: Pick<ArchiveSections, 'sources'>, archive: string): string[] =>
  Object.keys(sources).filter((name) => listSourceArchives(sources[name] as SourceConfig).includes(archive))

/** Returns the pattern of segment names (`wal.names`) that the first source of the archive configures, if any. */
export function getSegmentNamePattern(config: Pick<ArchiveSections, 'sources'>, archive: string): string | undefined {
  const [owner] = listArchiveOwners(config, archive).map((name) => config.sources[name])
  const wal = owner && 'wal' in owner ? owner.wal : undefined
  return wal && 'names' in wal ? wal.names : undefined
}

/** Returns the archives of the source that have a retention period (`keep`). */
export function listArchiveRetention(
  { archives }: Pick<ArchiveSections, 'archives'>,
  source: SourceConfig,
): { archive: string; keep: string }[] {
  return listSourceArchives(source).flatMap((archive) => {
    const keep = archives[archive]?.keep
    return keep === undefined ? [] : [{ archive, keep }]
  })
}

/** Returns the archives of the source that are replicated to the repository `to`. */
export function listReplicatedArchives({ archives }: Pick<ArchiveSections, 'archives'>, source: SourceConfig, to: string): string[] {
  const wanted = listReplicaTargets(source).some((copy) => copy.to === to && copy.log)
  return wanted ? listSourceArchives(source).filter((archive) => archives[archive]?.repository !== to) : []
}

/**
 * Returns the archive's own repository if it is also a replica repository of the source with `log` enabled, otherwise an empty list. The
 * replicas in that repository use the original archive.
 */
export function listReplicasSharingArchive(
  { archives }: Pick<ArchiveSections, 'archives'>,
  source: SourceConfig,
  archive: string,
): string[] {
  return listReplicaTargets(source).flatMap(({ to, log }) => (log && archives[archive]?.repository === to ? [to] : []))
}

/** Returns the repositories that store the archive: its own repository first, then its replica repositories. */
export function listArchiveRepositories(config: ArchiveSections, archive: string): string[] {
  const own = config.archives[archive]?.repository
  const sources = listArchiveOwners(config, archive).map((name) => config.sources[name] as SourceConfig)
  const copies = sources.flatMap((source) =>
    listReplicaTargets(source).flatMap(({ to }) => (listReplicatedArchives(config, source, to).includes(archive) ? [to] : [])),
  )
  return [...new Set([...(own === undefined ? [] : [own]), ...copies])]
}
