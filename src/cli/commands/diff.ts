/**
 * Implements `point diff`, which previews a restore in place or compares two recovery points. The command is read-only
 * and does not need Temporal.
 */
import { hostname } from 'node:os'
import { Option } from 'commander'
import { getSourceConfig } from '../../config/lookup.ts'
import { errors } from '../../core/errors.ts'
import { createSilentContext } from '../../core/progress.ts'
import { formatBytes, printable } from '../../core/format.ts'
import type { PointDifference } from '../../core/points/manifest-diff.ts'
import { type PointSelection, requireDefaultPoint, selectDefaultPoint } from '../../core/points/selection-rules.ts'
import type { Warning } from '../../core/warnings.ts'
import type { DriverRestoreOptions } from '../../driver-kit/job.ts'
import { formatChangeLines } from '../../driver-kit/confirm-in-place.ts'
import type { Catalog } from '../../repository/catalog/catalog.ts'
import { createArtifactSource } from '../../repository/stream/artifact-source.ts'
import { diffRecoveryPoints } from '../../history/list-points.ts'
import { formatWarnings } from '../../results/format-result.ts'
import type { CliCommand } from '../global-options-and-errors.ts'
import { collectRepeated, type CommandContext, withInterruptSignal, withServices } from '../context.ts'
import { readWithReplicaFallback } from '../../config/select-readable-replica.ts'

interface DiffOptions {
  source: string
  recoveryPoint?: string
  other?: string
  part?: string[]
  pattern?: string[]
  mode?: DriverRestoreOptions['mode']
  repository?: string
}

/** Registers `diff` as a subcommand of `point`. */
export function addDiffCommand(point: CliCommand): void {
  point
    .command('diff <source> [recovery-point] [other]')
    .description('show what a restore in place would change, or compare two recovery points')
    .option('--part <name>', 'compare only this part; repeatable', collectRepeated)
    .option('--pattern <glob>', 'compare only the files or keys that match; repeatable', collectRepeated)
    .addOption(new Option('--mode <mode>', 'assume this restore mode').choices(['replace', 'upsert']))
    .option('--repository <name>', 'read the replicas in this repository')
    .handle<DiffOptions>((context, options) => {
      const { recoveryPoint = 'latest', other } = options
      if (other !== undefined) return comparePoints(context, [recoveryPoint, other], options)
      return withInterruptSignal((signal) => previewRestore(context, options, signal))
    })
}

function previewRestore(context: CommandContext, options: DiffOptions, signal: AbortSignal): Promise<void> {
  const { source, recoveryPoint = 'latest', part: parts, pattern: patterns, mode, repository } = options
  return withServices(context, async (services, config) => {
    getSourceConfig(config, source)
    const { inPlace, kind } = await services.driver(source)
    const diff = inPlace?.diff?.bind(inPlace)
    if (!diff)
      throw errors.inputInvalid(`Cannot compare ${source} with the live data: its driver ${kind} does not support it`, {
        object: source,
        next: `restore to a new instance and compare there: holdfast restore ${source}`,
      })
    let selected: PointSelection | undefined
    const compared = await readWithReplicaFallback(
      services,
      config,
      { source, repository },
      async ({ catalog, repository }) => {
        // Resolve `latest` only once, so that a fallback to a replica uses the same recovery point.
        selected ??= await selectDiffPoint(catalog, source, recoveryPoint)
        const { manifest } = await catalog.readManifest(source, selected.id)
        const store = await services.store(repository)
        const artifacts = createArtifactSource({
          store,
          identityFile: config.encryption.identityFile,
          findHeaders: catalog.headers(),
          signal,
        })
        const options = { ...(parts && { parts }), ...(patterns && { patterns }), ...(mode && { mode }) }
        return {
          ...(await diff({ context: createSilentContext(signal), manifest, artifacts, options })),
          id: manifest.id,
        }
      },
    )
    const warnings = [...(selected?.warnings ?? []), ...compared.warnings]
    const { id, target, added, changed, removed, same, changes, estimate = [] } = compared.found
    const more = added + changed + removed - changes.length
    context.output.result({ source, repository: compared.repository, host: hostname(), ...compared.found, warnings }, [
      `Restoring ${id} over ${target} on ${hostname()}: ${added} added, ${changed} changed, ${removed} removed, ${same} the same`,
      ...formatChangeLines(compared.found),
      more > 0 ? `and ${more} more` : undefined,
      ...estimate,
      ...formatWarnings(warnings),
    ])
  })
}

async function selectDiffPoint(catalog: Catalog, source: string, recoveryPoint: string): Promise<PointSelection> {
  if (recoveryPoint !== 'latest') return { id: recoveryPoint, warnings: [] }
  const points = await catalog.listPoints(source)
  requireDefaultPoint(points)
  const found = selectDefaultPoint(points, Date.now())
  if (found) return found
  throw errors.notFound(`${source} has no recovery point`, { object: source, next: `holdfast backup ${source}` })
}

/**
 * Prints the difference between two recovery points. Reads only the repository, so it works without the source and
 * without Temporal.
 */
async function comparePoints(context: CommandContext, points: [string, string], options: DiffOptions): Promise<void> {
  const ignored = (options.part && '--part') || (options.pattern && '--pattern') || (options.mode && '--mode')
  if (ignored)
    throw errors.inputInvalid(
      `${ignored} cannot be used to compare two recovery points: they are compared as a whole`,
      {
        object: ignored,
        next: `leave ${ignored} out`,
      },
    )
  const difference = await withServices(context, (services, config) =>
    diffRecoveryPoints(services, config, options, points),
  )
  context.output.result(difference, formatPointDifference(difference))
}

/** Maximum number of lines per kind of change. `--json` prints all changes. */
const MAX_CHANGES_SHOWN = 100

/** Formats the differences between two recovery points: files, and recorded values such as row counts. */
export function formatPointDifference(difference: PointDifference & { warnings?: Warning[] }): string[] {
  const { source, from, to, files, unknown, facts, columns, warnings } = difference
  const { added, changed, removed, same } = files
  const counts = `${added.length} files added, ${changed.length} changed, ${removed.length} removed, ${same} the same`
  return [
    `${source} from ${from} to ${to}: ${unknown.length > 0 ? 'the data cannot be compared file by file' : counts}`,
    ...formatTruncated(added, ({ name, after = 0 }) => `+ ${name}  ${formatBytes(after)}`),
    ...formatTruncated(
      changed,
      ({ name, before = 0, after = 0 }) => `~ ${name}  ${formatBytes(before)}, then ${formatBytes(after)}`,
    ),
    ...formatTruncated(removed, ({ name, before = 0 }) => `- ${name}  ${formatBytes(before)}`),
    ...formatTruncated(unknown, (name) => `? ${name}  stored as a stream: compare the recorded values below`),
    ...formatTruncated(columns, ({ table, changes }) => `  table ${printable(table)}: ${changes.join('; ')}`),
    ...formatTruncated(
      facts,
      ({ item, metric, before = 'none', after = 'none' }) => `  ${item}: ${metric} ${before}, then ${after}`,
    ),
    ...formatWarnings(warnings),
  ]
}

function formatTruncated<T>(changes: readonly T[], line: (change: T) => string): string[] {
  const more = changes.length - MAX_CHANGES_SHOWN
  return [...changes.slice(0, MAX_CHANGES_SHOWN).map(line), ...(more > 0 ? [`and ${more} more`] : [])]
}
