/** Tests the failover activities that depend on the configuration: fencing by command, and the lag in a plan. */
import { mkdtemp, readFile, rm } from 'node:fs/promises'
import { tmpdir } from 'node:os'
import { join } from 'node:path'
import { afterAll, beforeAll, describe, expect, it } from 'vitest'
import { createFailoverActivities } from '../../../../activities/failover/dns-and-probes.ts'
import type { Config } from '../../../../src/config/schema.ts'
import { parseConfig } from '../../../../src/config/load.ts'
import type { SiteFacts } from '../../../../src/contract/failover.ts'
import { inActivity } from '../../../support/activity.ts'

let dir: string
beforeAll(async () => {
  dir = await mkdtemp(join(tmpdir(), 'holdfast-pair-'))
})
afterAll(() => rm(dir, { recursive: true, force: true }))

const site = (host: string, address: string) =>
  `{ host: ${host}, address: ${address}, port: 1, dataDir: /nowhere, supervisor: { start: [x], stop: [x], mask: [x], unmask: [x] } }`
const configOf = ({ fence = '', source = '', traffic = '' } = {}): Config =>
  parseConfig(
    `repositories: { hot: { type: folder, path: ${dir} } }
encryption: { recipients: [age1abc] }
signing: { keyId: a, publicKeys: { a: QQ== } }
sources:
  archived: { driver: postgres-physical, connection: x, repository: hot, host: db1, stanza: archived, pgbackrestConfig: /nowhere }
failoverGroups:
  shop:
    primary: east
    ${source}
    database: { user: u, replicationUser: r, slot: s }
    sites: { east: ${site('db1', '127.0.0.9')}, west: ${site('db2', '127.0.0.8')} }
    fence: [{ type: stop-instance }${fence}]
    traffic: [${traffic}]
`,
    'holdfast.yaml',
  )
const activities = (config: Config) =>
  createFailoverActivities({ config } as Parameters<typeof createFailoverActivities>[0])

describe('fencing by command', () => {
  const commands = (name: string, release = '') =>
    `, { type: command, site: ${name}, isolate: [touch, ${dir}/${name}], verify: [test, -e, ${dir}/${name}]${release} }`

  it('runs only the command of the fenced site', async () => {
    const { fenceByCommand } = activities(configOf({ fence: commands('east') + commands('west') }))
    expect(await inActivity(() => fenceByCommand({ group: 'shop', site: 'west' }))).toMatchObject({
      verified: true,
      method: 'command',
    })
    expect(await readFile(join(dir, 'west'), 'utf8')).toBe('')
    await expect(readFile(join(dir, 'east'))).rejects.toThrow('ENOENT')
  })

  it('fails with FENCE_UNVERIFIED if only the other site has a command', async () => {
    const { fenceByCommand } = activities(configOf({ fence: commands('east') }))
    await expect(inActivity(() => fenceByCommand({ group: 'shop', site: 'west' }))).rejects.toMatchObject({
      code: 'FENCE_UNVERIFIED',
      message: expect.stringContaining('no command that fences west'),
    })
  })

  it('is undone by the release command, or asks for a manual undo if there is none', async () => {
    const with_ = activities(configOf({ fence: commands('west', `, release: [rm, ${dir}/west]`) }))
    await inActivity(() => with_.fenceByCommand({ group: 'shop', site: 'west' }))
    await inActivity(() => with_.releaseFence({ group: 'shop', site: 'west' }))
    await expect(readFile(join(dir, 'west'))).rejects.toThrow('ENOENT')
    const without = activities(configOf({ fence: commands('west') }))
    await expect(inActivity(() => without.releaseFence({ group: 'shop', site: 'west' }))).rejects.toMatchObject({
      code: 'FENCE_UNVERIFIED',
      next: 'undo the effect of touch manually',
    })
  })

  it('rejects a site that is not in the failover group', () => {
    expect(() => configOf({ fence: commands('north') })).toThrow(
      /fence\[1\]\.site: there is no site "north"; choose from east, west/,
    )
  })
})

describe('the failover plan', () => {
  const facts = (more: Partial<SiteFacts> = {}): SiteFacts => ({
    reachable: true,
    running: false,
    role: 'down',
    isFenced: false,
    epoch: 0,
    walReadable: true,
    timeline: 3,
    ...more,
  })
  const standby = facts({ running: true, role: 'standby' })
  const lagOf = async (config: Config, east: SiteFacts, west: SiteFacts) => {
    const { planSwitch } = activities(config)
    return (await inActivity(() => planSwitch({ group: 'shop', mode: 'unplanned', facts: { east, west } }))).lag
  }
  const archived = () => configOf({ source: 'source: archived' })

  it('treats the lag as known, without a byte count, if the WAL of the stopped primary can be archived first', async () => {
    const lag = await lagOf(archived(), facts(), standby)
    expect(lag).toMatchObject({ known: true, text: expect.stringContaining('archived first') })
    expect(lag).not.toHaveProperty('bytes')
  })

  it.each([
    ['there is no archive', configOf, facts(), standby],
    ['its WAL cannot be read', archived, facts({ walReadable: false }), standby],
    ['its host does not answer', archived, facts({ reachable: false }), standby],
    ['the standby is of another timeline', archived, facts(), { ...standby, timeline: 2 }],
    ['the standby does not answer', archived, facts(), facts()],
  ])('treats the lag of a stopped primary as unknown if %s', async (_, config, east, west) => {
    expect(await lagOf(config(), east, west)).toMatchObject({ known: false })
  })

  it('shows every sign of life of an old primary that only the standby can reach', async () => {
    const peer = { port: 'answers', lastMessageAt: '2026-01-15T12:00:00Z' } as const
    const sites = { east: facts({ reachable: false }), west: { ...standby, peer } }
    const request = { group: 'shop', mode: 'unplanned', facts: sites, ports: { east: 'no answer' } } as const
    const { text, checks } = await inActivity(() => activities(configOf()).planSwitch(request))
    expect(text).toEqual(
      expect.arrayContaining([
        'worker of east: no answer',
        'port of east, from the control worker: no answer',
        'port of east, from west: answers',
        'WAL receiver of west: connected, last message at 2026-01-15T12:00:00Z; last replayed commit: unknown',
      ]),
    )
    expect(checks).toContainEqual(expect.objectContaining({ name: 'old primary is down', ok: false }))
  })

  it('reports an unreachable DNS server for a failover, but not for a standby rebuild', async () => {
    const { planSwitch } = activities(
      configOf({
        traffic:
          '{ type: rfc2136, server: 127.0.0.9:1, zone: example.com, record: db.example.com, key: { name: k, secret: QQ== } }',
      }),
    )
    const primary = facts({ running: true, role: 'primary' })
    const found = async (mode: 'planned' | 'rebuild') =>
      (await inActivity(() => planSwitch({ group: 'shop', mode, facts: { east: primary, west: standby } }))).checks
    const broken = (checks: { name: string; ok: boolean }[]) => checks.filter(({ ok }) => !ok).map(({ name }) => name)
    expect(broken(await found('planned'))).toContainEqual(expect.stringMatching(/traffic|db\.example/))
    expect(broken(await found('rebuild'))).toEqual(['standby streams'])
  })
})
