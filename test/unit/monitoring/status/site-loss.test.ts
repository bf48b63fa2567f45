/**
 * Tests the recovery windows of each repository, and the answer for each site. Fixed windows replace the drivers' WAL
 * listings.
 */
import { afterEach, beforeEach, describe, expect, it, vi } from 'vitest'
import { formatRecoveryWindows, formatSiteLosses } from '../../../../src/cli/format-status.ts'
import { parseConfig } from '../../../../src/config/load.ts'
import { formatPointId } from '../../../../src/core/points/ids.ts'
import type { RecoveryWindows } from '../../../../src/core/wal/pitr-plan.ts'
import { renderMetrics } from '../../../../src/web/metrics.ts'
import { createOverviewCollector } from '../../../../src/monitoring/status/collect.ts'
import { isGroupReady } from '../../../../src/monitoring/status/failover-groups.ts'
import { createPgbackrestInspector, createWalInspector } from '../../../../src/history/recovery-windows.ts'
import { addSiteLoss, checkSiteLoss } from '../../../../src/monitoring/status/site-loss.ts'
import { addPoint, catalogOn } from '../../../support/catalog.ts'
import { createMemoryStore } from '../../../support/memory-store.ts'

const NOW = Date.parse('2026-03-31T12:00:00Z')
const ago = (minutes: number) => new Date(NOW - minutes * 60_000).toISOString()
beforeEach(() => void vi.useFakeTimers({ toFake: ['Date'], now: NOW }))
afterEach(() => void vi.useRealTimers())

const CLUSTER = 'driver: postgres-physical, connection: x, group: shop, host: east'
const PGBACKREST = `${CLUSTER}, stanza: shop, pgbackrestConfig: /east.conf`
const TWO_REGIONS = `${PGBACKREST}, replicas: [{ to: dr, pgbackrestConfig: /west.conf }]`
const BASEBACKUP = `${CLUSTER}, engine: basebackup, wal: { archive: wal }, replicas: [dr]`

interface Installation {
  source: string
  sites?: Record<string, string>
  network?: string
  more?: string
  /** The age of the recovery point in each repository, in minutes. */
  points?: Record<string, number>
  /** The start and end of the recovery window in each repository, in minutes before now, and its timeline. */
  windows?: Record<string, [number, number, number?] | []>
  /** False on a machine whose pgBackRest configuration is unrelated. */
  isHost?: boolean
  /** If true, adds the source `shop`, which has the dumps of one database. */
  database?: boolean
}

const DATABASE = 'driver: postgres-logical, connection: x, repository: main, replicas: [dr], walSource: orders'

function buildConfig(installation: Installation) {
  const { source, sites = { main: 'east', dr: 'west' }, network = '10.0.0', more = '', database } = installation
  const repository = (name: string) =>
    `${name}: { type: folder, path: /${name}${sites[name] ? `, site: ${sites[name]}` : ''} }`
  const server = (host: string, number: number) =>
    `${host}: { host: ${host}, address: ${network}.${number}, dataDir: /d, supervisor: { start: [a], stop: [a], mask: [a], unmask: [a] } }`
  const yaml = `
repositories: { ${repository('main')}, ${repository('dr')} }
encryption: { recipients: [age1x] }
signing: { keyId: a, publicKeys: { a: QQ== } }
archives: { wal: { repository: main } }
sources: { orders: { repository: main, ${source} }${database ? `, shop: { ${DATABASE} }` : ''} }
failoverGroups:
  shop:
    database: { user: a, replicationUser: r, slot: s }
    primary: east
    sites: { ${server('east', 1)}, ${server('west', 2)} }
    fence: [{ type: stop-instance }]
${more}`
  return parseConfig(yaml, 'holdfast.yaml')
}

const toWindows = ([from, to, timeline = 1]: (number | undefined)[]): RecoveryWindows => ({
  windows:
    from && to
      ? [{ timeline, from: { lsn: '0/1', time: ago(from), label: 'a' }, to: { lsn: '0/9', time: ago(to), wal: 'b' } }]
      : [],
  gaps: [],
})

