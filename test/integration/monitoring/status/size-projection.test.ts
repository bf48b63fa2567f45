/** Compares the projected size of a repository with the size that it reaches in a simulation. */
import { describe, expect, it } from 'vitest'
import { formatProjection } from '../../../../src/cli/format-status.ts'
import type { RepositoryUsage } from '../../../../src/core/retention/quota.ts'
import { point } from '../../../support/retention.ts'
import { FULL_BYTES, simulateSchedule, type Workload } from '../../../support/simulated-schedule.ts'

const every = (calendar: string) => ({ logical: { calendar } })
/**
 * The policies of `init` and `init --frequent`. The latter keeps two months instead of twelve, to shorten the
 * simulation.
 */
const DAILY = { schedules: every('daily 03:30'), retention: { keepLast: 7, weekly: 4, monthly: 12 }, autoVerify: true }
const FREQUENT = {
  schedules: { ...every('every 15m'), verify: { calendar: 'daily 03:30' } },
  retention: { keepWithin: '6h', hourly: 24, daily: 7, weekly: 4, monthly: 2 },
}
const PHYSICAL = {
  driver: 'postgres-physical',
  host: 'db',
  stanza: 'orders',
  pgbackrestConfig: '/etc/pgbackrest.conf',
  pitrWindow: '7d',
}

const scattered = (perDay: number): Workload => ({ changed: (days) => 1 - Math.exp(-perDay * days) })
const APPENDS: Workload = { changed: (days) => 0.01 * days }
const REWRITES: Workload = { changed: () => 0.03 }
const NATIVE: Workload = { ...scattered(0.05), increments: 'native' }

interface Case {
  source: object
  workload: Workload
  /** The days until the projection is made, and the days until retention keeps all that it asks for. */
  days: [projected: number, steady: number]
  repository?: 'hot' | 'dr'
}

const withReplica = (replica: object, rules: object) => ({
  ...DAILY,
  replicas: [{ to: 'dr', ...replica }],
  retention: { keepLast: 7, repositories: { dr: rules } },
})
const CASES: Record<string, Case> = {
  'daily backups of scattered changes': { source: DAILY, workload: scattered(0.05), days: [3, 370] },
  'daily backups of appends': { source: DAILY, workload: APPENDS, days: [3, 370] },
  'daily backups of the same rewritten data': { source: DAILY, workload: REWRITES, days: [3, 370] },
  'daily backups whose deltas exceed maxSize': { source: DAILY, workload: scattered(0.25), days: [14, 370] },
  'daily backups that change everything': { source: DAILY, workload: { changed: () => 1 }, days: [14, 370] },
  'frequent backups of scattered changes': { source: FREQUENT, workload: scattered(0.3), days: [3, 35] },
  'frequent backups of appends': { source: FREQUENT, workload: APPENDS, days: [1, 35] },
  'frequent backups of the same rewritten data': { source: FREQUENT, workload: REWRITES, days: [3, 35] },
  'a source that is too small for deltas': {
    source: DAILY,
    workload: { ...APPENDS, increments: 'none' },
    days: [1, 370],
  },
  'backups on weekdays without deltas': {
    source: { schedules: every('Mon-Fri 01:00'), deltas: { enabled: false }, retention: { keepWithin: '30d' } },
    workload: APPENDS,
    days: [1, 40],
  },
  'hourly backups with keepWithin': {
    source: { schedules: every('hourly'), retention: { keepWithin: '10d' } },
    workload: scattered(0.05),
    days: [2, 20],
  },
  'yearly rules': {
    source: { ...DAILY, retention: { keepWithin: '30d', yearly: 3 } },
    workload: scattered(0.05),
    days: [8, 740],
  },
  'a weekly verification, whose backups count separately': {
    source: { schedules: { ...every('daily 03:30'), verify: { calendar: 'Sat 12:00' } } },
    workload: scattered(0.05),
    days: [8, 60],
  },
  'the chains of pgBackRest, with rules for each kind': {
    source: {
      ...PHYSICAL,
      schedules: {
        full: { calendar: 'Sun 02:00', keepWithin: '90d' },
        differential: { calendar: 'Wed 02:00', keepLast: 2 },
        incremental: { calendar: 'Mon,Tue,Thu-Sat 02:00', keepWithin: '30d' },
      },
    },
    workload: NATIVE,
    days: [14, 100],
  },
  'monthly full backups': {
    source: {
      ...PHYSICAL,
      schedules: { full: { calendar: 'monthly 1 01:00' }, incremental: { calendar: 'daily 02:00' } },
    },
    workload: NATIVE,
    days: [35, 40],
  },
  'a driver that stores deltas only on request': {
    source: {
      ...{ driver: 'rocksdb', host: 'db', connection: undefined, path: '/srv/orders' },
      schedules: { scheduled: { calendar: 'Sun 02:00' }, incremental: { calendar: 'Mon-Sat 02:00' } },
    },
    workload: { ...scattered(0.05), increments: 'requested-deltas' },
    days: [14, 100],
  },
  'a replica with its own rules': {
    source: withReplica({}, { keepLast: 1, weekly: 12 }),
    workload: scattered(0.05),
    days: [8, 100],
    repository: 'dr',
  },
  'a replica that gets one backup a week': {
    source: withReplica({ newest: 1, schedule: { calendar: 'Sun 06:00' } }, { keepWithin: '60d', keepLast: 1 }),
    workload: scattered(0.05),
    days: [8, 100],
    repository: 'dr',
  },
}

