/** What somebody sees who asked for something that is not there, or that was refused. */
import { html } from 'ghtml'
import type { Principal } from '../../access/tokens.ts'
import type { HttpProblem } from '../problem.ts'
import { currentTimestamp, renderPage } from './frame.ts'
import { commandSnippet } from './parts.ts'

/** Renders an error as an HTML page. */
export function problemPage({ title, message, next, code }: HttpProblem, person: Principal | undefined): string {
  const main = html`<h1>${title}</h1><p>${message}</p><p>Next: !${next.startsWith('holdfast ') ? commandSnippet(next) : html`${next}`}</p>
<p class="quiet">${code}. <a href="/">All sources</a></p>`
  return renderPage({ title, at: currentTimestamp(), person }, main)
}
