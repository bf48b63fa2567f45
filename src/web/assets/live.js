// Refreshes an open page of the web UI when the server reports a change. All pages also work without this script.
const { events: address } = document.currentScript.dataset
let events
let hasEnded = false
let lastRequest = 0
let shownRequest = 0
let timer
const refreshIn = (ms) => {
  clearTimeout(timer)
  timer = setTimeout(() => document.hidden || hasEnded || refresh(), ms)
}
const refresh = async () => {
  const request = ++lastRequest
  const response = await fetch(location.href, { signal: AbortSignal.timeout(60_000) }).catch(() => undefined)
  const text = response?.ok ? await response.text().catch(() => undefined) : undefined
  refreshIn(text === undefined ? 5000 : 60_000)
  if (text !== undefined) show(request, new DOMParser().parseFromString(text, 'text/html'))
  else if (request > shownRequest) markOutdated()
}
// Marks the page as out of date after a failed refresh, so that an old health state is not mistaken for the current
// state.
const markOutdated = () => {
  document.querySelector('main').className = 'outdated'
  Object.assign(document.querySelector('h1'), {
    className: 'unknown',
    textContent: 'This page is out of date: it cannot be refreshed.',
  })
  document.title = 'Out of date · Holdfast'
}
const show = (request, page) => {
  // Ignore a late response if the response to a newer request is already displayed.
  if (request < shownRequest) return
  // Postpone the update while a form has the focus or a dialog is open, so that the user's input is not lost.
  const isEditing = document.activeElement?.closest('form')?.querySelector('input:not([type=hidden]), select')
  if (isEditing || document.querySelector(':popover-open')) return setTimeout(show, 1000, request, page)
  shownRequest = request
  // Keep the sections open that the user has unfolded.
  const unfolded = [...document.querySelectorAll('details[open] > summary')].map(({ textContent }) => textContent)
  for (const summary of page.querySelectorAll('summary'))
    summary.parentElement.open ||= unfolded.includes(summary.textContent)
  for (const part of ['main', 'footer']) document.querySelector(part).replaceWith(page.querySelector(part))
  document.title = page.title
}
// Subscribes to server events only while the tab is visible, because all tabs share a limit of six connections per
// server.
const listen = () => {
  events?.close()
  if (document.hidden || hasEnded) return
  events = new EventSource(address)
  for (const kind of ['change', 'progress', 'error']) events.addEventListener(kind, refresh)
  events.addEventListener('end', () => {
    hasEnded = true
    events.close()
    void refresh()
  })
}
document.addEventListener('visibilitychange', () => {
  listen()
  if (!document.hidden) void refresh()
})
listen()
refreshIn(60_000)
