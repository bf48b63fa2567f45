/** Tests which node stands for a Patroni cluster, and the validation of nodes. */
import { readFileSync } from 'node:fs'
import { expect, test } from 'vitest'
import { parse } from 'yaml'
import { parseConfig } from '../../../../src/config/load.ts'
import { getHostSite } from '../../../../src/config/lookup.ts'
import { listSourceHosts } from '../../../../src/config/sites.ts'
import type { SiteFacts } from '../../../../src/contract/failover.ts'
import { decideFailover } from '../../../../src/failover/direction-and-preconditions.ts'
import { mergeNodeFacts } from '../../../../workflows/failover-steps/patroni-nodes.ts'

const STOPPED: SiteFacts = {
  reachable: true,
  running: false,
  role: 'down',
  isFenced: false,
  epoch: 0,
  walReadable: true,
  timeline: 1,
}
const REPLICA: SiteFacts = { ...STOPPED, running: true, isReplica: true }
const PRIMARY: SiteFacts = { ...STOPPED, running: true, role: 'primary' }
const STANDBY: SiteFacts = { ...PRIMARY, role: 'standby' }
const SILENT: SiteFacts = { ...STOPPED, reachable: false, walReadable: false }
const merge = (a: SiteFacts, b: SiteFacts) => mergeNodeFacts(Object.entries({ a, b }))

test.each([
  ['the leader', REPLICA, PRIMARY],
  ['the standby leader', REPLICA, STANDBY],
  ['the leader beside a silent node', SILENT, PRIMARY],
  ['the stopped leader, even if a replica has fetched a later timeline', { ...REPLICA, timeline: 2 }, STOPPED],
  ['the later of two former leaders', STOPPED, { ...STOPPED, timeline: 2 }],
  ['the replica with the most WAL', { ...REPLICA, lsn: '0/9' }, { ...REPLICA, lsn: '0/10' }],
  ['a silent node that may be the leader', REPLICA, SILENT],
])('a cluster is represented by %s', (_, other, expected) => {
  expect(merge(other, expected).cluster?.host).toBe('b')
  expect(merge(expected, other).cluster?.host).toBe('a')
})

test('a run gets a higher epoch than any node has seen', () => {
  const facts = { east: merge(PRIMARY, { ...REPLICA, epoch: 4 }), west: merge(STANDBY, REPLICA) }
  expect(decideFailover({ group: 'shop', mode: 'planned', home: 'east', facts }).epoch).toBe(5)
})

test('a planned switch needs every node of the old site, but only the leader of the new one', () => {
  const check = (east: SiteFacts, west: SiteFacts) =>
    decideFailover({ group: 'shop', mode: 'planned', home: 'east', facts: { east, west } }).checks.filter(
      ({ ok }) => !ok,
    )
  expect(check(merge(PRIMARY, SILENT), merge(STANDBY, REPLICA))).toMatchObject([
    { name: 'Patroni of east', blocking: true },
  ])
  expect(check(merge(PRIMARY, REPLICA), merge(STANDBY, SILENT))).toMatchObject([
    { name: 'Patroni of west', blocking: false },
  ])
})

const EXAMPLE = readFileSync(new URL('../../../../examples/resonant-genesis/holdfast.yaml', import.meta.url), 'utf8')
const NODE = { host: 'a', address: '10.0.0.1' }

function loadWith(path: string, change: object) {
  const raw = parse(EXAMPLE)
  Object.assign(
    path.split('.').reduce((parent, key) => parent[key], raw),
    change,
  )
  return parseConfig(JSON.stringify(raw), 'holdfast.yaml')
}

test('every node is a host of its source and of its site', () => {
  const config = loadWith('sources.database', {})
  expect(listSourceHosts(config, 'database')).toEqual(['db-east-a', 'db-east-b', 'db-west-a', 'db-west-b'])
  expect(getHostSite(config, 'db-west-b')).toBe('us-west-2')
})

test.each([
  ['sources.database', { host: undefined }, 'name the database host, or list nodes'],
  ['sources.database', { host: undefined, nodes: [NODE] }, 'under the sites of the failover group'],
  ['sources.database', { patroni: {} }, 'list the members'],
  ['failoverGroups.region.sites.us-east-1', { nodes: [NODE, NODE] }, 'a host of its own'],
  [
    'failoverGroups.region.sites.us-east-1',
    { nodes: [NODE, { ...NODE, host: 'b', port: 5433 }] },
    'different ports (5432, 5433)',
  ],
  ['failoverGroups.region.sites.us-east-1', { patroni: undefined }, 'needs patroni'],
  ['failoverGroups.region.sites.us-east-1', { host: 'other' }, 'each entry of nodes names its host'],
  ['drills', { clone: { scope: 'rehearsal', group: 'region' } }, 'cannot clone a Patroni cluster'],
])('refuses %s with %j', (path, change, problem) => {
  expect(() => loadWith(path, change)).toThrow(problem)
})
