/**
 * Sample installations for screenshots and tests of the web UI: their configuration, recovery points and runs, at a
 * fixed time.
 */
import { formatPointId, type PointKind } from '../../src/core/points/ids.ts'
import type { PointSummary } from '../../src/core/records/schemas.ts'
import type { GroupOverview } from '../../src/monitoring/status/failover-groups.ts'
import type { RunListing } from '../../src/temporal/runs/describe.ts'

export const SAMPLE_NOW = Date.parse('2026-03-10T09:30:00Z')
const DAY = 24 * 60
/** Returns the ISO 8601 time that is this number of minutes before {@link SAMPLE_NOW}. */
export const ago = (minutes: number): string => new Date(SAMPLE_NOW - minutes * 60_000).toISOString()

export interface SampleInstallation {
  /** Top-level sections of holdfast.yaml. */
  config: object
  /** The recovery points of all sources. Within a source, they are sorted newest first. */
  points: PointSummary[]
  /** Newest first. */
  runs: RunListing[]
  groups?: GroupOverview[]
  /** The ISO time of the next backup of all sources. By default, each source has another time within a day. */
  nextBackup?: string
}

/** Returns one recovery point per day, newest first. `newest` is in minutes before now. */
function dailyPoints(
  source: string,
  count: number,
  newest: number,
  bytes: number,
  change?: (day: number) => Partial<PointSummary>,
) {
  return Array.from({ length: count }, (_, day): PointSummary => {
    const createdAt = ago(newest + day * DAY)
    const changes = change?.(day) ?? {}
    const kind: PointKind = changes.kind ?? 'scheduled'
    const sizeBytes = Math.round(bytes * (1 - day / 300 + Math.sin(day) / 150))
    const completedAt = ago(newest + day * DAY - (sizeBytes / 9e9) * (1 + Math.sin(day * 2.4) / 8))
    const identity = { source, id: formatPointId(new Date(createdAt), kind), kind, driver: '', createdAt, completedAt }
    const content = { sizeBytes, storedBytes: Math.round(sizeBytes / 3.4), fileCount: 1, tags: [], parents: [] }
    return {
      ...identity,
      ...content,
      held: false,
      verified: true,
      verification: { depth: 'full', at: completedAt, ok: true },
      ...changes,
    }
  })
}

const UNVERIFIED = { verified: false, verification: undefined }
const FAILED = { verified: false, verification: { depth: 'full', at: ago(0), ok: false } } as const
const ORDER_POINTS: Record<number, Partial<PointSummary>> = {
  0: { omitted: 2 },
  2: { kind: 'pre_restore', ...UNVERIFIED },
  4: { kind: 'manual', held: true },
}

function sampleRun(
  type: string,
  subject: string,
  minutes: number,
  seconds: number,
  outcome: RunListing['outcome'] = 'success',
): RunListing {
  const endedAt = outcome === 'running' || outcome === 'waiting' ? undefined : ago(minutes - seconds / 60)
  return { workflowId: `${type}/${subject}/${ago(minutes)}`, type, subject, outcome, startedAt: ago(minutes), endedAt }
}

const database = (host: string, more = {}) => ({
  driver: 'postgres-logical',
  connection: `host=${host}`,
  repository: 'main',
  freshness: '25h',
  schedules: { logical: { calendar: 'daily 09:15' } },
  ...more,
})
const REPOSITORIES = {
  main: { type: 's3', bucket: 'acme-backups', prefix: 'prod', limit: { max: '8TB' } },
  offsite: { type: 'ssh', host: 'vault.example.com', path: '/srv/holdfast' },
}
const site = (host: string) => ({
  host,
  address: host,
  dataDir: '/pg',
  supervisor: { start: ['a'], stop: ['a'], mask: ['a'], unmask: ['a'] },
})
const FAILOVER_GROUP = {
  database: { user: 'holdfast', replicationUser: 'replicator', slot: 'standby' },
  primary: 'east',
  sites: { east: site('east'), west: site('west') },
  fence: [{ type: 'stop-instance' }],
}
const CHECKED = { at: ago(12), ready: true, primary: 'east', standby: 'west', lag: '0.4 s behind', failing: [] }
const OBSERVED: GroupOverview['observed'] = {
  observedAt: ago(0),
  sites: { east: { state: 'primary' }, west: { state: 'standby' } },
  alarms: [],
}

const typical: SampleInstallation = {
  config: {
    repositories: REPOSITORIES,
    sources: {
      orders: database('db1', {
        replicas: ['offsite'],
        objectives: { rpo: '1d', rto: '1h' },
        verify: { read: 'Mon-Fri 22:00', restore: 'weekly' },
        retention: { keepWithin: '90d', monthly: 12, repositories: { offsite: { keepLast: 30, yearly: 5 } } },
      }),
      sessions: { driver: 'redis', url: 'redis://cache', repository: 'main', replicas: ['offsite'], freshness: '25h' },
      uploads: { driver: 'bucket', bucket: 'uploads', repository: 'main', freshness: '25h' },
    },
    failoverGroups: { shop: FAILOVER_GROUP },
  },
  points: [
    ...dailyPoints('orders', 88, 14, 48e9, (day) => ORDER_POINTS[day] ?? {}),
    ...dailyPoints('sessions', 60, 190, 2.1e9),
    ...dailyPoints('uploads', 40, DAY - 60, 310e9, (day) => (day % 7 === 1 ? {} : UNVERIFIED)),
  ],
  runs: [
    sampleRun('evaluateReadiness', 'shop', 12, 2),
    sampleRun('backup', 'orders', 14, 700),
    { ...sampleRun('retention', 'orders', 2.5, 4), workflowId: `backup/orders/${ago(14)}/retention` },
    { ...sampleRun('replicate', 'orders', 2.8, 15), workflowId: `backup/orders/${ago(14)}/replicate` },
    { ...sampleRun('verifyRestore', 'orders', 8, 312), workflowId: `backup/orders/${ago(14)}/verify` },
    sampleRun('backup', 'uploads', 45, 31, 'failed'),
    sampleRun('backup', 'sessions', 190, 17),
    ...Array.from({ length: 30 }, (_, day) =>
      sampleRun(
        'backup',
        'orders',
        14 + (day + 1) * DAY,
        640 - day,
        day === 2 ? 'degraded' : day === 24 ? 'failed' : 'success',
      ),
    ),
  ],
  groups: [{ group: 'shop', command: '', checked: CHECKED, observed: OBSERVED }],
}

