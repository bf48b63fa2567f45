/** The table of the configured drills on the start page. */
import { html } from 'ghtml'
import { type DrillScope, formatDrillName } from '../../contract/drills.ts'
import { describeDrillState, type DrillState, type DrillStatus } from '../../monitoring/status/drills.ts'
import { reportPagePath } from '../../contract/urls.ts'
import { actionBar, badge, panel, renderTable, type Tone } from './components.ts'
import { type FormContext, formDialog, inputField, startForm } from './forms.ts'

const STATE_BADGES: Record<DrillState, readonly [Tone, label: string]> = {
  passed: ['good', 'Passed'],
  failed: ['bad', 'Failed'],
  planChanged: ['warn', 'Plan changed'],
  overdue: ['warn', 'Overdue'],
  notRun: ['neutral', 'Not run yet'],
  unknown: ['neutral', 'Unknown'],
}

const EFFECTS: Record<DrillScope, string> = {
  restore: 'Restores a backup to a temporary instance or database, and checks it. Production does not change.',
  'warm-standby':
    'Promotes a copy of the warm standby, checks it, and drops it. Production and the standby do not change.',
  rehearsal: 'Fails a scratch copy over and back. Production does not change.',
  failover: 'Fails PRODUCTION over to the other site, and back. Clients are disconnected at each switch.',
  tabletop: 'Asks the participants the questions of the scenario. They reply with holdfast drill answer.',
}

/** Renders the button that starts a configured drill or, without `drill`, a drill of this scope and subject. */
export function drillDialog(
  { drill, scope, subject }: { drill?: string; scope: DrillScope; subject: string },
  context: FormContext,
): string {
  const isLive = scope === 'failover'
  const reason = inputField('reason', 'Reason', { required: isLive })
  const form = startForm(
    context,
    'drill',
    'Start the drill',
    drill ? { drill } : { scope, subject },
    reason,
    isLive ? 'danger' : 'primary',
  )
  return formDialog(
    `drill-${drill ?? subject}`,
    'Run a drill',
    formatDrillName({ drill, scope, subject }),
    EFFECTS[scope],
    form,
  )
}

/** Renders nothing if no drill is configured. `now` is in epoch milliseconds. */
export function drillStandingPanel(drills: readonly DrillStatus[], now: number, context: FormContext): string {
  const rows = drills.map((status) => {
    const { drill, scope, subject, state, last } = status
    const description = describeDrillState(status, now)
    return [
      html`<b>${drill}</b><small class="quiet">${scope} of ${subject}</small>`,
      badge(...STATE_BADGES[state]),
      last ? html`<a href="${reportPagePath(last.runId)}">${description}</a>` : html`${description}`,
      actionBar(drillDialog(status, context)),
    ]
  })
  return rows.length === 0
    ? ''
    : panel('Drills', renderTable('Drills', ['Drill', 'State', 'Last result', 'Actions'], rows))
}
