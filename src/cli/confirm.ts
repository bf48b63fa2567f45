/** Asks for the confirmation of a destructive request on the terminal. */
import { createInterface } from 'node:readline/promises'
import type { WorkflowHandle } from '@temporalio/client'
import { confirmUpdate, type PendingDecision } from '../contract/decisions.ts'
import { EXIT } from '../core/errors.ts'
import { quoteShellArg } from '../core/shell.ts'
import { cancelRun } from '../temporal/runs/control.ts'
import { describeRun } from '../temporal/runs/describe.ts'
import { formatConfirmCommand, formatDecision } from '../results/format-decision.ts'
import { sendUpdate } from '../temporal/runs/send-update.ts'
import { awaitWorker } from './await-worker.ts'
import { type CommandContext, Detached, EarlyExit, getCurrentUser, withTemporalClient } from './context.ts'
import { STOP_SIGNALS } from '../util/process/stop-signals.ts'

/**
 * Shows the preview of a waiting request, and sends the confirmation if the user types `yes`. Any other answer cancels
 * the run, and so do Ctrl-C, SIGTERM, SIGHUP and the end of the input.
 *
 * @throws EarlyExit with the exit code `unconfirmed` if the user declines, or if no terminal is attached. Without a
 *   terminal, the run keeps waiting, and the output ends with the command that confirms it.
 * @throws Detached if the prompt is interrupted after another user has confirmed the request.
 */
export async function askForConfirmation(
  context: CommandContext,
  handle: WorkflowHandle,
  decision: PendingDecision,
): Promise<void> {
  const { workflowId } = handle
  const preview = decision.preview.number
  const text = [
    ...formatDecision(decision, { isBrief: true }),
    `  More details: holdfast run show ${quoteShellArg(workflowId)}`,
  ]
  if (!context.output.live || !process.stdin.isTTY) {
    const confirm = formatConfirmCommand(workflowId, preview)
    const lines = [
      ...text,
      `  To cancel: holdfast run cancel ${quoteShellArg(workflowId)}`,
      '',
      `Nothing was changed yet. To confirm: ${confirm}`,
    ]
    throw new EarlyExit(EXIT.unconfirmed, { workflowId, outcome: 'unconfirmed', ...decision, confirm }, lines)
  }
  context.output.note(['', ...text, ''].join('\n'))
  await requireYes(context, handle)

  // The request may have expired, or been confirmed on the page, in the meantime. The caller then reports how the run
  // has ended.
  if ((await handle.describe()).status.name !== 'RUNNING') return
  const { name } = confirmUpdate
  const confirmation = { actor: context.actor ?? getCurrentUser(), preview }
  await awaitWorker(context, { run: workflowId, name }, (onSent) => sendUpdate(handle, name, confirmation, onSent))
}

/** Returns if the user types `yes`. Otherwise cancels the request, and throws. */
async function requireYes(context: CommandContext, { workflowId }: WorkflowHandle): Promise<void> {
  // The process must outlive a signal and a closed terminal until it has cancelled the request.
  const interrupted = new AbortController()
  const interrupt = () => interrupted.abort()
  for (const signal of STOP_SIGNALS) process.on(signal, interrupt)
  for (const stream of [process.stdin, process.stdout, process.stderr]) stream.on('error', interrupt)
  try {
    const answer = await prompt('Type yes to continue, or anything else to cancel the request: ', {
      signal: interrupted.signal,
    })
    if (answer?.trim().toLowerCase() === 'yes') return

    // The request may have been confirmed on the page in the meantime. Closing this terminal must not stop that run.
    await withTemporalClient(context, async (client) => {
      const { view } = answer === undefined ? await describeRun(client, workflowId) : {}
      if (view && !view.decision) throw new Detached(workflowId)
      await cancelRun(client, workflowId)
    })
    throw new EarlyExit(EXIT.unconfirmed, { workflowId, outcome: 'declined' }, ['Declined. Nothing was changed.'])
  } finally {
    for (const signal of STOP_SIGNALS) process.off(signal, interrupt)
  }
}

/**
 * Reads one line from the terminal. Returns undefined after Ctrl-C, Ctrl-D or `signal`. With `isHidden`, the input is
 * not shown.
 */
export async function prompt(
  question: string,
  { isHidden, signal }: { isHidden?: boolean; signal?: AbortSignal } = {},
): Promise<string | undefined> {
  const terminal = createInterface({
    input: process.stdin,
    signal,
    ...(isHidden ? { terminal: true } : { output: process.stderr }),
  })
  if (isHidden) process.stderr.write(question)
  const closed = new Promise<undefined>((resolve) =>
    terminal.once('close', () => resolve(undefined)).on('error', () => resolve(undefined)),
  )
  try {
    return await Promise.race([terminal.question(question).catch(() => undefined), closed])
  } finally {
    terminal.close()
    if (isHidden) process.stderr.write('\n')
  }
}
