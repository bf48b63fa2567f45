/** The archives of `holdfast wal-push` that are the log of a source. */
import { copiesOf } from './copies.ts'
import type { Config, SourceConfig } from './schema.ts'

type From = Pick<Config, 'sources' | 'archives'>

/** Returns the names of the source's `holdfast wal-push` archives: the current one first, then the earlier ones. */
export function archivesOf(source: SourceConfig): string[] {
  const wal = 'wal' in source ? source.wal : undefined
  return wal && 'archive' in wal ? [wal.archive, ...wal.earlier] : []
}

/** Returns the names of the sources that use the archive. */
export const ownersOf = ({ sources }: Pick<From, 'sources'>, archive: string): string[] =>
  Object.keys(sources).filter((name) => archivesOf(sources[name] as SourceConfig).includes(archive))

/** Returns the pattern of segment names (`wal.names`) that the first source of the archive configures, if any. */
export function namesIn(config: Pick<From, 'sources'>, archive: string): string | undefined {
  const [owner] = ownersOf(config, archive).map((name) => config.sources[name])
  const wal = owner && 'wal' in owner ? owner.wal : undefined
  return wal && 'names' in wal ? wal.names : undefined
}

/** Returns the archives of the source that have a retention period (`keep`). */
export function keptLogs({ archives }: Pick<From, 'archives'>, source: SourceConfig): { archive: string; keep: string }[] {
  return archivesOf(source).flatMap((archive) => {
    const keep = archives[archive]?.keep
    return keep === undefined ? [] : [{ archive, keep }]
  })
}

/** Returns the archives of the source that are replicated to the repository `to`. */
export function copiedLogs({ archives }: Pick<From, 'archives'>, source: SourceConfig, to: string): string[] {
  const wanted = copiesOf(source).some((copy) => copy.to === to && copy.log)
  return wanted ? archivesOf(source).filter((archive) => archives[archive]?.repository !== to) : []
}

/**
 * Returns the archive's own repository if it is also a replica repository of the source with `log` enabled, otherwise an empty list. The
 * replicas in that repository use the original archive.
 */
export function copiesBeside({ archives }: Pick<From, 'archives'>, source: SourceConfig, archive: string): string[] {
  return copiesOf(source).flatMap(({ to, log }) => (log && archives[archive]?.repository === to ? [to] : []))
}

/** Returns the repositories that store the archive: its own repository first, then its replica repositories. */
export function placesOfLog(config: From, archive: string): string[] {
  const own = config.archives[archive]?.repository
  const sources = ownersOf(config, archive).map((name) => config.sources[name] as SourceConfig)
  const copies = sources.flatMap((source) =>
    copiesOf(source).flatMap(({ to }) => (copiedLogs(config, source, to).includes(archive) ? [to] : [])),
  )
  return [...new Set([...(own === undefined ? [] : [own]), ...copies])]
}
