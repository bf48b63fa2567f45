/**
 * Adds what the repositories know to the error of a command: hidden objects, or the recovery points of a retired
 * source.
 */
import type { HoldfastError } from '../core/errors.ts'
import { parseRepository } from '../repository/repository-url.ts'
import { findRetiredSource, retiredSourceError } from '../config/discovery/retired-sources.ts'
import { explainHiddenObjects, suggestUndelete } from '../repository/undelete.ts'
import { type CommandContext, loadCommandConfig, withServices } from './context.ts'

/** Returns the error to report. `repository` is the value of `--repository`, which is a URL in an offline restore. */
export async function explainError(
  error: HoldfastError,
  context: CommandContext,
  values: { source?: string; repository?: string },
) {
  const { source, repository } = values
  if (source !== undefined && error.details['isUnknownName'] && error.object === source) {
    const found = await withServices(context, (services, config) => findRetiredSource(services, config, source)).catch(
      () => undefined,
    )
    if (found?.retired) return retiredSourceError(found.retired)
  }
  return explainHiddenObjects(error, async () =>
    suggestUndelete(
      repository?.startsWith('s3:')
        ? { [repository]: { ...parseRepository(repository), asOf: context.options.asOf } }
        : (await loadCommandConfig(context)).repositories,
    ),
  )
}
