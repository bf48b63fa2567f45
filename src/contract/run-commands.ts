/** Derives the commands that an operator can run now from the state of a run. */
import { quoteShellArg } from '../core/shell.ts'
import type { RunView } from './updates-and-signals.ts'

/** Lists the updates that end the present wait of a failover, failback or rebuild, the most likely first. */
export function listRunActions({ awaiting, decision, isIrreversible }: RunView): string[] {
  const actions = awaiting?.actions ?? (decision?.kind === 'approval' ? ['approve', 'reject', 'abort'] : [])
  return actions.filter((action) => action !== 'abort' || !isIrreversible)
}

/**
 * Lists the commands that end the present wait of a failover, failback or rebuild, the most likely first. Empty if it
 * needs no operator. The operator replaces the placeholders `<text>` and `<name>`.
 */
export function listRunCommands(workflowId: string, view: RunView): string[] {
  const { awaiting, plan, isIrreversible, isCancellable } = view
  const id = quoteShellArg(workflowId)
  if (isCancellable) return [`holdfast run cancel ${id}`]
  const options: Record<string, string | false> = {
    approve: `--plan ${plan?.hash}`,
    attestFenced: '--second <name>',
    continueUnplanned: !isIrreversible && '--accept-loss',
  }
  return listRunActions(view).map((action) => {
    const name = action === 'abort' ? 'cancel' : action.replace(/[A-Z]/g, (letter) => `-${letter.toLowerCase()}`)
    const option = action.endsWith('Step') ? quoteShellArg(awaiting?.subject ?? '') : options[action]
    return ['holdfast run', name, id, option, '--reason <text>'].filter(Boolean).join(' ')
  })
}

/**
 * Returns the commands of {@link listRunCommands} as the advice of an error, or else the command that follows the run.
 */
export function formatRunAdvice(workflowId: string, view: RunView | undefined): string {
  return (view && listRunCommands(workflowId, view).join('; or ')) || `holdfast run follow ${quoteShellArg(workflowId)}`
}