it.each(Object.entries(CASES))(
  'projects the size within 15 percent for %s',
  (_, { source, workload, days, repository = 'hot' }) => {
    const simulation = simulateSchedule(source, workload)
    simulation.run(days[0])
    const projected = simulation.project()[repository]?.projection?.bytes ?? 0
    simulation.run(days[1])
    const reached = simulation.run(35)[repository]
    expect(Math.abs(projected / reached - 1)).toBeLessThan(0.15)
  },
)

describe('there is no projection', () => {
  it.each([
    ['before the first backup', DAILY, 0],
    ['before the first delta', DAILY, 1],
    ['from one delta, which shows no trend', DAILY, 2],
  ])('%s', (_, source, days) => {
    const simulation = simulateSchedule(source, APPENDS)
    simulation.run(days)
    expect(simulation.project().hot).not.toHaveProperty('projection')
  })

  it('without a schedule', () => {
    const simulation = simulateSchedule({}, APPENDS)
    simulation.stored.hot.push(point(1), point(2))
    expect(simulation.project().hot).not.toHaveProperty('projection')
  })

  it('from deltas that were taken on request within minutes', () => {
    const simulation = simulateSchedule(DAILY, APPENDS)
    const full = point(1, { indexKeyId: 'key', storedBytes: FULL_BYTES })
    simulation.stored.hot.push(full, ...[0.999, 0.998].map((age) => point(age, { kind: 'manual', parents: [full.id] })))
    expect(simulation.project().hot).not.toHaveProperty('projection')
  })

  it('for a chain of incremental backups that never ends', () => {
    const simulation = simulateSchedule(
      { ...PHYSICAL, schedules: { incremental: { calendar: 'daily 02:00' } } },
      NATIVE,
    )
    simulation.run(10)
    expect(simulation.project().hot).not.toHaveProperty('projection')
  })
})

it('counts holds, retired sources and sources without a projection with their present size, and warns above the limit', () => {
  const source = { driver: 'files', root: '/srv', repository: 'hot' }
  const simulation = simulateSchedule({}, APPENDS, {
    repositories: { hot: { type: 'folder', path: '/hot', limit: { max: '1000B' } } },
    sources: { orders: source, uploads: source },
    sets: { shop: { sources: ['orders'], schedule: { calendar: 'daily 03:00' } } },
  })
  const others = [point(1, { source: 'uploads', storedBytes: 20 }), point(1, { source: 'retired', storedBytes: 3 })]
  simulation.stored.hot.push(point(1, { storedBytes: 100 }), point(90, { storedBytes: 400, held: true }), ...others)
  const usage = simulation.project().hot as RepositoryUsage
  // `keepLast: 7` keeps the backup of today and seven earlier ones.
  expect(usage).toMatchObject({
    state: 'ok',
    projection: { bytes: 800 + 400 + 20 + 3, exceedsMax: true, unprojectedSources: ['uploads'] },
  })
  expect(formatProjection(usage)).toMatch(
    /about 1\.2kB .*future backups of uploads\n.*exceeds the limit.*repositories\.hot\.limit\.max/,
  )
})

it('estimates the monthly downloads of verifications, replicas and checks, but only for object storage', () => {
  const project = (settings: object, more?: object) => {
    const repositories = { hot: { type: 's3', bucket: 'hot' }, dr: { type: 'folder', path: '/dr' } }
    const source = { ...DAILY, autoVerify: false, ...settings }
    const simulation = simulateSchedule(source, { ...APPENDS, increments: 'none' }, { repositories, ...more })
    simulation.run(3)
    return simulation.project()
  }
  const getBytes = ({ hot }: ReturnType<typeof project>) => hot?.projection?.monthly?.downloadBytes ?? 0
  const countFullReads = (settings: object, more?: object) =>
    (getBytes(project(settings, more)) - getBytes(project({}))) / FULL_BYTES
  expect(countFullReads({ autoVerify: true })).toBeCloseTo(30, 0)
  expect(countFullReads({ verify: { read: 'Mon-Fri 02:00' } })).toBeCloseTo(21, -0.5)
  expect(countFullReads({ replicas: ['dr'] })).toBeCloseTo(30, 0)
  expect(countFullReads({}, { repositoryCheck: { calendar: 'weekly' } })).toBeCloseTo(7, -0.5)
  const { hot, dr } = project({ replicas: ['dr'] })
  expect(formatProjection(hot as RepositoryUsage)).toMatch(
    /traffic: about .*B of downloads and [\d,]+ requests a month/,
  )
  expect(dr?.projection).toMatchObject({ monthly: undefined })
})
