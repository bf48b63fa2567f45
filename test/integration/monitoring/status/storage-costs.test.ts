/** Compares the space that `point list` promises with what a deletion and a prune free. */
import { mkdir, mkdtemp, rm, writeFile } from 'node:fs/promises'
import { tmpdir } from 'node:os'
import { join } from 'node:path'
import { afterAll, afterEach, beforeAll, expect, it, vi } from 'vitest'
import { createProgram } from '../../../../src/cli/program.ts'
import { getSourceConfig } from '../../../../src/config/lookup.ts'
import { resolveRetentionRules } from '../../../../src/config/merge-retention-settings.ts'
import { formatBytes } from '../../../../src/core/format.ts'
import { planRetention } from '../../../../src/core/retention/retention-policy.ts'
import { createFolderStore } from '../../../../src/repository/stores/folder/store.ts'
import { addFreedBytes, type PointWithCost } from '../../../../src/monitoring/status/storage-costs.ts'
import { openServices } from '../../../../workers/services.ts'
import { makeIdentity } from '../../../support/age.ts'
import { createDeltaSource, source } from '../../../support/delta-source.ts'
import { point, verified } from '../../../support/retention.ts'
import { DAY, START, simulateSchedule, sumBytes } from '../../../support/simulated-schedule.ts'
import { catchStreams } from '../../../support/cli-streams.ts'

let dir: string
beforeAll(async () => {
  dir = await mkdtemp(join(tmpdir(), 'holdfast-freed-'))
})
afterAll(() => rm(dir, { recursive: true, force: true }))
afterEach(() => vi.useRealTimers())

const PGBACKREST = {
  driver: 'postgres-physical',
  host: 'db',
  stanza: 'orders',
  pgbackrestConfig: '/etc/pgbackrest.conf',
}

it.each([
  [
    'daily deltas',
    { schedules: { logical: { calendar: 'daily 03:30' } }, retention: { keepLast: 2, weekly: 4, monthly: 3 } },
    'deltas',
  ],
  [
    'hourly deltas',
    { schedules: { logical: { calendar: 'hourly' } }, retention: { keepWithin: '6h', daily: 7, weekly: 4 } },
    'deltas',
  ],
  [
    'the chains of pgBackRest',
    {
      ...PGBACKREST,
      schedules: {
        full: { calendar: 'Sun 02:00', keepLast: 1 },
        incremental: { calendar: 'Mon-Sat 02:00', keepWithin: '1d', monthly: 3 },
      },
    },
    'native',
  ],
] as const)(
  'the figure of every recovery point is what its deletion and a prune free, for %s',
  (_, settings, increments) => {
    const { config, stored, run } = simulateSchedule(settings, { changed: (days) => 0.02 * days, increments })
    const rules = resolveRetentionRules(getSourceConfig(config, source), 'hot')
    vi.useFakeTimers({ toFake: ['Date'] })
    run(40)
    for (let days = 41; days <= 47; days++) {
      run(1)
      vi.setSystemTime(START + days * DAY - 1)
      const prune = (points: typeof stored.hot) => {
        const { keep } = planRetention(points, rules, new Date(), { healthy: true })
        return points.filter(({ id }) => keep.some((kept) => kept.id === id))
      }
      const points = prune(stored.hot)
      const freed = points.map(({ id }) =>
        points.some(({ parents }) => parents.includes(id))
          ? 0
          : sumBytes(points) - sumBytes(prune(points.filter((other) => other.id !== id))),
      )
      expect(
        addFreedBytes(config, new Map([['hot', points]]), points).map(({ freedBytes }) => freedBytes['hot']),
      ).toEqual(freed)
    }
  },
)

it('a protected recovery point frees nothing, and no prune follows a failed verification', () => {
  const { config } = simulateSchedule({ retention: { keepLast: 1, keepWithin: '3d' } }, { changed: () => 0 })
  vi.useFakeTimers({ toFake: ['Date'], now: Date.parse(point(0).createdAt) })
  const full = point(9, { storedBytes: 100 })
  const points = [point(0, verified), point(1, { held: true }), point(2, { parents: [full.id] }), full]
  const list = () =>
    addFreedBytes(config, new Map([['hot', points]]), points).map(({ freedBytes }) => freedBytes['hot'])
  expect(list()).toEqual([0, 0, 101, 0])
  points.push(point(20, { verification: { depth: 'full', at: new Date().toISOString(), ok: false } }))
  expect(list()).toEqual([0, 0, 1, 0, 1])
})

it('point list shows what the real deletion and prune free in each repository, also with a filter', async () => {
  const repositories = {
    hot: { type: 'folder', path: join(dir, 'hot') },
    dr: { type: 'folder', path: join(dir, 'dr') },
  }
  const openFolder = (name: string) => mkdir(join(dir, name)).then(() => createFolderStore(join(dir, name)))
  const retention = { keepLast: 1, kinds: { manual: { keepLast: 1 } }, repositories: { dr: { keepLast: 10 } } }
  const stores = { hot: await openFolder('hot'), dr: await openFolder('dr') }
  const orders = createDeltaSource({ identity: await makeIdentity(dir), settings: { retention }, ...stores })
  const { encryption, signing } = orders.config
  const schedules = { scheduled: { calendar: 'daily 03:00' } }
  const sources = {
    orders: { driver: 'files', root: '/srv/orders', repository: 'hot', replicas: ['dr'], retention, schedules },
  }
  await writeFile(join(dir, 'holdfast.yaml'), JSON.stringify({ repositories, encryption, signing, sources }))
  const print = async (...args: string[]) => {
    const streams = catchStreams()
    await createProgram({ serve: async () => {}, up: async () => {}, openServices }, streams).run([
      '--config',
      join(dir, 'holdfast.yaml'),
      ...args,
    ])
    return streams.stdout
  }

  // The first chain is only kept for its manual backup.
  vi.useFakeTimers({ toFake: ['Date'] })
  const backups = []
  for (const kind of ['scheduled', 'scheduled', 'scheduled', 'manual', 'full', 'scheduled', 'scheduled'] as const) {
    vi.setSystemTime(START + backups.length * DAY)
    backups.push(await orders.backUp(kind))
    await orders.verify(backups.at(-1)?.id ?? '', 'read')
  }
  const [, , second, manual] = backups
  await orders.replicate()
  await orders.prune()
  const [listed] = JSON.parse(await print('--json', 'point', 'list', '--kind', 'manual')).points as [PointWithCost]
  const text = await print('point', 'list')
  expect(await print('status', '--repo-only')).toMatch(/^repository dr: .*\n {2}projected: about /m)

  const freed: Record<string, number> = {}
  for (const repository of ['hot', 'dr']) {
    const measure = async () => sumBytes(await orders.catalogOf(repository).listPoints(source))
    const before = await measure()
    await orders.activities.checkDeletable({ source, id: listed.id, repository })
    await orders.catalogOf(repository).deletePoint(source, listed.id)
    await orders.prune(repository)
    freed[repository] = before - (await measure())
  }
  expect(listed.freedBytes).toEqual(freed)
  expect(freed['hot']).toBeGreaterThan(1_000_000)
  expect(freed['dr']).toBe(manual?.storedBytes)
  expect(text).toMatch(
    new RegExp(`${listed.id} .* ${Object.values(freed).map(formatBytes).join(', ')} .* ${second?.id}\n`),
  )
})
