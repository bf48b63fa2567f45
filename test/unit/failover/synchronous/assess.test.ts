/**
 * Tests how `synchronous_standby_names` is interpreted, which readiness checks follow from it, and when a crash
 * provably lost nothing.
 */
import { describe, expect, it } from 'vitest'
import type { SiteFacts, SynchronousState } from '../../../../src/contract/failover.ts'
import { checkSynchronous, assessCommitLoss } from '../../../../src/failover/synchronous/assess.ts'
import { parseStandbyNames } from '../../../../src/postgres/replication/standby-names.ts'
import { FACTS } from '../../../support/workflows/pair.ts'

const WEST = { name: 'west', isStreaming: true, isOtherSite: true }
const NORTH = { name: 'north', isStreaming: true, isOtherSite: false }
const COMMON = { names: 'ANY 1 (east, west)', isLifted: false, exceptions: [], startedAt: '100', flushedLsn: '0/50' }
const PRIMARY: SynchronousState = { ...COMMON, ownNames: ['east', 'db1'], standbys: [WEST] }
const STANDBY: SynchronousState = { ...COMMON, ownNames: ['west'], standbys: [] }
const SITES = { group: 'shop', from: 'east', to: 'west' }
type Change = Partial<SynchronousState>

it.each([
  ['', 0, []],
  ['East, west', 1, ['east', 'west']],
  ['2 (a,b , c)', 2, ['a', 'b', 'c']],
  ['first 2(a, 7)', 2, ['a', '7']],
  [' Any 1 (*) ', 1, ['*']],
  ['ANY 1 ("15/Main", "a, ""b"" (c)", "any")', 1, ['15/main', 'a, "b" (c)', 'any']],
  ['"2 (a)"', 1, ['2 (a)']],
  ['any1, first_site', 1, ['any1', 'first_site']],
])('parses synchronous_standby_names = %j', (setting, count, names) => {
  expect(parseStandbyNames(setting)).toEqual({ count, names })
})

describe('the readiness of a synchronous group', () => {
  const listFailures = (primary: Change, standby: Change, mode: 'planned' | 'unplanned' = 'planned') => {
    const facts = {
      east: { ...FACTS, synchronous: { ...PRIMARY, ...primary } },
      west: { ...FACTS, synchronous: { ...STANDBY, ...standby } },
    }
    return checkSynchronous({ ...SITES, mode, facts }).filter(({ ok }) => !ok)
  }

  it.each<[Change, Change]>([
    [{}, {}],
    [{ names: '' }, { names: '' }],
    [{ names: 'WEST' }, { names: '"East"' }],
    [{ names: '*' }, { names: '*' }],
    [{}, { names: 'FIRST 1 (db1)' }],
    [{ standbys: [WEST, NORTH] }, { names: 'ANY 2 (east, north)' }],
  ])('has no failed check with the primary %j and the standby %j', (primary, standby) => {
    expect(listFailures(primary, standby)).toEqual([])
  })

  it.each<[Change, Change, string, boolean]>([
    [{}, { names: 'west' }, 'does not list east, which streams as east or db1', true],
    [{}, { names: 'ANY 2 (east, west)' }, 'needs 2 standbys', true],
    [{}, { names: '' }, 'a switch would end synchronous replication', false],
    [{ names: '' }, {}, 'east has no synchronous_standby_names, unlike west', false],
    [{ isLifted: true }, {}, 'is lifted on east', false],
    [{ standbys: [{ ...WEST, name: 'walreceiver' }] }, {}, 'the standbys stream as walreceiver', false],
  ])('names the problem of the primary %j and the standby %j', (primary, standby, detail, blocking) => {
    expect(listFailures(primary, standby)).toMatchObject([{ detail: expect.stringContaining(detail), blocking }])
  })

  it('does not block an unplanned failover, which lifts the setting', () => {
    expect(listFailures({}, { names: 'west' }, 'unplanned')).toMatchObject([{ blocking: false }])
  })
})

describe('the proof that a crash lost no commit', () => {
  const AT = '2026-03-01T10:00:00.000Z'
  interface Situation {
    recorded?: Change
    standby?: Change
    west?: Partial<SiteFacts>
    east?: Partial<SiteFacts>
    minutes?: number
  }
  const prove = ({ recorded, standby, west, east, minutes = 31 }: Situation) => {
    const evidence = { at: AT, standbyStartedAt: '100', primary: { ...PRIMARY, ...recorded } }
    const facts = {
      east: { ...FACTS, ...east },
      west: { ...FACTS, synchronous: { ...STANDBY, ...standby }, evidence, ...west },
    }
    return assessCommitLoss({ ...SITES, mode: 'unplanned', facts }, Date.parse(AT) + minutes * 60_000)
  }

  it.each<Situation>([
    {},
    { recorded: { names: 'West' } },
    { recorded: { names: 'ANY 2 (west, north)', standbys: [WEST, NORTH] } },
  ])('holds in the situation %j, and states its assumptions', (situation) => {
    expect(prove(situation)).toEqual({
      isConfirmed: true,
      text: expect.stringContaining('no session lowered synchronous_commit'),
    })
  })

  it.each<[Situation, string]>([
    [{ west: { evidence: undefined } }, 'no readiness check'],
    [{ minutes: 41 }, 'old, and the limit is'],
    [{ standby: { startedAt: '200' } }, 'west was restarted'],
    [{ standby: { flushedLsn: '0/4F' } }, 'has not received all WAL'],
    [{ standby: { exceptions: ['synchronous_commit is off for the role app'] } }, 'the role app'],
    [{ recorded: { exceptions: ['synchronous_commit is remote_write'] } }, 'remote_write'],
    [{ recorded: { names: '' } }, 'east has no synchronous_standby_names'],
    [{ recorded: { isLifted: true } }, 'is lifted'],
    [{ recorded: { standbys: [{ ...WEST, isStreaming: false }] } }, 'does not stream as a synchronous standby'],
    [{ recorded: { names: '*' } }, 'lets other standbys confirm'],
    [{ recorded: { names: 'ANY 2 (*)' } }, 'lets other standbys confirm'],
    [{ recorded: { names: 'FIRST 1 (west, north)' } }, 'lets other standbys confirm'],
    [{ recorded: { standbys: [WEST, { ...NORTH, name: 'East' }] } }, 'lets other standbys confirm'],
    [{ east: { storedSynchronous: { names: '', isLifted: false, exceptions: [] } } }, 'has changed'],
  ])('fails in the situation %j', (situation, reason) => {
    expect(prove(situation)).toEqual({ isConfirmed: false, text: expect.stringContaining(reason) })
  })
})
