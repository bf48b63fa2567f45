/** One run as it stands, in lines. */
import type { RunView } from '../contract/messages.ts'
import { EXIT, HoldfastError } from '../core/errors.ts'
import { describeRun } from '../runs/describe.ts'
import { progressText } from '../runs/progress.ts'
import { type CommandContext, withClient } from './context.ts'
import { progressLine, stepLine } from './follow.ts'

/** Prints the state, steps and operator actions of one run, and returns the exit code. */
export async function runStatus(context: CommandContext, run: string): Promise<number> {
  if (run.trim() === '')
    throw new HoldfastError('INPUT_INVALID', '--run needs the id of a run', {
      object: '--run',
      next: 'see the runs under way: holdfast status',
    })
  const { startedAt, endedAt, view, result: _, ...known } = await withClient(context, (client) => describeRun(client, run))
  const { status, failure, viewProblem } = known
  const value = { ...known, started: startedAt, ...(endedAt !== undefined && { ended: endedAt }), ...view }
  context.output.result(value, [
    `${run}: ${status}, ${endedAt === undefined ? `since ${startedAt}` : `ended ${endedAt}`}`,
    ...(failure ? [`${failure.code}: ${failure.message}`, `next: ${failure.next}`] : []),
    ...(view ? viewLines(view) : [`Cannot read its steps: ${viewProblem}`]),
    ...(known.progress ?? []).map(progressText).filter(Boolean),
  ])
  return EXIT.ok
}

function viewLines(view: RunView): string[] {
  return [
    progressLine(view),
    ...view.steps.map(stepLine),
    ...view.log.map((l) => `  ${l.at} ${l.actor}: ${l.action} (${l.reason})${l.refused ? ` REFUSED: ${l.refused}` : ''}`),
  ]
}
