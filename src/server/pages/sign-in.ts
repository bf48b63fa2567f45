/** Renders the sign-in pages. */
import { html } from 'ghtml'
import { commandSnippet } from './components.ts'
import { renderPage } from './layout.ts'
import { inputField } from './forms.ts'

export interface SignInPageOptions {
  /** The path to open after a successful sign-in. */
  next: string
  /** The reason why the previous attempt failed. */
  problem?: string
}

/** Renders the page that offers all ways to sign in. */
export function signInPage({ next, problem }: SignInPageOptions): string {
  return renderSignInCard(html`!${problem ? html`<p class="problem" role="alert">${problem}</p>` : ''}
<form method="post" action="/sign-in"><input type="hidden" name="next" value="${next}">
!${inputField('token', 'Token', { type: 'password', required: true })}<button>Sign in</button></form>
<p class="quiet">No token? For a one-time link, run !${commandSnippet('holdfast sign-in')} on the server.</p>`)
}

/** Renders the page of a sign-in link. Only its button uses up the link. */
export function signInLinkPage(name: string, code: string): string {
  return renderSignInCard(html`<p>This link signs you in as <b>${name}</b>, with the role admin. It works once.</p>
<form method="post" action="/sign-in/link"><input type="hidden" name="code" value="${code}"><button autofocus>Sign in as ${name}</button></form>`)
}

const renderSignInCard = (content: string): string =>
  renderPage({ title: 'Sign in' }, html`<section class="panel sign-in"><h1>Sign in</h1>!${content}</section>`)
