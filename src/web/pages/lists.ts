/**
 * Filters and pages for the lists of the web UI. Both use query parameters, so that every state of a list has a URL.
 */
import { html } from 'ghtml'
import { z } from 'zod'
import { errors } from '../../core/errors.ts'
import { actionBar, linkButton } from './components.ts'

type Query = Record<string, string | number | undefined>

/** A name or ID in a URL. It cannot contain a quote, so it is safe in a Temporal query. */
export const nameSchema = z.string().regex(/^[\w-]+$/)

/** The query parameter `page`, which counts from 1. */
export const pageNumber = z.coerce.number().int().min(1).max(10_000).default(1)

/**
 * Validates the query parameters of a request. An empty value, which a form sends for an unused filter, counts as
 * absent.
 *
 * @throws INPUT_INVALID if a value is not valid.
 */
export function parseQuery<T>(schema: z.ZodType<T>, query: unknown): T {
  const { data, error } = schema.safeParse(
    Object.fromEntries(Object.entries(query as Query).filter(([, value]) => value !== '')),
  )
  if (!error) return data
  const issues = error.issues.map(({ path, message }) => `${path.join('.')}: ${message}`).join('; ')
  throw errors.inputInvalid(`The address has an invalid parameter: ${issues}`, {
    next: 'correct the parameter, or remove it',
  })
}

/** Returns the path with the query parameters that have a value. */
export function withQuery(path: string, query: Query): string {
  const entries = Object.entries(query).flatMap(([name, value]): [string, string][] =>
    value === undefined ? [] : [[name, `${value}`]],
  )
  return entries.length === 0 ? path : `${path}?${new URLSearchParams(entries)}`
}

/** Renders a form that reloads the page at `path` with the values of `fields`. */
export const filterForm = (path: string, fields: readonly string[], isFiltered: boolean): string =>
  html`<form class="filter" role="search" action="${path}">!${fields}<div class="actions"><button class="second">Filter</button>!${isFiltered ? html`<a href="${path}">Clear</a>` : ''}</div></form>`

/**
 * Renders the links to the adjacent pages of a list that starts with the newest item. Renders nothing for a single
 * page.
 */
export function pager(summary: string, { newer, older }: { newer?: string | false; older?: string | false }): string {
  const links = [newer ? linkButton('Newer', newer) : '', older ? linkButton('Older', older) : '']
  return newer || older ? html`<div class="pager"><span class="quiet">${summary}</span>!${actionBar(links)}</div>` : ''
}

/**
 * Returns one page of a list, and the HTML of its pager. A page beyond the end becomes the last page, because the list
 * may have become shorter since the link was made. With `isPartial`, `all` may end after this page, so no total is shown.
 */
export function paginate<T>(
  all: readonly T[],
  page: number,
  pageSize: number,
  getUrl: (page: number) => string,
  { isPartial = false } = {},
) {
  const current = Math.max(1, Math.min(page, Math.ceil(all.length / pageSize)))
  const start = (current - 1) * pageSize
  const end = Math.min(current * pageSize, all.length)
  const links = { newer: current > 1 && getUrl(current - 1), older: end < all.length && getUrl(current + 1) }
  return {
    items: all.slice(start, end),
    pager: pager(`${start + 1} to ${end}${isPartial ? '' : ` of ${all.length}`}`, links),
  }
}
