/** The page that runs `holdfast doctor` and sends test messages, both from the machine of the web server. */
import type { FastifyInstance } from 'fastify'
import { html } from 'ghtml'
import { z } from 'zod'
import type { DoctorCheck } from '../../monitoring/doctor/report.ts'
import type { Config } from '../../config/schema.ts'
import { redact } from '../../util/logging/redaction.ts'
import type { WebContext } from '../api.ts'
import { hasRole, type Principal } from '../roles.ts'
import { actionBar, badge, emptyState, notice, pageHeading, panel, renderNextStep, renderTable } from './components.ts'
import { postForm } from './forms.ts'
import { renderPage, sendHtml } from './layout.ts'
import { parseQuery } from './lists.ts'
import { READS } from '../effects.ts'

/**
 * Registers `/diagnostics` and its forms. The checks write test objects and show paths and hosts, so a viewer may not
 * run them.
 */
export function addDiagnosticsPage(server: FastifyInstance, { config, services }: WebContext): void {
  const { channels } = config.notifications
  const options = { config: { effect: 'operates', rateLimit: { max: 10 } } } as const
  server.get('/diagnostics', READS, async ({ person }, reply) => sendHtml(reply, diagnosticsPage({ channels }, person)))
  server.post('/diagnostics/doctor', options, async ({ person }, reply) => {
    const { runChecks } = await import('../../monitoring/doctor/doctor.ts')
    return sendHtml(reply, diagnosticsPage({ channels, checks: await runChecks(services, config) }, person))
  })
  server.post('/diagnostics/test-message', options, async ({ body, person }, reply) => {
    const { channel } = parseQuery(z.object({ channel: z.string() }), body ?? {})
    const { sendTestMessages } = await import('../../monitoring/notify/test-message.ts')
    const [delivery] = await sendTestMessages(config, channel)
    return sendHtml(reply, diagnosticsPage({ channels, delivery }, person))
  })
}

interface Diagnostics {
  channels: Record<string, Pick<Config['notifications']['channels'][string], 'type'> & { audience?: string }>
  checks?: readonly DoctorCheck[]
  delivery?: { channel: string; problem?: string | undefined }
}

/** Renders the complete page, with the result of the form that was submitted. */
export function diagnosticsPage({ channels, checks, delivery }: Diagnostics, person: Principal): string {
  const canAct = hasRole(person, 'operator')
  const rows = Object.entries(channels).map(([channel, { type, audience }]) => [
    html`<b>${channel}</b>`,
    html`${type}${audience === 'customers' ? ', read by customers' : ''}`,
    actionBar(canAct ? postForm('/diagnostics/test-message', 'Send a test message', { channel }) : ''),
  ])
  const noChannel = emptyState(
    'No channel is configured',
    html`Add one to <code>notifications.channels</code> in holdfast.yaml.`,
  )
  const about = html`<p class="quiet">Checks the keys, secrets, programs, repositories, Temporal and sources. This can take a minute.</p>`
  const main = [
    pageHeading('Diagnostics', {
      description: `The checks and messages come from the machine that serves this page.${canAct ? '' : ' They need the role operator.'}`,
    }),
    delivery?.problem !== undefined
      ? notice('bad', `The test message to ${delivery.channel} failed`, html`<p>${redact(delivery.problem)}</p>`)
      : delivery && notice('good', undefined, html`<p>The channel ${delivery.channel} accepted the test message.</p>`),
    panel(
      'Doctor',
      checks ? renderChecks(checks) : about,
      canAct ? postForm('/diagnostics/doctor', 'Run the checks', {}) : '',
    ),
    panel(
      'Notifications',
      rows.length === 0 ? noChannel : renderTable('Channels', ['Channel', 'Type', 'Actions'], rows),
    ),
  ]
  return renderPage({ title: 'Diagnostics', section: 'diagnostics', person }, main.join(''))
}

/** A fix of several lines is SQL, whose line breaks matter. */
const renderFix = (next: string): string => (next.includes('\n') ? html`<pre>${next}</pre>` : renderNextStep(next))

function renderChecks(checks: readonly DoctorCheck[]): string[] {
  const {
    failed = [],
    hints = [],
    passed = [],
  } = Object.groupBy(checks, ({ ok, next }) => (ok ? (next ? 'hints' : 'passed') : 'failed'))
  const toRow = ({ area, object, name, ok, detail, next }: DoctorCheck) => [
    html`<b>${redact(object)}</b><small class="quiet">${area}: ${name}</small>`,
    ok ? badge(next ? 'info' : 'good', next ? 'Hint' : 'Passed') : badge('warn', 'Problem'),
    html`${redact(detail)}!${next && renderFix(redact(next))}`,
  ]
  const table = (label: string, shown: DoctorCheck[]) =>
    shown.length === 0 ? '' : renderTable(label, ['Check', 'Result', 'Details'], shown.map(toRow))
  const summary =
    failed.length === 0
      ? `All ${checks.length} checks passed.`
      : `${failed.length} of ${checks.length} checks need attention.`
  return [
    html`<p><b>${summary}</b></p>`,
    table('Problems and hints', [...failed, ...hints]),
    html`<details><summary>Show the checks that passed</summary>!${table('Passed checks', passed)}</details>`,
  ]
}
