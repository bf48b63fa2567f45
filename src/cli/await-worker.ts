/** Tells the user that an action on a run waits for a worker, and what may still happen after Ctrl-C. */
import { isExpiringUpdate, UPDATE_VALID_SECONDS } from '../contract/update-expiry.ts'
import { EXIT } from '../core/errors.ts'
import { quoteShellArg } from '../core/shell.ts'
import type { OnUpdateSent } from '../temporal/runs/send-update.ts'
import { type CommandContext, EarlyExit } from './context.ts'
import { STOP_SIGNALS } from '../util/process/stop-signals.ts'

/** A running worker answers well within this time. */
const QUIET_MS = 2_000
/**
 * Runs `send`, which sends the update `name` to a run, and must pass `onSent` to `sendUpdate`.
 *
 * @throws EarlyExit if the process is interrupted first.
 */
export async function awaitWorker<T>(
  { output }: CommandContext,
  { run, name }: { run: string; name: string },
  send: (onSent: OnUpdateSent) => Promise<T>,
): Promise<T> {
  const isExpiring = isExpiringUpdate(name)
  const timer = setTimeout(
    () =>
      output.note(
        `Waiting for a control worker to accept the action ${name}. ${isExpiring ? 'Without one, it expires' : 'It does not expire'}. To list the workers: holdfast doctor --only temporal`,
      ),
    QUIET_MS,
  )

  let isSent = false
  let isInterrupted = false
  const interrupted = Promise.withResolvers<never>()
  const interrupt = () => {
    isInterrupted = true
    const when = isExpiring ? `within the next ${UPDATE_VALID_SECONDS} s, but not later` : 'when a worker returns'
    const outcome = isSent
      ? `The action ${name} was sent, and may still take effect ${when}`
      : `The action ${name} was not sent, and will not take effect`
    const value = { workflowId: run, action: name, mayTakeEffect: isSent }
    interrupted.reject(
      new EarlyExit(EXIT.cancelled, value, [outcome, `To check: holdfast run show ${quoteShellArg(run)}`]),
    )
  }
  const onSent = () => {
    // The CLI has reported that nothing will happen, and a worker may answer before this process has ended.
    if (isInterrupted) throw new Error('interrupted')
    isSent = true
  }

  for (const signal of STOP_SIGNALS) process.on(signal, interrupt)
  try {
    return await Promise.race([send(onSent), interrupted.promise])
  } finally {
    clearTimeout(timer)
    for (const signal of STOP_SIGNALS) process.off(signal, interrupt)
  }
}
