/** Renders the result of a run: one sentence, then the warnings, with the rest folded. */
import { html } from 'ghtml'
import type { WorkflowType } from '../../contract/inputs.ts'
import { plural } from '../../core/format.ts'
import type { RunDescription } from '../../temporal/runs/describe.ts'
import { formatWorkflowResult } from '../../results/format-result.ts'
import { summarizeResult } from '../../results/summarize-result.ts'
import { bulletList, commandSnippet, foldDetails, notice, type Tone } from './components.ts'

/**
 * Renders the result of a run. Until there is a result, renders only the notes that the run has made.
 *
 * @param tone - The colour of the run's state.
 * @param nextSteps - The HTML of the forms that continue the work, which are never folded.
 */
export function renderResult({ type, result, view }: RunDescription, tone: Tone, nextSteps: string): string {
  const notes = view?.steps.flatMap(({ id, detail }) => (id === 'note' && detail) || []) ?? []
  if (result === undefined) return notes.length > 0 ? notice('warn', 'Notes', bulletList(notes)) : ''

  const { sentence, warnings } = summarizeResult(type as WorkflowType, result)
  const lines = [...formatWorkflowResult(type, { ...result, warnings: [] }), ...notes].filter(
    (line) =>
      !sentence.toLowerCase().includes(line.toLowerCase()) && !warnings.includes(line.replace(/^warning: /, '')),
  )
  const headline = html`<p class="action"><b>${sentence.replace(/\.?$/, '.')}</b></p>`
  const warningList =
    warnings.length > 0 ? notice('warn', plural(warnings.length, 'warning'), bulletList(warnings)) : ''
  const edge = tone === 'good' && warningList ? 'warn' : tone
  return html`<section class="panel card ${edge}" aria-label="Result">!${headline}!${warningList}!${foldDetails(lines.map(renderResultLine))}</section>!${nextSteps}`
}

/**
 * Renders one line of a run's result. A command in the line, as in `connect: psql …`, can be selected with one click.
 */
function renderResultLine(line: string): string {
  const [, before, code] =
    /^([^:"]+: )?((?:psql|pg_dump|redis-cli|nats|holdfast|alter database|drop database) .+)$/s.exec(line) ?? []
  return code === undefined ? html`<p>${line}</p>` : html`<p>${before ?? ''}!${commandSnippet(code)}</p>`
}
