/** Implements `diff`, which previews a restore in place or compares two recovery points. It is read-only and does not need Temporal. */
import { hostname } from 'node:os'
import { type Command, Option } from 'commander'
import type { Catalog } from '../../repository/catalog/catalog.ts'
import { getSourceConfig } from '../../config/lookup.ts'
import { formatBytes } from '../../core/format.ts'
import { errors } from '../../core/errors.ts'
import type { FileChange, PointDifference } from '../../core/manifest-diff.ts'
import { type PointSelection, selectDefaultPoint } from '../../core/select-point.ts'
import { formatChangeLines } from '../../drivers/kit/confirm.ts'
import type { RestoreDiff } from '../../drivers/driver.ts'
import type { DriverRestoreOptions } from '../../drivers/job.ts'
import { createArtifactSource } from '../../repository/stream/artifact-source.ts'
import { diffRecoveryPoints, readWithReplicaFallback } from '../../status/points.ts'
import { collectRepeated, type CommandContext, withServices } from '../context.ts'
import type { ActionWrapper } from '../build-program.ts'

type DiffOptions = {
  part?: string[]
  mode?: DriverRestoreOptions['mode']
  repository?: string
}

/** Registers `diff`. */
export function addDiffCommand(program: Command, action: ActionWrapper): void {
  program
    .command('diff <source> [point] [other]')
    .description('show what a restore in place would change, or compare two recovery points')
    .option('--part <name>', 'compare only this part; repeatable', collectRepeated)
    .addOption(new Option('--mode <mode>', 'assume this mode of the restore').choices(['replace', 'upsert']))
    .option('--repository <name>', 'read the copies in this repository')
    .action(
      action(async (context, source: string, point: string | undefined, other: string | undefined, o: DiffOptions) => {
        const { part, mode, repository } = o
        if (point !== undefined && other !== undefined) return comparePoints(context, source, [point, other], o)
        const choice = { ...(part && { parts: part }), ...(mode && { mode }) }
        const found = await previewRestore(context, { source, wanted: point ?? 'latest', repository }, choice)
        context.output.result(found, formatRestorePreview(found))
      }),
    )
}

interface DiffTarget {
  source: string
  /** A recovery point ID, or `latest`. */
  wanted: string
  repository: string | undefined
}

type RestorePreview = RestoreDiff & { source: string; id: string; repository: string; host: string; warnings: string[] }

async function previewRestore(
  context: CommandContext,
  { source, wanted, repository }: DiffTarget,
  choice: DriverRestoreOptions,
): Promise<RestorePreview> {
  return withServices(context, async (services, config) => {
    getSourceConfig(config, source)
    const driver = await services.driver(source)
    if (!driver.inPlace?.diff)
      throw errors.inputInvalid(`Cannot compare ${source} with the live data: its driver ${driver.kind} does not support it`, {
        object: source,
        next: `restore to a new instance and compare there: holdfast restore ${source}`,
      })
    const stopping = new AbortController()
    const stop = () => stopping.abort(new Error('stopped by Ctrl-C'))
    process.on('SIGINT', stop)
    let chosen: PointSelection | undefined
    try {
      const { signal } = stopping
      const compared = await readWithReplicaFallback(services, config, { source, repository }, async (place) => {
        // Resolve `latest` only once, so that a fallback to a replica uses the same recovery point.
        chosen ??= await selectDiffPoint(place.catalog, source, wanted)
        const { manifest } = await place.catalog.readManifest(source, chosen.id)
        const artifacts = createArtifactSource({
          store: await services.store(place.repository),
          identityFile: config.encryption.identityFile,
          headersOf: place.catalog.headers(),
          signal,
        })
        const found = await driver.inPlace?.diff?.({ context: { signal, onProgress: () => {} }, manifest, artifacts, options: choice })
        return { ...(found as RestoreDiff), id: manifest.id }
      })
      const warnings = [...(chosen?.warnings ?? []), ...compared.warnings]
      return { source, repository: compared.repository, host: hostname(), ...compared.found, warnings }
    } finally {
      process.off('SIGINT', stop)
    }
  })
}

async function selectDiffPoint(catalog: Catalog, source: string, wanted: string): Promise<PointSelection> {
  if (wanted !== 'latest') return { id: wanted, warnings: [] }
  const found = selectDefaultPoint(await catalog.listPoints(source), Date.now())
  if (found) return found
  throw errors.notFound(`${source} has no recovery point`, { object: source, next: `holdfast backup ${source}` })
}

function formatRestorePreview(preview: RestorePreview): string[] {
  const { id, host, target, added, changed, removed, same, changes, warnings } = preview
  const more = added + changed + removed - changes.length
  return [
    `Restoring ${id} over ${target} on ${host}: ${added} added, ${changed} changed, ${removed} removed, ${same} the same`,
    ...formatChangeLines(preview),
    ...(more > 0 ? [`and ${more} more`] : []),
    ...warnings.map((warning) => `warning: ${warning}`),
  ]
}

/** Prints the difference between two recovery points. Reads only the repository, so it works without the source and without Temporal. */
async function comparePoints(
  context: CommandContext,
  source: string,
  points: [string, string],
  { repository, ...choice }: { repository?: string | undefined } & Readonly<Record<string, unknown>> = {},
): Promise<void> {
  const ignored = Object.keys(choice).find((option) => choice[option] !== undefined)
  if (ignored !== undefined)
    throw errors.inputInvalid(`--${ignored} cannot be used to compare two recovery points: they are compared as a whole`, {
      object: `--${ignored}`,
      next: `leave --${ignored} out`,
    })
  const found = await withServices(context, (services, config) => diffRecoveryPoints(services, config, { source, repository }, points))
  context.output.result(found, formatPointDifference(found))
}

/** Maximum number of lines per kind of change. `--json` prints all changes. */
const MAX_CHANGES_SHOWN = 100

export function formatPointDifference({
  source,
  from,
  to,
  files,
  unknown,
  facts,
  warnings = [],
}: PointDifference & { warnings?: string[] }): string[] {
  const { added, changed, removed, same } = files
  return [
    `${source} from ${from} to ${to}: ${added.length} files added, ${changed.length} changed, ${removed.length} removed, ${same} the same`,
    ...formatTruncated(added, ({ name, after = 0 }: FileChange) => `+ ${name}  ${formatBytes(after)}`),
    ...formatTruncated(
      changed,
      ({ name, before = 0, after = 0 }: FileChange) => `~ ${name}  ${formatBytes(before)}, then ${formatBytes(after)}`,
    ),
    ...formatTruncated(removed, ({ name, before = 0 }: FileChange) => `- ${name}  ${formatBytes(before)}`),
    ...formatTruncated(unknown, (name) => `? ${name}  stored as a stream: compare the facts below`),
    ...formatTruncated(facts, ({ thing, fact, before = 'none', after = 'none' }) => `  ${thing}: ${fact} ${before}, then ${after}`),
    ...warnings.map((warning) => `warning: ${warning}`),
  ]
}

function formatTruncated<T>(changes: readonly T[], line: (change: T) => string): string[] {
  const more = changes.length - MAX_CHANGES_SHOWN
  return [...changes.slice(0, MAX_CHANGES_SHOWN).map(line), ...(more > 0 ? [`and ${more} more`] : [])]
}
