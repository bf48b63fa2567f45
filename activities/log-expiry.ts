/** The log that an engine ships with `holdfast wal-push`: what no point and no rule keeps of it, and its going. */
import { parseDurationSeconds } from '../src/core/duration.ts'
import { HoldfastError } from '../src/core/errors.ts'
import type { LogPrunePlan } from '../src/core/log-expiry.ts'
import type { ArchivedWalFile } from '../src/wal/contents.ts'
import { deleteUnrecordedWal, deleteWalFiles } from '../src/wal/remove.ts'
import { findPruneBlocker } from './archive-expiry.ts'
import { withProgress } from './context.ts'
import { excludeUnreplicated } from './log-owed.ts'
import { readArchiveDependents } from './log-points.ts'
import { analyzeWalArchive, type WalArchiveLocation } from './logs.ts'
import type { Services } from './services.ts'

/**
 * `keep` is a duration such as `7d`. With `repository`, the replica of the archive is pruned according to the recovery points in that
 * repository.
 */
export interface WalPruneRequest extends WalArchiveLocation {
  keep: string
}

/** Creates the activities that prune a `holdfast wal-push` archive. */
export function createWalPruneActivities(services: Services) {
  return {
    /**
     * Plans the pruning and deletes nothing. If a verification failed or the source is unreachable, the plan is empty and `left` has the
     * reason.
     */
    async planLog({ leaving, ...request }: WalPruneRequest & { leaving: string[] }): Promise<LogPrunePlan> {
      return withProgress(async (context) => {
        const { archive, keep, source } = request
        const nothing = { archive, keep, segments: 0, bytes: 0 }
        const known = await readArchiveDependents(services, request, leaving)
        const blocker = await findPruneBlocker(services, source, known, context)
        if (blocker !== undefined) return { ...nothing, left: blocker, unhealthy: true }
        const criteria = { points: known.staying, before: retentionCutoff(keep), host: context.host }
        const examined = await analyzeWalArchive(services, request, criteria)
        if (examined.left !== undefined) return { ...nothing, left: examined.left }
        const prunable = await excludeUnreplicated(services, request, examined, context.host).catch(describeReplicaError)
        if (typeof prunable === 'string') return { ...nothing, left: prunable, unhealthy: true }
        const { go, held, needed } = prunable
        const bytes = selectSegmentFiles(go, held).reduce((sum, { storedBytes }) => sum + storedBytes, 0)
        const [first, last] = [go[0], go.at(-1)]
        return { ...nothing, segments: go.length, bytes, ...(first && last && { first, last }), ...(needed && { needed }) }
      })
    },

    /**
     * Deletes the planned segments up to and including `last`, oldest first. Idempotent, and never deletes segments after `last`.
     *
     * @returns In `locked`, the segment at which an object lock stopped the deletion.
     * @throws POINT_PROTECTED if `last` has become needed since the plan was made.
     */
    async removeLog({ last, ...request }: WalPruneRequest & { last: string }): Promise<{ locked?: string }> {
      return withProgress(async (context) => {
        const { host } = context
        const [{ staying: points }, before] = [await readArchiveDependents(services, request), retentionCutoff(request.keep)]
        const examined = await analyzeWalArchive(services, request, { points, before, host })
        const { go, held, unrecorded, store } = await excludeUnreplicated(services, request, examined, host)
        await deleteUnrecordedWal({ store }, unrecorded, before)
        const planned = selectSegmentFiles(go.slice(0, go.indexOf(last) + 1), held)
        // An empty plan is fine if an earlier attempt deleted `last`. If `last` still exists, it has become needed.
        if (planned.length === 0 && held.some(({ name }) => name === last)) throw segmentNeededError(request, last)
        const onRemoved = (parts: number) => context.onProgress({ phase: `remove ${request.archive}`, parts })
        const locked = await deleteWalFiles({ archive: request.archive, store }, planned, onRemoved)
        return locked === undefined ? {} : { locked }
      })
    },
  }
}

/** Turns the error of a replica repository into a reason not to prune: that replica may still lack the segments. */
function describeReplicaError(error: unknown): string {
  if (error instanceof HoldfastError && error.code !== 'CANCELLED')
    return `Holdfast cannot tell whether its copies have it: ${error.message}`
  throw error
}

function selectSegmentFiles(names: readonly string[], held: readonly ArchivedWalFile[]): ArchivedWalFile[] {
  const byName = new Map(held.map((file) => [file.name, file]))
  return names.flatMap((name) => byName.get(name) ?? [])
}

const retentionCutoff = (keep: string): Date => new Date(Date.now() - parseDurationSeconds(keep) * 1000)

function segmentNeededError({ source, archive, repository }: WalPruneRequest, last: string): HoldfastError {
  return new HoldfastError('POINT_PROTECTED', `Cannot prune ${archive}: a recovery point now needs ${last}; nothing was removed`, {
    object: archive,
    next: `holdfast prune ${source}${repository === undefined ? '' : ` --repository ${repository}`} --dry-run`,
  })
}
