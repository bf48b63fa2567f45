/**
 * Adds what the repositories know to the error of a command: hidden objects, or the recovery points of a retired
 * source.
 */
import type { HoldfastError } from '../core/errors.ts'
import { tryParseRepository } from '../repository/stores/registry.ts'
import { findRetiredSource, retiredSourceError } from '../config/discovery/retired-sources.ts'
import { explainHiddenObjects, suggestUndelete } from '../repository/undelete.ts'
import { type CommandContext, loadCommandConfig, withServices } from './context.ts'

/**
 * Returns the error to report. `repository` is the value of `--repository`, which is a URL in an offline restore, and a
 * list in `recover`.
 */
export async function explainError(
  error: HoldfastError,
  context: CommandContext,
  values: { source?: string; repository?: string | string[] },
) {
  const { source } = values
  if (source !== undefined && error.details['isUnknownName'] && error.object === source) {
    const found = await withServices(context, (services, config) => findRetiredSource(services, config, source)).catch(
      () => undefined,
    )
    if (found?.retired) return retiredSourceError(found.retired)
  }
  const repository = typeof values.repository === 'string' ? values.repository : ''
  const parsed = tryParseRepository(repository)
  return explainHiddenObjects(error, async () =>
    suggestUndelete(
      parsed
        ? { [repository]: { ...parsed, asOf: context.options.asOf } }
        : (await loadCommandConfig(context)).repositories,
    ),
  )
}
