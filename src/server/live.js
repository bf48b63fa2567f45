// The page is complete without this. With it, it follows what changes.
const { events: address } = document.currentScript.dataset
let events
let isOver = false
let asked = 0
let shown = 0
let timer
const refreshIn = (ms) => {
  clearTimeout(timer)
  timer = setTimeout(() => document.hidden || isOver || refresh(), ms)
}
const refresh = async () => {
  const mine = ++asked
  const answer = await fetch(location.href, { signal: AbortSignal.timeout(60_000) }).catch(() => undefined)
  const text = answer?.ok ? await answer.text().catch(() => undefined) : undefined
  refreshIn(text === undefined ? 5000 : 60_000)
  if (text !== undefined) show(mine, new DOMParser().parseFromString(text, 'text/html'))
  else if (mine > shown) markOutdated()
}
// A page that cannot be refreshed must not keep showing an old verdict as current.
const markOutdated = () => {
  document.querySelector('main').className = 'outdated'
  Object.assign(document.querySelector('h1'), { className: 'unknown', textContent: 'This page is out of date: it cannot be refreshed.' })
  document.title = 'Out of date · Holdfast'
}
const show = (mine, fresh) => {
  // An answer that comes late may be older than what stands here.
  if (mine < shown) return
  // What somebody is typing stays, also what was begun while the answer was on its way.
  if (document.activeElement?.closest('form')?.querySelector('input:not([type=hidden])')) return setTimeout(show, 1000, mine, fresh)
  shown = mine
  for (const part of ['main', 'footer']) document.querySelector(part).replaceWith(fresh.querySelector(part))
  document.title = fresh.title
}
// Only while somebody looks: a browser has six connections to a server, for all of its tabs.
const listen = () => {
  events?.close()
  if (document.hidden || isOver) return
  events = new EventSource(address)
  for (const kind of ['change', 'progress', 'error']) events.addEventListener(kind, refresh)
  events.addEventListener('end', () => {
    isOver = true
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
