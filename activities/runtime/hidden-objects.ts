/**
 * Lets the activities of a run share one search for hidden objects, which lists all versions in every S3 repository.
 */
import { AsyncLocalStorage } from 'node:async_hooks'
import type { Config } from '../../src/config/schema.ts'
import { suggestUndelete } from '../../src/repository/undelete.ts'

/** The state that the activities of a run and of its children share on one worker. */
export const runScope = new AsyncLocalStorage<{ undeleteAdvice?: Promise<string | undefined> }>()

/** Like {@link suggestUndelete}, but repeats the first result of the current run. */
export async function suggestUndeleteOnce({ asOf, repositories }: Config): Promise<string | undefined> {
  // A view is not searched, and its empty result must not reach a child that uses the present.
  if (asOf) return
  const scope = runScope.getStore() ?? {}
  scope.undeleteAdvice ??= suggestUndelete(repositories)
  return scope.undeleteAdvice
}
