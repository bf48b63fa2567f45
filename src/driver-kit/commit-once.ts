/**
 * Keeps a retried commit from applying a backup twice, for engines whose live data does not show whether it was
 * restored.
 */
import { join } from 'node:path'
import { hasErrorCode, messageOf } from '../core/errors.ts'
import { toWarnings, type Warning } from '../core/warnings.ts'
import { openJournal } from '../util/filesystem/durable-files.ts'
import type { ConfirmedJob, InPlace, InPlaceCommitResult } from './driver.ts'
import { createMarkedDir, ensureMarkedDir, removeMarkedDir } from './scratch-dir.ts'

/**
 * Runs `apply` unless an earlier attempt has completed it, and then `check`. In a retry, a VERIFY_FAILED from `check`
 * is returned as a warning, because applications may have written in between.
 */
export type ApplyOnce = (apply: () => Promise<void>, check: () => Promise<void>) => Promise<Warning[] | undefined>

interface CommitOnceSteps<C, Staged> extends Omit<InPlace<C, Staged>, 'commit'> {
  commit(job: ConfirmedJob<C>, staged: Staged, applyOnce: ApplyOnce): Promise<InPlaceCommitResult>
}

/** The journal is outside `job.dir`, which is removed before Temporal has recorded the result of the commit. */
const getJournalDir = ({ dir }: { dir: string }): string => `${dir}-commit`

/**
 * Adds a journal to the steps of a restore in place. A retry of a finished commit returns its result, and `rollback`
 * removes the journal.
 */
export const commitOnce = <C, Staged>(steps: CommitOnceSteps<C, Staged>): InPlace<C, Staged> => ({
  ...steps,
  async stage(job) {
    await createMarkedDir(getJournalDir(job))
    return steps.stage(job)
  },
  async commit(job, staged) {
    const journal = openJournal<{ result?: InPlaceCommitResult }>(join(getJournalDir(job), 'applied.json'))
    await ensureMarkedDir(getJournalDir(job))
    const earlier = await journal.read()
    if (earlier?.result) return earlier.result
    const applyOnce: ApplyOnce = async (apply, check) => {
      if (!earlier) {
        await job.requireCurrent?.()
        await apply()
        await journal.write({})
      }
      try {
        await check()
        return undefined
      } catch (error) {
        if (!earlier || !hasErrorCode(error, 'VERIFY_FAILED')) throw error
        return toWarnings(
          'restored-differently',
          `an interrupted attempt restored the data. Check whether later writes explain this difference: ${messageOf(error)}`,
        )
      }
    }
    const result = { ...(await steps.commit(job, staged, applyOnce)), needsCleanup: true }
    await journal.write({ result })
    return result
  },
  async rollback(job) {
    await steps.rollback?.(job)
    await removeMarkedDir(getJournalDir(job))
  },
})
