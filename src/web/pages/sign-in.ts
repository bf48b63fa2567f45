import { html } from 'ghtml'
import { inputField } from './forms.ts'
import { currentTimestamp, renderPage } from './frame.ts'

/** Renders the sign-in form. `next` is the path to open after a successful sign-in. */
export function signInPage({ next, refused = false }: { next: string; refused?: boolean }): string {
  const main = html`<h1>Sign in</h1>!${refused ? html`<p class="problem" role="alert">This token is not valid. It may have been revoked, or has ended.</p>` : ''}
<form class="card" method="post" action="/sign-in"><input type="hidden" name="next" value="${next}">
!${inputField('token', 'Token', { type: 'password', required: true, hint: 'An administrator makes one with: holdfast token create --name ana --role operator' })}
<button>Sign in</button></form>`
  return renderPage({ title: 'Sign in', at: currentTimestamp() }, main)
}
