/** What somebody sees who asked for something that is not there, or that was refused. */
import { html } from 'ghtml'
import type { Person } from '../../access/tokens.ts'
import type { Problem } from '../problem.ts'
import { now, page } from './frame.ts'
import { command } from './parts.ts'

/** Renders an error as an HTML page. */
export function problemPage({ title, message, next, code }: Problem, person: Person | undefined): string {
  const main = html`<h1>${title}</h1><p>${message}</p><p>Next: !${next.startsWith('holdfast ') ? command(next) : html`${next}`}</p>
<p class="quiet">${code}. <a href="/">All sources</a></p>`
  return page({ title, at: now(), person }, main)
}
