/** Renders the frame of every page: the navigation, the current user and the footer. */
import type { FastifyReply } from 'fastify'
import { html } from 'ghtml'
import { getDisplayName } from '../../core/person-names.ts'
import type { Principal } from '../roles.ts'
import { renderTime } from './components.ts'

/** The entries of the navigation. Each icon is an SVG path on a grid of 24 by 24 units. */
const SECTIONS = {
  sources: {
    path: '/',
    label: 'Sources',
    icon: 'M4 6a8 3 0 0 0 16 0A8 3 0 0 0 4 6v12a8 3 0 0 0 16 0V6M4 12a8 3 0 0 0 16 0',
  },
  groups: { path: '/groups', label: 'Failover groups', icon: 'M4 8h16l-4-4M20 16H4l4 4' },
  runs: { path: '/runs', label: 'Runs', icon: 'M7 4.5v15L19 12z' },
  reports: { path: '/reports', label: 'Reports', icon: 'M5 3h9l5 5v13H5zM9 14l2 2 4-4' },
  instances: { path: '/instances', label: 'Restored instances', icon: 'M9 9h11v11H9zM5 15H4V4h11v1' },
  repositories: { path: '/repositories', label: 'Repositories', icon: 'M3 4h18v5H3zM5 9v11h14V9M10 13h4' },
  audit: { path: '/audit', label: 'Audit log', icon: 'M5 3h14v18H5zM9 8h6M9 12h6M9 16h3' },
  diagnostics: { path: '/diagnostics', label: 'Diagnostics', icon: 'M3 12h4l3-8 4 16 3-8h4' },
}

interface PageOptions {
  title: string
  /** The highlighted entry of the navigation. */
  section?: keyof typeof SECTIONS
  /** The time when the displayed data was read (ISO 8601). Defaults to now. */
  at?: string
  /** The current user. Before sign-in there is none, and the page is a narrow column without navigation. */
  person?: Principal
  /**
   * The URL of the event stream that tells the page to reload. Without JavaScript, the page reloads periodically
   * instead.
   */
  events?: string
  /** If true, loads the scripts that draw plots. */
  hasPlots?: boolean
}

/**
 * Wraps the HTML in `main` in the shared page layout. The top-level elements of `main` are stacked with even spacing.
 */
export function renderPage(
  { title, section, at = new Date().toISOString(), person, events, hasPlots }: PageOptions,
  main: string,
): string {
  const live =
    events &&
    html`<script src="/live.js" data-events="${events}" defer></script><noscript><meta http-equiv="refresh" content="${section === 'runs' ? 10 : 60}"></noscript>`
  return html`<!doctype html>
<html lang="en"><head><meta charset="utf-8"><meta name="viewport" content="width=device-width,initial-scale=1"><title>${title} · Holdfast</title>
<link rel="icon" href="/icon.svg"><link rel="stylesheet" href="/style.css">!${live}!${hasPlots ? '<script src="/plots.js" defer></script>' : ''}</head>
<body!${person ? '' : ' class="signed-out"'}><header><a class="skip" href="#main">Skip to content</a>
<a class="brand" href="/">Holdfast</a>
!${person && renderNavigation(section, person) + renderCurrentUser(person)}</header><main id="main">!${main}</main>
<footer>As of !${renderTime(at)}</footer></body></html>`
}

function renderNavigation(current: PageOptions['section'], { hasGroups = true }: Principal): string {
  const sections = Object.entries(SECTIONS).filter(([section]) => hasGroups || section !== 'groups')
  const links = sections.map(
    ([section, { path, label, icon }]) =>
      html`<a href="${path}"!${section === current ? ' aria-current="true"' : ''}><svg viewBox="0 0 24 24" aria-hidden="true"><path d="${icon}"/></svg>${label}</a>`,
  )
  return html`<nav class="sections" aria-label="Sections">!${links}</nav>`
}

function renderCurrentUser({ name, role, by }: Principal): string {
  if (by === 'declared')
    return html`<div class="user"><span class="quiet">Read only</span> <a href="/sign-in">Sign in</a></div>`
  const user = html`<span class="quiet">${getDisplayName(name)}, ${role}</span>`
  if (by === 'proxy') return html`<div class="user">!${user}</div>`
  return html`<form class="user" method="post" action="/sign-out">!${user} <button class="plain">Sign out</button></form>`
}

/** Sends a rendered page. */
export const sendHtml = (reply: FastifyReply, page: string) => reply.type('text/html; charset=utf-8').send(page)