async function install(installation: Installation) {
  const { points = { main: 60, dr: 60 }, windows = { main: [60, 1], dr: [60, 2] }, isHost = true } = installation
  const stores = { main: createMemoryStore(), dr: createMemoryStore() }
  const getStore = (name: string) => stores[name as keyof typeof stores]
  for (const [name, minutes] of Object.entries(points))
    await addPoint(getStore(name), formatPointId(new Date(ago(minutes)), 'full'))
  for (const store of installation.database ? Object.values(stores) : [])
    await addPoint(store, formatPointId(new Date(ago(50)), 'manual'), { source: 'shop' })
  const reads: string[] = []
  const repositoryDriver = async (_: string, __?: string, repository?: string, walRepository?: string) => ({
    externalRepository: { check: async () => [{ ok: isHost }] } as never,
    pointInTime: {
      async window() {
        const name = repository ?? walRepository ?? 'main'
        reads.push(name)
        if (!windows[name]) throw new Error('access denied')
        return toWindows(isHost ? windows[name] : [])
      },
    },
  })
  const services = { catalog: async (name: string) => catalogOn(getStore(name)), repositoryDriver }
  return { config: buildConfig(installation), services, reads }
}

const collect = async (installation: Installation) => createOverviewCollector(await install(installation))()
const readLines = async (installation: Installation) => formatSiteLosses((await collect(installation)).sources)

describe('without a site', () => {
  it.each([TWO_REGIONS, BASEBACKUP])(
    'a source can be restored up to the end of the WAL in the other site: %s',
    async (source) => {
      const overview = await collect({ source })
      expect(formatSiteLosses(overview.sources)).toEqual([
        `without east: orders can be restored from dr, up to ${ago(2)} (2 min ago)`,
        `without west: orders can be restored from main, up to ${ago(1)} (1 min ago)`,
      ])
      expect((await renderMetrics(overview)).text).toContain(
        'holdfast_data_loss_without_site_seconds{source="orders",site="east"} 120',
      )
    },
  )

  it('the WAL that an old primary archived after a failover does not count', async () => {
    const overview = await collect({ source: TWO_REGIONS, windows: { main: [60, 1], dr: [60, 9, 2] } })
    expect(overview.sources[0]?.withoutSite?.map(({ upTo }) => upTo)).toEqual([ago(9), ago(60)])
  })

  it('a database is restored up to the end of the WAL of its server', async () => {
    const options = await install({ source: BASEBACKUP, database: true })
    const { sources } = await createOverviewCollector(options)()
    expect(sources.find(({ source }) => source === 'shop')?.withoutSite?.map(({ upTo }) => upTo)).toEqual([
      ago(2),
      ago(1),
    ])
    expect((await checkSiteLoss(options, ['shop']))[0]?.detail).toContain(ago(2))
  })

  it('WAL does not count after a gap', async () => {
    const [line] = await readLines({ source: BASEBACKUP, windows: { main: [60, 1], dr: [30, 1] } })
    expect(line).toContain(`up to ${ago(60)}`)
  })

  it.each<[string, Installation]>([
    ['main is in east', { source: PGBACKREST }],
    ['repositories.main.site is not set', { source: PGBACKREST, sites: {} }],
    ['main is in east, and repositories.dr.site is not set', { source: TWO_REGIONS, sites: { main: 'east' } }],
    ['main is in east, and dr has no usable backup', { source: BASEBACKUP, points: { main: 60 } }],
    ['main is in east, and dr has no usable backup', { source: TWO_REGIONS, windows: { main: [60, 1], dr: [] } }],
  ])('a source is lost, and its group is not ready, if %s', async (detail, installation) => {
    const options = await install(installation)
    const overview = await createOverviewCollector(options)()
    expect(overview.reasons).toContainEqual(expect.objectContaining({ code: 'lostWithSite', detail }))
    expect((await renderMetrics(overview)).text).toContain(
      'holdfast_restorable_without_site{source="orders",site="east"} 0',
    )
    const checked = { at: ago(0), ready: true, primary: 'east', standby: 'west', lag: '', failing: [] }
    expect(isGroupReady(addSiteLoss(options.config, { group: 'shop', command: '', checked }, overview.sources))).toBe(
      false,
    )
    const [check] = await checkSiteLoss(options, ['orders'])
    expect(check).toEqual({
      id: 'site-loss',
      name: 'orders without east',
      ok: false,
      blocking: false,
      detail: `LOST: ${detail}`,
    })
  })

  it('the outcome is unknown if the pgBackRest repository of the other site cannot be read', async () => {
    const [line] = await readLines({ source: TWO_REGIONS, windows: { main: [60, 1] } })
    expect(line).toBe('without east: orders UNKNOWN: cannot read the backups in dr')
  })

  it('a source whose live data is elsewhere loses only its backups', async () => {
    const { sources, reasons } = await collect({ source: 'driver: files, root: /etc, host: west' })
    expect(sources[0]?.withoutSite?.map(({ state }) => state)).toEqual(['backupsLost', 'restorable'])
    expect(reasons.map(({ code }) => code)).not.toContain('lostWithSite')
  })

  it('WAL that lags in the other site misses the objective', async () => {
    const { reasons } = await collect({
      source: `${BASEBACKUP}, objectives: { rpo: 15m }`,
      windows: { main: [60, 1], dr: [60, 20] },
    })
    expect(reasons.map(({ text }) => text)).toContain('Without east, the data loss would exceed the objective')
  })
})

