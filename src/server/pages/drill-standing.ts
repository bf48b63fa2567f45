/** The table of the configured drills on the start page. */
import { html } from 'ghtml'
import { describeDrillState, type DrillState, type DrillStatus } from '../../status/drills.ts'
import { reportPagePath } from '../urls.ts'
import { badge, panel, renderTable, type Tone } from './components.ts'

const STATE_BADGES: Record<DrillState, readonly [Tone, label: string]> = {
  passed: ['good', 'Passed'],
  failed: ['bad', 'Failed'],
  planChanged: ['warn', 'Plan changed'],
  overdue: ['warn', 'Overdue'],
  notRun: ['neutral', 'Not run yet'],
  unknown: ['neutral', 'Unknown'],
}

/** Renders nothing if no drill is configured. `now` is in epoch milliseconds. */
export function drillStandingPanel(drills: readonly DrillStatus[], now: number): string {
  const rows = drills.map((status) => {
    const { drill, scope, target, state, last } = status
    const description = describeDrillState(status, now)
    return [
      html`<b>${drill}</b><small class="quiet">${scope} of ${target}</small>`,
      badge(...STATE_BADGES[state]),
      last ? html`<a href="${reportPagePath(last.runId)}">${description}</a>` : html`${description}`,
    ]
  })
  return rows.length === 0 ? '' : panel('Drills', renderTable('Drills', ['Drill', 'State', 'Last result'], rows))
}
