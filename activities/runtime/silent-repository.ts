/** Decides which activities are not retried when their repository goes silent. */
import { listReplicaTargets } from '../../src/config/lookup.ts'
import type { Config } from '../../src/config/schema.ts'
import { amendError, hasErrorCode } from '../../src/core/errors.ts'

/** The activities that workflows call through `withReplicaFallback`. */
const FALLBACK_ACTIVITIES = ['searchBackups', 'previewRestore', 'checkRestore', 'verifyPoint', 'stageRestore']
/** The activities that a backup waits for, and whose work the next backup makes up for. */
const DEFERRABLE_ACTIVITIES = ['discard', 'discardBackup', 'planReplication']

/**
 * Returns the error of an activity. It is not retryable if a repository is silent and the workflow can continue without
 * it.
 */
export function limitRetriesOnSilence(
  config: Config,
  activity: string,
  input: { source?: string },
  error: unknown,
): unknown {
  if (!hasErrorCode(error, 'STORE_UNREACHABLE') || !error.details['isSilent']) return error
  const source = config.sources[input.source ?? '']
  const hasFallback = FALLBACK_ACTIVITIES.includes(activity) && source && listReplicaTargets(source).length > 0
  return hasFallback || DEFERRABLE_ACTIVITIES.includes(activity) ? amendError(error, { retryable: false }) : error
}
