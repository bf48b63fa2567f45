/** What a schedule starts waits for its window, and may have to be done when that closes. */
import { CancellationScope, isCancellation, proxyActivities, sleep, workflowInfo } from '@temporalio/workflow'
import type { BackupActivities } from '../../activities/backup.ts'
import { workflowFailure } from './failure.ts'
import { CONTROL_OPTIONS } from './options.ts'
import type { ProgressReporter } from './view.ts'

const { windowOf } = proxyActivities<BackupActivities>(CONTROL_OPTIONS)

/**
 * Runs `body` within the source's backup window if a schedule started the run, and immediately otherwise.
 *
 * @throws WINDOW_CLOSED if `body` was cancelled because the window closed.
 */
export async function withinBackupWindow<T>(source: string, view: ProgressReporter, body: () => Promise<T>): Promise<T> {
  const isScheduled = workflowInfo().searchAttributes['TemporalScheduledById'] !== undefined
  const closesAt = isScheduled ? await waitForBackupWindow(source, view) : undefined
  if (closesAt === undefined) return body()
  const scope = new CancellationScope({ cancellable: true, timeout: Math.max(1, closesAt - Date.now()) })
  try {
    return await scope.run(body)
  } catch (error) {
    if (!isCancellation(error) || Date.now() < closesAt) throw error
    throw workflowFailure(
      'WINDOW_CLOSED',
      `the backup of ${source} did not finish before its backup window closed at ${new Date(closesAt).toISOString()}`,
      {
        object: source,
      },
    )
  }
}

/** Waits until a backup window is open. Returns the deadline in epoch milliseconds, if there is one. */
async function waitForBackupWindow(source: string, view: ProgressReporter): Promise<number | undefined> {
  for (;;) {
    const { opensAt, closesAt } = await windowOf({ source, at: new Date(Date.now()).toISOString() })
    if (opensAt === undefined) return closesAt === undefined ? undefined : Date.parse(closesAt)
    view.phase('window')
    view.step('window', 'running', `opens at ${opensAt}`)
    await sleep(Math.max(1, Date.parse(opensAt) - Date.now()))
    view.step('window', 'done')
  }
}