const SERVICES = [
  'accounts',
  'billing',
  'catalog',
  'events',
  'inventory',
  'mail',
  'payments',
  'reviews',
  'search',
  'shipping',
]
const NAMES = SERVICES.flatMap((service) =>
  ['ap', 'au', 'br', 'ca', 'de', 'fr', 'in', 'jp', 'uk', 'us'].map((region) => `${service}-${region}`),
)
const SLOW_STANDBY = {
  ready: false,
  lag: '14 min behind',
  failing: [{ name: 'lag', detail: 'west is 14 min behind, and the limit is 30 s' }],
}

const large: SampleInstallation = {
  config: {
    repositories: REPOSITORIES,
    sources: Object.fromEntries(NAMES.map((name) => [name, database(name, { replicas: ['offsite'] })])),
    failoverGroups: { payments: FAILOVER_GROUP },
  },
  points: NAMES.flatMap((name, at) =>
    dailyPoints(name, 91 - (at % 7) * 9, at === 41 ? 3 * DAY : 20 + at * 3, 1e8 * (1 + ((at * 37) % 90)), (day) =>
      at === 62 && day === 0 ? FAILED : {},
    ),
  ),
  runs: NAMES.map((name, at) =>
    sampleRun('backup', name, at === 13 ? 5 : 20 + at * 3, 40, at === 13 ? 'failed' : 'success'),
  ),
  groups: [{ group: 'payments', command: '', checked: { ...CHECKED, ...SLOW_STANDBY }, observed: OBSERVED }],
}

const DATABASES = NAMES.slice(0, 40)
const outage: SampleInstallation = {
  config: {
    repositories: REPOSITORIES,
    sources: Object.fromEntries(DATABASES.map((name) => [name, database('db1')])),
  },
  points: DATABASES.flatMap((name, at) => dailyPoints(name, 400, DAY + 15 - at / 7, 1e8 * (1 + at))),
  runs: DATABASES.map((name, at) => sampleRun('backup', name, 9 + at / 7, 31, 'failed')),
}

const LOCAL_CONFIG = {
  repositories: { main: { type: 'folder', path: '/var/tmp' } },
  sources: { blog: database('localhost'), crm: database('localhost'), shop: database('localhost') },
}

const frequent: SampleInstallation = {
  config: {
    repositories: REPOSITORIES,
    sources: {
      orders: database('db1', {
        freshness: '1h',
        schedules: { logical: { calendar: 'every 15m' }, verify: { calendar: 'daily 03:30' } },
      }),
    },
  },
  points: [
    ...[14, 29, 44, 59].flatMap((minutes) => dailyPoints('orders', 1, minutes, 48e9, () => UNVERIFIED)),
    ...dailyPoints('orders', 24, 360, 48e9),
  ],
  runs: [
    ...[14, 29, 44, 59].map((minutes) => sampleRun('backup', 'orders', minutes, 40)),
    sampleRun('verifyRestore', 'orders', 355, 312),
  ],
  nextBackup: ago(-1),
}

const small: SampleInstallation = {
  config: {
    repositories: { hot: { type: 'folder', path: '/home/ana/backups/repository' } },
    sources: {
      'holdfast-config': { driver: 'files', root: '/home/ana/backups', repository: 'hot', freshness: '25h' },
      shop: database('localhost', { repository: 'hot' }),
    },
  },
  points: [...dailyPoints('holdfast-config', 3, 330, 4e3), ...dailyPoints('shop', 3, 360, 8e8)],
  runs: [sampleRun('backup', 'holdfast-config', 330, 2), sampleRun('backup', 'shop', 360, 21)],
}

/**
 * `small` is three days after `init`. `typical` has three sources, one of them failing. `large` has 100. `outage` has 40, with backups of more than a year, and their last backups have failed. `starting` is taking its first backups. `frequent`
 * verifies one backup a day.
 */
export const SAMPLE_INSTALLATIONS = {
  small,
  typical,
  large,
  outage,
  frequent,
  empty: { config: {}, points: [], runs: [] },
  unused: { config: LOCAL_CONFIG, points: [], runs: [] },
  starting: {
    config: LOCAL_CONFIG,
    points: dailyPoints('blog', 1, 1, 4e7, () => ({ kind: 'initial' })),
    runs: [sampleRun('backup', 'crm', 0.5, 0, 'running'), sampleRun('backup', 'blog', 1, 9)],
  },
} satisfies Record<string, SampleInstallation>