it('a failover group on one machine has no sites to lose', async () => {
  expect(await readLines({ source: PGBACKREST, sites: {}, network: '127.0.0' })).toEqual([])
})

it.each([
  [{ sites: { main: 'eats', dr: 'west' } }, 'did you mean "east"'],
  [{ sites: { main: 'us-east-1', dr: 'west' } }, 'did you mean "east"'],
  [{ more: 'scenarios: { region: { lose: north } }' }, 'there is no site "north"'],
])('rejects a misspelled site: %j', (settings, message) => {
  expect(() => buildConfig({ source: PGBACKREST, ...settings })).toThrow(message)
})

describe('a recovery window', () => {
  it('is unknown on a machine with an unrelated pgBackRest configuration, and so is the data loss', async () => {
    const [source] = (await collect({ source: PGBACKREST, isHost: false })).sources
    expect(source && formatRecoveryWindows(source)).toEqual([
      expect.stringContaining('UNKNOWN: no worker on east or west reported it'),
    ])
    expect(source?.lossSeconds).toBeUndefined()
  })

  it.each([
    ['after ten minutes', '', 10],
    ['when its age would miss the objective', ', objectives: { rpo: 5m }', 4],
  ])('is read again %s', async (_, objectives, minutes) => {
    const options = await install({ source: BASEBACKUP + objectives, sites: {}, network: '127.0.0' })
    const inspect = createWalInspector(options)
    for (const now of [NOW, NOW + minutes * 60_000 - 1]) await inspect('orders', { now })
    expect(options.reads).toHaveLength(1)
    await inspect('orders', { now: NOW + minutes * 60_000 })
    expect(options.reads).toHaveLength(2)
  })

  it('is read again after a run that may have closed a gap', async () => {
    const options = await install({ source: BASEBACKUP, sites: {}, network: '127.0.0' })
    const inspect = createWalInspector(options)
    for (const changedAt of ['', '2026-01-01T00:00:00Z', '2026-01-01T00:00:00Z'])
      await inspect('orders', { now: NOW, changedAt })
    expect(options.reads).toHaveLength(2)
  })

  it('is not read from a repository that the caller has failed to read', async () => {
    const options = await install({ source: TWO_REGIONS })
    await createWalInspector(options)('orders', { unusable: ['main'] })
    expect(options.reads).toEqual(['dr'])
  })

  it('keeps its previous value while pgBackRest is silent, without starting a second read', async () => {
    const inspect = createPgbackrestInspector(1)
    const query = { source: 'orders', repositories: ['main'] }
    const first = await inspect(query, async () => toWindows([60, 1]))
    const readForEver = vi.fn(() => new Promise<never>(() => {}))
    expect([await inspect(query, readForEver), await inspect(query, readForEver)]).toEqual([first, first])
    vi.setSystemTime(NOW + 3_600_000)
    expect(await inspect(query, readForEver)).toEqual({
      main: { problem: expect.stringContaining('has not finished') },
    })
    expect(readForEver).toHaveBeenCalledTimes(1)
  })
})
