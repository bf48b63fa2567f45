/** Asks for the confirmation of a destructive request on the terminal. */
import { createInterface } from 'node:readline/promises'
import type { WorkflowHandle } from '@temporalio/client'
import { confirmUpdate, type PendingDecision } from '../contract/decisions.ts'
import { EXIT } from '../core/errors.ts'
import { quoteShellArg } from '../core/shell.ts'
import { cancelRun } from '../temporal/runs/control.ts'
import { formatConfirmCommand, formatDecision } from '../temporal/runs/format-decision.ts'
import { type CommandContext, Detached, EarlyExit, getCurrentUser, withTemporalClient } from './context.ts'

/**
 * Shows the preview of a waiting request, and sends the confirmation if the user types `yes`. Any other answer cancels the run.
 *
 * @throws EarlyExit with the exit code `unconfirmed` if the user declines, or if there is no terminal. Without a terminal, the run keeps
 *   waiting, and the output ends with the command that confirms it.
 * @throws Detached if the user presses Ctrl-C.
 */
export async function askForConfirmation(context: CommandContext, handle: WorkflowHandle, decision: PendingDecision): Promise<void> {
  const { workflowId } = handle
  const preview = decision.preview.number
  const text = [...formatDecision(decision, { isBrief: true }), `  More details: holdfast run show ${quoteShellArg(workflowId)}`]
  if (!context.output.live || !process.stdin.isTTY) {
    const confirm = formatConfirmCommand(workflowId, preview)
    const lines = [...text, '', `Nothing was changed yet. To confirm: ${confirm}`]
    throw new EarlyExit(EXIT.unconfirmed, { workflowId, outcome: 'unconfirmed', ...decision, confirm }, lines)
  }
  context.output.note(['', ...text, ''].join('\n'))
  const answer = await prompt('Type yes to continue, or anything else to cancel the request: ')
  if (answer === undefined) throw new Detached(workflowId)
  if (answer.trim().toLowerCase() !== 'yes') {
    // The request may have been confirmed on the page in the meantime, and may already be irreversible.
    await withTemporalClient(context, (client) => cancelRun(client, workflowId))
    throw new EarlyExit(EXIT.unconfirmed, { workflowId, outcome: 'declined' }, ['Declined. Nothing was changed.'])
  }
  // The request may have expired, or been confirmed on the page, in the meantime. The caller then reports how the run has ended.
  if ((await handle.describe()).status.name !== 'RUNNING') return
  await handle.executeUpdate(confirmUpdate, { args: [{ actor: context.actor ?? getCurrentUser(), preview }] })
}

/** Reads one line from the terminal. Returns undefined after Ctrl-C or Ctrl-D. With `isHidden`, the input is not shown. */
export async function prompt(question: string, { isHidden = false } = {}): Promise<string | undefined> {
  const terminal = createInterface({ input: process.stdin, ...(isHidden ? { terminal: true } : { output: process.stderr }) })
  if (isHidden) process.stderr.write(question)
  const closed = new Promise<undefined>((resolve) => terminal.once('close', () => resolve(undefined)))
  try {
    return await Promise.race([terminal.question(question).catch(() => undefined), closed])
  } finally {
    terminal.close()
    if (isHidden) process.stderr.write('\n')
  }
}
