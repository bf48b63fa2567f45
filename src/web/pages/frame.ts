/** What every page has around it. */
import { html } from 'ghtml'
import type { Principal } from '../../access/tokens.ts'
import { formatLocalTime, getLocalTimeZone } from '../../core/readable.ts'

export interface PageOptions {
  title: string
  /** The time when the displayed data was read (ISO 8601). */
  at: string
  /** The current user. Absent before sign-in. */
  person?: Principal | undefined
  /** The URL of the event stream that triggers reloads. Without JavaScript, such a page reloads every 10 seconds. */
  events?: string
}

/** Wraps the HTML in `main` in the shared page layout. */
export function renderPage({ title, at, person, events }: PageOptions, main: string): string {
  return html`<!doctype html>
<html lang="en"><head><meta charset="utf-8"><meta name="viewport" content="width=device-width,initial-scale=1"><title>${title} · Holdfast</title>
<link rel="icon" href="/icon.svg"><link rel="stylesheet" href="/style.css">!${events === undefined ? '' : html`<script src="/live.js" data-events="${events}" defer></script><noscript><meta http-equiv="refresh" content="10"></noscript>`}</head>
<body><header><a href="/">Holdfast</a>!${person ? renderCurrentUser(person) : ''}</header><main id="main">!${main}</main>
<footer>As of <time datetime="${at}">${formatLocalTime(at)}</time>, ${getLocalTimeZone()}</footer></body></html>`
}

const renderCurrentUser = ({ name, role, by }: Principal): string => {
  if (by === 'place') return html`<span class="quiet">Read only</span>`
  const who = html`<span class="quiet">${name}, ${role}</span>`
  return by === 'proxy' ? who : html`<form method="post" action="/sign-out">!${who} <button class="plain">Sign out</button></form>`
}

export const currentTimestamp = (): string => new Date().toISOString()
