/** The table on the start page that shows which sources could be restored without each site. */
import { html } from 'ghtml'
import type { SourceOverview } from '../../monitoring/status/health.ts'
import type { SiteLoss } from '../../monitoring/status/site-loss.ts'
import { badge, panel, renderTable, renderTime, sourceLink, type Tone } from './components.ts'

const STATE_BADGES: Record<SiteLoss['state'], readonly [Tone, label: string]> = {
  restorable: ['good', 'Restorable'],
  lost: ['bad', 'Lost'],
  backupsLost: ['warn', 'Only the live data'],
  unknown: ['neutral', 'Unknown'],
}

/** Renders nothing if the installation has no sites. */
export function siteLossPanel(sources: readonly SourceOverview[]): string {
  const columns = sources[0]?.withoutSite?.map(({ site }) => `Without ${site}`)
  // On a phone, a cell whose direct child is a badge would lose its heading.
  const renderCell = ({ state, detail, upTo }: SiteLoss) =>
    html`<span>!${badge(...STATE_BADGES[state])}</span> <small class="quiet">!${upTo ? `up to ${renderTime(upTo, 'seconds')}` : html`${detail}`}</small>`
  const rows = sources.map(({ source, withoutSite = [] }) => [sourceLink(source), ...withoutSite.map(renderCell)])
  return columns ? panel('If a site is lost', renderTable('If a site is lost', ['Source', ...columns], rows)) : ''
}
