/** Adds the search for hidden objects to the errors of commands that read a repository without a worker. */
import { explainHiddenObjects, suggestUndelete } from '../storage/undelete.ts'
import { type CommandContext, loadCommandConfig } from './context.ts'

/** Returns the error to report. `repository` is the value of `--repository`, which is a URL in an offline restore. */
export const explainError = (error: unknown, context: CommandContext, { repository }: { repository?: string }): Promise<unknown> =>
  explainHiddenObjects(error, async () =>
    suggestUndelete(
      repository?.startsWith('s3:')
        ? { [repository]: { ...(await import('./offline/restore.ts')).parseRepository(repository), asOf: context.options.asOf } }
        : (await loadCommandConfig(context)).repositories,
    ),
  )
