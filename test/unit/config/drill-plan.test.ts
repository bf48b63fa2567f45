/** Tests the validation of drills and scenarios, and the hash of the plan that a drill tests. */
import { readFileSync } from 'node:fs'
import { describe, expect, it } from 'vitest'
import { parse } from 'yaml'
import { requireTestableScenario } from '../../../activities/drills/scenario-coverage.ts'
import { hashDrillPlan } from '../../../src/config/drill-plan.ts'
import { parseConfig } from '../../../src/config/load.ts'
import type { DrillConfig } from '../../../src/config/schema.ts'

const EXAMPLE = parse(
  readFileSync(new URL('../../../examples/resonant-genesis/holdfast.yaml', import.meta.url), 'utf8'),
)
// A rehearsal needs sites that are single servers.
const { sites } = EXAMPLE.failoverGroups.region
for (const [name, { nodes, patroni: _, ...site }] of Object.entries<{ nodes: object[]; patroni: object }>(sites))
  sites[name] = { ...site, ...nodes[0] }
EXAMPLE.drills.rehearsal = {
  scope: 'rehearsal',
  group: 'region',
  scenario: 'region-failure',
  schedule: { calendar: 'monthly 3 06:00' },
}
EXAMPLE.servers = { dr: { connection: 'host=dr' }, other: { connection: 'host=other' } }
EXAMPLE.drills['to-server'] = { scope: 'restore', source: 'database-dump', server: 'dr' }
EXAMPLE.drills.spare = { scope: 'restore', source: 'logs', scenario: 'region-failure', host: 'api-west' }
EXAMPLE.archives = { wal: { repository: 'primary' } }
EXAMPLE.sources.base = {
  driver: 'postgres-physical',
  engine: 'basebackup',
  connection: 'host=db',
  repository: 'primary',
  wal: { archive: 'wal' },
  replicas: [{ to: 'dr' }],
}
EXAMPLE.drills.base = { scope: 'restore', source: 'base' }

/** Loads the example with one value replaced. `path` has dots between its keys. */
function loadWith(path: string, value: unknown) {
  const raw = structuredClone(EXAMPLE)
  const keys = path.split('.')
  keys.slice(0, -1).reduce((parent, key) => parent[key], raw)[keys.at(-1) as string] = value
  return parseConfig(JSON.stringify(raw), 'holdfast.yaml')
}

it.each([
  ['drills.failover-test.group', 'regoin', 'there is no failover group "regoin"'],
  ['drills.failover-test.scenario', 'flood', 'there is no scenario "flood"'],
  ['drills.failover-test.scenario', 'region-failure', 'a failover drill needs both sites'],
  ['drills.failover-test.channels', ['irc'], 'there is no channel "irc"'],
  ['drills.failover-test.channels', ['pager'], 'cannot announce drills'],
  ['drills.failover-test.channels', [], 'no channel can receive the notice'],
  ['drills.failover-test.schedule', undefined, 'only scheduled drills send a notice'],
  ['drills.failover-test.schedule.calendar', 'daily', 'shorter than the time between two drills'],
  ['drills.failover-test.schedule.calendar', 'Jan,Juli 1 10:00', '"juli" is not a month'],
  ['drills.restore-database.source', 'orders', 'there is no source "orders"'],
  ['drills.restore-database.set', 'site', 'either source or set'],
  ['drills.tabletop.scenario', 'server-failure', 'a tabletop exercise needs questions'],
  ['scenarios.region-failure.questions.0.to', ['anna'], 'there is no participant "anna"'],
])('refuses %s: %j', (path, value, problem) => {
  expect(() => loadWith(path, value)).toThrow(problem)
})

