/** Finds the retained recovery points that no worker has the programs or extensions to restore. Performs no I/O. */
import { join } from 'node:path'
import type { Config } from '../../config/schema.ts'
import { listSourceHosts } from '../../config/sites.ts'
import { formatList, formatShortList, plural } from '../../core/format.ts'
import type { PointSummary } from '../../core/records/schemas.ts'
import { getFormat } from '../../drivers/registry.ts'
import { selectInstallation } from '../../postgres/programs.ts'
import { servesHosts, type WorkerPrograms } from '../../temporal/worker-programs.ts'

/** The recovery points of one source that need the same missing software. */
export interface MissingPrograms {
  source: string
  /** Such as `PostgreSQL 14`, `the extension postgis for PostgreSQL 16` or `gpg`. */
  names: string[]
  points: number
  oldestId: string
  /** The machines whose workers restore the source. */
  machines: string[]
}

/**
 * Compares the needs of recovery points with the software of the workers that would restore them. A source without such
 * a worker is skipped, because the status reports missing workers separately.
 *
 * @param points - Oldest first for each source. May include retired sources, which any data worker restores.
 */
export function findMissingPrograms(
  config: Config,
  points: readonly PointSummary[],
  workers: readonly WorkerPrograms[],
): MissingPrograms[] {
  return [...Map.groupBy(points, ({ source }) => source)].flatMap(([source, own]) => {
    const settings = config.sources[source]
    const binDir = settings && 'binDir' in settings ? settings.binDir : undefined
    const candidates = workers.filter((worker) => servesHosts(worker, settings ? listSourceHosts(config, source) : []))
    const machines = [...new Set(candidates.map(({ machine }) => machine))].sort()

    // Thousands of recovery points have only a few different needs.
    const found = new Map<string, MissingPrograms>()
    for (const alike of Map.groupBy(own, ({ driver, needs }) => JSON.stringify([driver, needs])).values()) {
      const [oldest] = alike as [PointSummary]
      const [names = []] = candidates
        .map((worker) => listMissing(oldest, worker, binDir))
        .sort((a, b) => a.length - b.length)
      if (names.length === 0) continue
      const entry = found.get(names.join()) ?? { source, names, points: 0, oldestId: oldest.id, machines }
      found.set(names.join(), { ...entry, points: entry.points + alike.length })
    }
    return [...found.values()]
  })
}

/**
 * Lists what one worker lacks for a recovery point. Selects the installation of PostgreSQL in the same way as a
 * restore.
 */
function listMissing(point: PointSummary, worker: WorkerPrograms, binDir: string | undefined): string[] {
  const { postgresql, extensions = [], programs = [] } = point.needs ?? {}
  const missing = [
    ...programs.filter((name) => worker.missing.includes(name)),
    ...(worker.missingBySource[point.source] ?? []),
  ]
  const isDump = getFormat(point) === 'dump'
  // A custom command can record a version of PostgreSQL too.
  if (postgresql === undefined || (!isDump && getFormat(point) !== 'cluster')) return [...new Set(missing)]

  const usable = worker.installations.filter(({ folder, isConfigured }) =>
    binDir ? join(folder, '.') === join(binDir, '.') : !isConfigured,
  )
  const selected = selectInstallation(usable, { version: String(postgresql), newer: isDump, server: true })
  if (!selected) missing.push(`PostgreSQL ${postgresql}${isDump ? ' or newer' : ''}${binDir ? ` in ${binDir}` : ''}`)
  const lacking = extensions.filter((name) => selected?.extensions?.includes(name) === false)
  if (selected && lacking.length > 0)
    missing.push(
      `the ${lacking.length > 1 ? 'extensions' : 'extension'} ${formatList(lacking)} for PostgreSQL ${Number.parseInt(selected.version, 10)}`,
    )
  return [...new Set(missing)]
}

/** Yields a health problem for each entry, with the source that it `affects`. */
export function* missingProgramReasons(found: readonly MissingPrograms[] = []) {
  for (const { source, names, points, oldestId, machines } of found)
    yield {
      code: 'programMissing',
      subject: source,
      isAboutSource: true,
      text: `No worker has ${formatList(names)}, which retained backups need`,
      detail: `It affects ${plural(points, 'recovery point')}, from ${oldestId} on. Install the software on ${formatShortList(machines)}`,
      command: `holdfast verify ${source} ${oldestId}`,
      affects: [source],
    } as const
}
