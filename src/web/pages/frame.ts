/** What every page has around it. */
import { html } from 'ghtml'
import type { Person } from '../../access/tokens.ts'
import { moment, timeZone } from '../../core/readable.ts'

export interface Frame {
  title: string
  /** The time when the displayed data was read (ISO 8601). */
  at: string
  /** The current user. Absent before sign-in. */
  person?: Person | undefined
  /** The URL of the event stream that triggers reloads. Without JavaScript, such a page reloads every 10 seconds. */
  events?: string
}

/** Wraps the HTML in `main` in the shared page layout. */
export function page({ title, at, person, events }: Frame, main: string): string {
  return html`<!doctype html>
<html lang="en"><head><meta charset="utf-8"><meta name="viewport" content="width=device-width,initial-scale=1"><title>${title} · Holdfast</title>
<link rel="icon" href="/icon.svg"><link rel="stylesheet" href="/style.css">!${events === undefined ? '' : html`<script src="/live.js" data-events="${events}" defer></script><noscript><meta http-equiv="refresh" content="10"></noscript>`}</head>
<body><header><a href="/">Holdfast</a>!${person ? whoSignedIn(person) : ''}</header><main id="main">!${main}</main>
<footer>As of <time datetime="${at}">${moment(at)}</time>, ${timeZone()}</footer></body></html>`
}

const whoSignedIn = ({ name, role, by }: Person): string => {
  if (by === 'place') return html`<span class="quiet">Read only</span>`
  const who = html`<span class="quiet">${name}, ${role}</span>`
  return by === 'proxy' ? who : html`<form method="post" action="/sign-out">!${who} <button class="plain">Sign out</button></form>`
}

export const now = (): string => new Date().toISOString()
