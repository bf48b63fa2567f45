/** Builds the notice for a Temporal server that started without its state file. */
import type { Config } from '../../config/schema.ts'
import { plural } from '../../core/format.ts'
import { listRecoveryPoints } from '../../history/list-points.ts'
import type { CatalogProvider } from '../../repository/catalog/catalog.ts'

/**
 * Returns the notice, or undefined if the repositories are known to be empty, as in a new installation.
 *
 * @param cause - What happened to the state file, as the rest of a sentence that begins with its path.
 */
export async function describeLostState(
  provider: CatalogProvider,
  config: Config,
  stateFile: string,
  cause = 'was missing',
): Promise<string | undefined> {
  const count = await countRecoveryPoints(provider, config).catch(() => undefined)
  if (count === 0) return undefined
  const finding =
    count === undefined
      ? 'A repository is unavailable. Unless this is the first start:'
      : `The repositories have ${plural(count, 'recovery point')}.`
  return (
    `${stateFile} ${cause}, so Temporal started empty. ${finding}\n` +
    '  Kept: recovery points, verifications, holds and the audit log.\n' +
    '  Lost: the list of runs, runs in progress, open approvals, and pauses of schedules. Repeat any restore that was running.\n' +
    '  If this installation replaces a lost one, stop that one for good: holdfast take-over --here\n' +
    '  Backups resume, but nothing is pruned. Pause again any schedule that must not run, and then: holdfast apply'
  )
}

async function countRecoveryPoints(provider: CatalogProvider, config: Config): Promise<number> {
  const { points } = await listRecoveryPoints(provider, config)
  if (points.length > 0) return points.length
  // An unmounted disk lists as empty. A repository without an ID has never been written to.
  for (const [name, { id }] of Object.entries(config.repositories))
    if (id) await (await provider.catalog(name)).checkRepositoryId()
  return 0
}