describe('a drill without us-east-1', () => {
  const restore = { scope: 'restore', scenario: 'region-failure' }
  const check = (path: string, value: unknown, drill: string) => () => {
    const config = loadWith(path, value)
    requireTestableScenario(config, config.drills[drill] as DrillConfig)
  }

  it('can restore every source of the example', () => {
    for (const source of Object.keys(EXAMPLE.sources))
      expect(check('drills.test', { ...restore, source, host: 'api-west' }, 'test'), source).not.toThrow()
  })

  it.each([
    ['sources.database.replicas', [], 'rehearsal', 'the backups of database are only in primary (us-east-1)'],
    ['repositories.dr.site', undefined, 'rehearsal', 'dr (no site)'],
    ['drills.rehearsal.host', 'api-east', 'rehearsal', 'the host api-east is in us-east-1'],
    ['drills.rehearsal.host', 'spare', 'rehearsal', 'the host spare has no site'],
    ['drills.test', { ...restore, source: 'logs' }, 'test', 'the host es-east is in us-east-1'],
  ])('is refused if %s is %j', (path, value, drill, problem) => {
    expect(check(path, value, drill)).toThrow(problem)
  })
})

describe('the hash of a plan', () => {
  const hashWith = (drill: string, path: string, value: unknown) => {
    const config = loadWith(path, value)
    return hashDrillPlan(config, config.drills[drill] as DrillConfig)
  }

  it.each([
    ['failover-test', 'failoverGroups.region.sites.us-west-2.address', '10.0.2.10', '10.0.2.11'],
    ['failover-test', 'sources.database.stanza', 'one', 'two'],
    ['failover-test', 'scenarios.planned-switch.rto', '1h', '2h'],
    ['rehearsal', 'repositories.dr.bucket', 'one', 'two'],
    ['restore-database', 'repositories.primary.bucket', 'one', 'two'],
    ['restore-database', 'sources.database.verify.checks', [], [{ sql: 'select true' }]],
    ['tabletop', 'scenarios.region-failure.questions.0.ask', 'Who?', 'When?'],
    ['tabletop', 'drills.tabletop.answerWithin', '1h', '5m'],
    ['to-server', 'servers.dr.connection', 'host=one', 'host=two'],
    ['to-server', 'servers.dr.roles', {}, { app: 'staging' }],
    ['to-server', 'drills.to-server.server', undefined, 'dr'],
    ['restore-database', 'drills.restore-database.from', 'newest', 'random-time'],
    ['failover-test', 'drills.failover-test.stay', '1h', '2h'],
    [
      'failover-test',
      'drills.failover-test',
      { scope: 'rehearsal', group: 'region' },
      { scope: 'failover', group: 'region' },
    ],
    ['rehearsal', 'drills.rehearsal.host', 'api-west', 'api-east'],
    ['spare', 'hosts.api-west.site', 'us-west-2', 'us-east-1'],
    ['base', 'archives.wal.repository', 'primary', 'dr'],
  ])('of %s depends on %s', (drill, path, before, after) => {
    expect(hashWith(drill, path, before)).not.toBe(hashWith(drill, path, after))
  })

  it.each([
    ['failover-test', 'failoverGroups.region.database.password', 'old', 'new'],
    ['failover-test', 'failoverGroups.region.ownedBy', 'ana', 'bo'],
    ['rehearsal', 'scenarios.region-failure.questions.0.ask', 'Who?', 'When?'],
    ['restore-database', 'sources.database.connection', 'host=db password=old', "host=db password='new one'"],
    ['restore-database', 'sources.database.connection', 'postgres://ana:old@db/shop', 'postgres://ana:new@db/shop'],
    ['restore-database', 'sources.database.schedules.full.calendar', 'Sun 02:00', 'Sun 03:00'],
    ['restore-database', 'sources.database.verify.restore', 'weekly', 'monthly'],
    ['restore-database', 'sources.files.ownedBy', 'ana', 'bo'],
    ['restore-database', 'drills.restore-database.schedule.calendar', 'monthly 1 04:00', 'monthly 2 04:00'],
    ['failover-test', 'drills.failover-test.notice', '2d', '3d'],
    ['to-server', 'servers.dr.connection', 'host=dr password=old', 'host=dr password=new'],
    ['to-server', 'servers.other.connection', 'host=one', 'host=two'],
  ])('of %s does not depend on %s', (drill, path, before, after) => {
    expect(hashWith(drill, path, before)).toBe(hashWith(drill, path, after))
  })
})
