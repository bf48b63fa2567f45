/** The drill scope `tabletop`: puts the questions of a scenario to named people, and records their answers. */
import { condition, isCancellation, workflowInfo } from '@temporalio/workflow'
import type { ResolvedDrill } from '../../activities/drills/resolve-drill.ts'
import type { CheckOutcome, DrillFindings, TabletopAnswer } from '../../src/contract/drills.ts'
import { formatDuration, parseDurationMs, plural } from '../../src/core/format.ts'
import { isSamePerson } from '../../src/core/person-names.ts'
import type { Announce } from '../drill-steps/announce.ts'
import { handleDrillUpdate } from '../drill-steps/updates.ts'
import { workflowFailure } from '../lib/failure.ts'
import { labelWait } from '../lib/run-details.ts'
import type { Run } from '../lib/run-state.ts'

interface Exercise {
  questions: ResolvedDrill['questions']
  announce: Announce
}

/**
 * Asks one question at a time. An unanswered question fails its check, and the exercise continues. Holdfast does not
 * judge the answers.
 *
 * @throws INPUT_INVALID if the scenario has no questions.
 */
export async function runTabletopDrill(
  run: Run,
  { scenario, answerWithin }: { scenario: string; answerWithin: string },
  { questions, announce }: Exercise,
): Promise<DrillFindings> {
  if (questions.length === 0)
    throw workflowFailure(
      'INPUT_INVALID',
      `Cannot hold a tabletop exercise: the scenario ${scenario} has no questions`,
      {
        object: scenario,
        next: `add them to scenarios.${scenario}.questions in holdfast.yaml`,
      },
    )
  run.phase('questions')
  const answers: TabletopAnswer[] = []
  try {
    for (const index of questions.keys())
      answers.push(await askQuestion(run, { questions, announce }, index + 1, answerWithin))
  } catch (error) {
    if (!isCancellation(error)) throw error
  }
  const checks = answers.map(
    ({ question, askedOf, by, seconds = 0 }): CheckOutcome => ({
      name: question,
      ok: by !== undefined,
      expected: `an answer from ${askedOf.join(' or ')} within ${answerWithin}`,
      found: by === undefined ? 'no answer' : `an answer from ${by} after ${formatDuration(seconds)}`,
    }),
  )
  const answered = checks.filter(({ ok }) => ok).length
  const summary = `${answered} of ${plural(questions.length, 'question')} about the scenario ${scenario} received an answer in time.`
  return {
    summary,
    recoveries: [],
    checks,
    skipped: ['The recovery itself: a tabletop exercise changes no system.'],
    answers,
  }
}

async function askQuestion(
  run: Run,
  { questions, announce }: Exercise,
  number: number,
  within: string,
): Promise<TabletopAnswer> {
  const { ask, to, channels } = questions[number - 1] as Exercise['questions'][number]
  const result: TabletopAnswer = { question: ask, askedOf: to }
  const step = ['question', String(number)] as const
  const people = to.join(' or ')
  const askedAt = Date.now()
  let deadline = Number.POSITIVE_INFINITY
  handleDrillUpdate(
    'answer',
    ({ actor, question }) => {
      // After an outage of the workers, an update is delivered before a timer that fired earlier.
      if (question !== number || result.by !== undefined || Date.now() >= deadline)
        return `question ${question} is not open`
      return to.some((person) => isSamePerson(person, actor))
        ? undefined
        : `question ${number} is for ${people}, not for ${actor}`
    },
    ({ actor, answer }) => {
      Object.assign(result, { answer, by: actor, at: new Date().toISOString(), seconds: (Date.now() - askedAt) / 1000 })
      return `your answer to question ${number} of ${questions.length} is recorded`
    },
  )
  const command = `holdfast drill answer ${workflowInfo().workflowId} ${number} <text>`
  run.setStep(step, 'running', `for ${people}: ${ask} To answer: ${command}`)
  const summary = `Question ${number} of ${questions.length}, for ${people}: ${ask}`
  await announce(
    { summary, impact: `This is an exercise. Please answer within ${within}.`, commands: [command] },
    channels,
  )
  // A slow delivery must not shorten the time for the answer.
  deadline = Date.now() + parseDurationMs(within)
  const updates = [{ name: 'answer', input: { actor: to.length === 1 ? to[0] : '', question: number, answer: '' } }]
  const request = { title: 'Waiting for an answer', text: summary, updates }
  await run.showWait({ request, loss: ['Nothing. This is an exercise.'] }, () =>
    condition(() => result.by !== undefined, Math.max(1, deadline - Date.now()), labelWait('an answer')),
  )
  if (result.by === undefined) run.setStep(step, 'failed', `${people} did not answer within ${within}`)
  else run.setStep(step, 'done', `answered by ${result.by}`)
  return result
}
