/** Renders the sign-in pages. */
import { html } from 'ghtml'
import type { OidcConfig } from '../../config/sections/access.ts'
import { commandSnippet, linkButton, notice } from './components.ts'
import { inputField } from './forms.ts'
import { renderPage } from './layout.ts'

export interface SignInPageOptions {
  oidc: OidcConfig | undefined
  /** The path to open after a successful sign-in. */
  next: string
  /** The reason why the previous attempt failed, and what to do about it. */
  problem?: { message: string; next?: string }
}

/** Renders the page that offers all ways to sign in. */
export function signInPage({ oidc, next, problem }: SignInPageOptions): string {
  const hint = problem?.next && html`<p class="quiet">Next: ${problem.next}.</p>`
  return renderSignInPanel(html`!${problem && notice('bad', undefined, html`<p role="alert">${problem.message}</p>!${hint}`)}
!${oidc && renderOidcButton(oidc, next)}
<form method="post" action="/sign-in"><input type="hidden" name="next" value="${next}">
!${inputField('token', 'Token', { type: 'password', required: true })}<button class="${oidc ? 'second' : 'primary'}">Sign in</button></form>
<p class="quiet">No token? Get a one-time link on the server: !${commandSnippet('holdfast sign-in')}</p>`)
}

/**
 * The button is a link, because the Content Security Policy forbids a form to redirect to the provider. It has the
 * origin of `redirectUrl`, so that the browser returns the cookie of the attempt even if this page was opened under
 * another host name.
 */
function renderOidcButton({ label, redirectUrl }: OidcConfig, next: string): string {
  const { href } = new URL(`/sign-in/oidc?next=${encodeURIComponent(next)}`, redirectUrl)
  return html`!${linkButton(`Continue with ${label}`, href, 'primary')}<p class="divider quiet">or</p>`
}

/** Renders the page of a sign-in link. Only its button uses up the link. */
export function signInLinkPage(name: string, code: string): string {
  return renderSignInPanel(html`<p>This link works once, and gives you the role admin.</p>
<form method="post" action="/sign-in/link"><input type="hidden" name="code" value="${code}"><button autofocus>Sign in as ${name}</button></form>`)
}

const renderSignInPanel = (content: string): string =>
  renderPage({ title: 'Sign in' }, html`<section class="panel sign-in"><h1>Sign in</h1>!${content}</section>`)
