/** Configuration and state fixtures for the notification tests. */
import { emptyObservations } from '../../scripts/sample-page.ts'
import { parseConfig } from '../../src/config/load.ts'
import type { Config } from '../../src/config/schema.ts'
import type { NotificationMessage } from '../../src/contract/notify.ts'
import { assessHealth, type Overview } from '../../src/monitoring/status/health.ts'
import type { RunListing } from '../../src/temporal/runs/describe.ts'
import type { Observations, SourceFacts } from '../../src/monitoring/status/overview.ts'

const SITE = '{ host: h, address: a, dataDir: /d, supervisor: { start: [a], stop: [a], mask: [a], unmask: [a] } }'

export const configOf = (
  notifications: string,
  sources = '{ orders: { driver: files, root: /etc, repository: hot, ownedBy: Ana } }',
): Config =>
  parseConfig(
    `
repositories: { hot: { type: folder, path: /srv/backups }, dr: { type: folder, path: /srv/dr } }
encryption: { recipients: [age1x], check: false }
signing: { keyId: a, publicKeys: { a: QQ== } }
sources: ${sources}
failoverGroups:
  shop:
    service: The shop
    database: { user: a, replicationUser: r, slot: s }
    primary: east
    sites: { east: ${SITE}, west: ${SITE} }
    fence: [{ type: stop-instance }]
notifications: ${notifications}
`,
    'holdfast.yaml',
  )

/** Email, Slack and PagerDuty channels for operators, and a webhook for customers. */
export const CHANNELS = `
  channels:
    mail: { type: email, server: "localhost:25", from: a@example.com, to: [b@example.com] }
    chat: { type: slack, url: "https://hooks.example.com/x" }
    pager: { type: pagerduty, routingKey: "\${env:KEY}" }
    status: { type: webhook, url: "https://status.example.com", audience: customers }
`

export const AT = '2026-01-15T12:00:00.000Z'
export const minutesLater = (minutes: number): string => new Date(Date.parse(AT) + minutes * 60_000).toISOString()

export const well: SourceFacts = {
  ...{ source: 'orders', driver: 'files', repositories: ['hot'], points: 3, days: [] },
  verified: { id: 'p1', at: AT },
}
export const stale: SourceFacts = { ...well, fresh: false, ageHours: 26 }

export const runOf = (type: string, more: Partial<RunListing> = {}): RunListing => ({
  workflowId: `${type}/orders/2026-01-15T11:50:00.000Z`,
  type,
  subject: 'orders',
  startedAt: minutesLater(-10),
  endedAt: minutesLater(-5),
  outcome: 'failed',
  ...more,
})

export const overviewOf = (more: Partial<Observations> = {}): Overview =>
  assessHealth({ ...emptyObservations(), at: AT, sources: [well], ...more })

export const message: NotificationMessage = {
  channel: 'ops',
  event: 'opened',
  first: true,
  id: 'source/orders',
  key: 'abc123',
  severity: 'P2',
  title: 'orders: the last backup failed',
  summary: 'orders: the last backup failed: the bucket does not answer.',
  impact: 'Later changes may be gone.',
  commands: ['holdfast run show backup/orders'],
  link: 'https://backups.example.com/sources/orders',
  owner: 'Ana',
  contacts: ['Bo, +49 30 1234'],
  state: 'failing',
  openedAt: AT,
}
