/** The page of a retired source, and the links to such pages. */
import { html } from 'ghtml'
import { sourcePagePath } from '../../contract/urls.ts'
import { formatBytes, formatList, plural } from '../../core/format.ts'
import { newestFirst } from '../../core/points/selection-rules.ts'
import type { LocatedPoint } from '../../history/list-points.ts'
import { formatRetiredRestoreCommand, type RetiredSource } from '../../config/discovery/retired-sources.ts'
import { canDownload } from '../download.ts'
import { hasRole, roleToStart } from '../roles.ts'
import {
  actionBar,
  actionMenu,
  badge,
  commandSnippet,
  linkButton,
  notice,
  pageHeading,
  panel,
  renderTable,
  renderTime,
  sourceLink,
} from './components.ts'
import { type FormContext, startForm } from './forms.ts'
import { renderPage } from './layout.ts'
import { paginate, withQuery } from './lists.ts'
import { type PointQuery, pointsUrl, renderKind, verificationBadge } from './recovery-points.ts'

const PAGE_SIZE = 20

/** Renders one line that links to the retired sources. Empty if there are none. */
export const retiredSourcesLine = (sources: readonly string[] = []): string =>
  sources.length === 0
    ? ''
    : html`<p class="quiet">Retired, with recovery points: !${formatList(sources.map((name) => sourceLink(name)))}.</p>`

/** Renders the recovery points of a retired source, with the actions that need no settings of the source. */
export function retiredSourcePage(
  retired: RetiredSource,
  points: readonly LocatedPoint[],
  { page }: PointQuery,
  context: FormContext,
) {
  const { source, isDump, inventoryError } = retired
  const path = sourcePagePath(source)
  const canRestore = isDump && hasRole(context.person, roleToStart('restore'))
  const renderRow = (point: LocatedPoint) => [
    html`<b>!${renderTime(point.createdAt, 'seconds')}</b> <small class="quiet">${point.id}</small>`,
    renderKind(point),
    formatBytes(point.sizeBytes),
    verificationBadge(point),
    actionBar([
      canRestore ? linkButton('Restore', withQuery(`${path}/restore`, { point: point.id })) : '',
      actionMenu(`more-${point.id}`, [
        isDump ? startForm(context, 'verifyRestore', 'Verify', { source, recoveryPoint: point.id }) : '',
        canDownload(context.person, point)
          ? linkButton('Download', `${path}/points/${encodeURIComponent(point.id)}/download`)
          : '',
      ]),
    ]),
  ]

  const { items, pager } = paginate(points.toSorted(newestFirst), page, PAGE_SIZE, (page) =>
    pointsUrl(source, { page }),
  )
  const table = renderTable(
    'Recovery points',
    ['Recovery point', 'Kind', 'Size', 'Verification', 'Actions'],
    items.map(renderRow),
  )
  const heading = pageHeading(source, {
    parent: ['Sources', '/'],
    status: badge('neutral', inventoryError ? 'Unknown' : 'Retired'),
    description: plural(points.length, 'recovery point'),
    actions: canRestore
      ? linkButton('Restore', `${path}/restore`, 'primary')
      : commandSnippet(formatRetiredRestoreCommand(retired)),
  })
  const explanation = inventoryError
    ? html`<p>Whether this source still gets backups is unknown. ${inventoryError.message}</p>`
    : html`<p>This source is no longer in the configuration. It gets no new backups, and its recovery points are not pruned.</p>`
  const main = html`!${heading}!${notice('neutral', undefined, explanation)}<div id="points">!${panel('Recovery points', table + pager)}</div>`
  return renderPage({ section: 'sources', title: source, at: context.once, person: context.person }, main)
}
