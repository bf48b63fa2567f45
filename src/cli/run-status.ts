/** One run as it stands, in lines. */
import type { RunView } from '../contract/messages.ts'
import { EXIT, HoldfastError } from '../core/errors.ts'
import { describeRun } from '../runs/describe.ts'
import { formatProgress } from '../runs/progress.ts'
import { type CommandContext, withTemporalClient } from './context.ts'
import { formatRunPhase, formatStep } from './follow.ts'

/** Prints the state, steps and operator actions of one run, and returns the exit code. */
export async function showRunStatus(context: CommandContext, run: string): Promise<number> {
  if (run.trim() === '')
    throw new HoldfastError('INPUT_INVALID', '--run needs the id of a run', {
      object: '--run',
      next: 'see the runs under way: holdfast status',
    })
  const { startedAt, endedAt, view, result: _, ...description } = await withTemporalClient(context, (client) => describeRun(client, run))
  const { status, failure, viewProblem } = description
  const value = { ...description, started: startedAt, ...(endedAt !== undefined && { ended: endedAt }), ...view }
  context.output.result(value, [
    `${run}: ${status}, ${endedAt === undefined ? `since ${startedAt}` : `ended ${endedAt}`}`,
    ...(failure ? [`${failure.code}: ${failure.message}`, `next: ${failure.next}`] : []),
    ...(view ? formatRunView(view) : [`Cannot read its steps: ${viewProblem}`]),
    ...(description.progress ?? []).map(formatProgress).filter(Boolean),
  ])
  return EXIT.ok
}

function formatRunView(view: RunView): string[] {
  return [
    formatRunPhase(view),
    ...view.steps.map(formatStep),
    ...view.log.map((l) => `  ${l.at} ${l.actor}: ${l.action} (${l.reason})${l.refused ? ` REFUSED: ${l.refused}` : ''}`),
  ]
}
