/** Takes and verifies the first backup of each source that has no recovery point. */
import type { Client } from '@temporalio/client'
import type { Config } from '../config/schema.ts'
import { isDropped } from '../config/discovery/server-sources.ts'
import type { WorkflowInput } from '../contract/inputs.ts'
import { CONTROL_QUEUE } from '../contract/queues-and-roles.ts'
import type { BackupResult } from '../contract/results.ts'
import { formatBytes, formatTruncatedList, plural } from '../core/format.ts'
import { omissionWarnings } from '../core/points/omissions.ts'
import { getWindowState, parseWindows } from '../core/time/time-windows.ts'
import { formatWarning } from '../core/warnings.ts'
import { createSemaphore } from '../util/concurrency/semaphore.ts'
import { isRunOpen } from './runs/control.ts'
import { toFailure } from './runs/convert-failure.ts'

const CONCURRENCY = 2

/** `problem` is a backup that has failed, is not verified or is incomplete. `skipped` is a source without a backup. */
type FirstBackupOutcome = 'verified' | 'warnings' | 'problem' | 'skipped'

export interface FirstBackupOptions {
  client: Client
  /** Returns the current configuration, which may change while sources wait for their turn. */
  getConfig(): Config
  hasRecoveryPoint(source: string): Promise<boolean>
  /** Receives a message for the user when a backup starts or ends. */
  report(message: string): void
  /** Stops waiting for backups. Runs that have started continue in Temporal. */
  signal: AbortSignal
}

/**
 * Returns a function that queues the first backups of the given sources, by default of all. It is idempotent, also
 * across restarts, because each source's run has a fixed workflow ID. A failed backup is retried at the next call.
 */
export function createFirstBackupQueue(options: FirstBackupOptions): (sources?: string[]) => void {
  const { getConfig, report, signal } = options
  const slots = createSemaphore(CONCURRENCY)
  const queued = new Set<string>()
  // The backups that have ended since the queue was last empty.
  const outcomes: FirstBackupOutcome[] = []
  const skipped: string[] = []
  const enqueue = async (source: string) => {
    queued.add(source)
    try {
      const outcome = await slots.run(() => options.client.withAbortSignal(signal, () => backUpIfNew(source, options)))
      if (outcome === 'skipped') skipped.push(source)
      else if (outcome) outcomes.push(outcome)
    } catch (error) {
      outcomes.push('problem')
      const { message, next } = toFailure(error)
      if (!signal.aborted) report(`${source}: cannot take the first backup: ${message}\n  next: ${next}`)
    } finally {
      queued.delete(source)
      if (queued.size === 0) {
        const [ended, names] = [outcomes.splice(0), [...new Set(skipped.splice(0))]]
        if (ended.length > 0 && !signal.aborted) report(summarize(ended, names))
      }
    }
  }
  return (sources = Object.keys(getConfig().sources)) => {
    for (const source of sources) if (!queued.has(source)) void enqueue(source)
  }
}

function summarize(outcomes: readonly FirstBackupOutcome[], skipped: readonly string[]): string {
  const count = (wanted: FirstBackupOutcome) => outcomes.filter((outcome) => outcome === wanted).length
  const sources = plural(outcomes.length + skipped.length, 'source')
  const withWarnings = count('warnings') > 0 ? `, ${count('warnings')} with warnings` : ''
  const withoutBackup = skipped.length > 0 ? `. Not backed up yet: ${formatTruncatedList(skipped, ', ')}` : ''
  if (count('problem') > 0)
    return `The first backups have ended, with a problem in ${count('problem')} of ${sources}${withoutBackup}\n  next: holdfast status`
  if (skipped.length > 0)
    return `The first backups have ended: ${outcomes.length} of ${sources} backed up and verified${withWarnings}${withoutBackup}`
  return `The first backups are done: ${sources} backed up and verified${withWarnings}`
}

/** Returns undefined if the source needs no first backup. */
async function backUpIfNew(
  source: string,
  { client, getConfig, hasRecoveryPoint, report, signal }: FirstBackupOptions,
): Promise<FirstBackupOutcome | undefined> {
  const settings = getConfig().sources[source]
  if (!settings || isDropped(getConfig(), source) || signal.aborted) return
  const skip = (reason: string) => {
    report(`${source}: ${reason}`)
    return 'skipped' as const
  }
  if (settings.awaitingRecovery) return skip('not backed up until you remove awaitingRecovery from its configuration')
  const workflowId = `backup/${source}/first`
  // Check the run before the repository. In the opposite order, a run that finishes between the checks would be
  // repeated.
  if (!(await isRunOpen(client, workflowId))) {
    if (await hasRecoveryPoint(source)) return
    if (settings.windows && !getWindowState(parseWindows(settings.windows), new Date()).open)
      return skip('its backup window is closed, so its schedule will take the first backup')
    const input: WorkflowInput<'backup'> = {
      source,
      kind: 'initial',
      description: 'first backup',
      verify: 'full',
      wait: true,
    }
    await client.workflow.start('backup', {
      taskQueue: CONTROL_QUEUE,
      workflowId,
      args: [input],
      memo: { startedBy: 'holdfast up' },
    })
  }
  report(`${source}: taking and verifying the first backup`)
  const { verification, sizeBytes, warnings, omissions }: BackupResult = await client.workflow
    .getHandle(workflowId)
    .result()
  const missing = omissionWarnings(omissions)
  const isComplete = missing.length === 0
  const verified = isComplete ? 'verified' : 'verified, but INCOMPLETE'
  const outcome = verification?.ok ? verified : `stored, but NOT verified${isComplete ? '' : ' and INCOMPLETE'}`
  report(
    [
      `${source}: the first backup is ${outcome} (${formatBytes(sizeBytes)})`,
      ...[...warnings, ...missing].map(formatWarning),
    ].join('\n  warning: '),
  )
  if (!verification?.ok || !isComplete) return 'problem'
  return warnings.length > 0 ? 'warnings' : 'verified'
}
