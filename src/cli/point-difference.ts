/** The comparison of two recovery points, as the command line shows it. */
import { HoldfastError } from '../core/errors.ts'
import type { FileChange, PointDifference } from '../core/point-difference.ts'
import { type CommandContext, withServices } from './context.ts'
import { diffRecoveryPoints } from '../state/difference.ts'
import { formatBytes } from '../core/readable.ts'

/** Prints the difference between two recovery points. Reads only the repository, so it works without the source and without Temporal. */
export async function comparePoints(
  context: CommandContext,
  source: string,
  points: [string, string],
  { repository, ...choice }: { repository?: string | undefined } & Readonly<Record<string, unknown>> = {},
): Promise<void> {
  const ignored = Object.keys(choice).find((option) => choice[option] !== undefined)
  if (ignored !== undefined)
    throw new HoldfastError('INPUT_INVALID', `--${ignored} cannot be used to compare two recovery points: they are compared as a whole`, {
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
