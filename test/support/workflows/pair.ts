/** Fake activities for a failover group. By default east is the primary site and west is the standby site. */
import type { FailoverPlan, SiteFacts } from '../../../src/contract/failover.ts'
import type { Fakes } from './stage.ts'

export const PLAN: FailoverPlan = {
  group: 'shop',
  epoch: 2,
  from: 'east',
  to: 'west',
  fromHost: 'db1',
  toHost: 'db2',
  fromReachable: true,
  lag: { known: true, bytes: 0, text: '0 bytes of WAL behind' },
  maxLagBytes: 1000,
  checks: [],
  text: ['fence east', 'promote west'],
  hash: 'abc123',
  traffic: [],
  approvals: { count: 1, withinMs: 60_000 },
}
export const FACTS: SiteFacts = {
  reachable: true,
  running: true,
  role: 'standby',
  isFenced: false,
  epoch: 1,
  walReadable: true,
}

export function failoverGroupFakes(plan: Partial<FailoverPlan> = {}, own: Fakes = {}): Fakes {
  return {
    describeGroup: async () => ({
      source: 'shop',
      sources: ['shop'],
      slot: 'slot',
      primary: 'east',
      sites: { east: 'db1', west: 'db2' },
    }),
    inspect: async () => FACTS,
    probePorts: async () => ({ east: 'refused', west: 'answers' }),
    planSwitch: async () => ({ ...PLAN, ...plan }),
    prepareStop: async () => ({ waiting: 0, isStandbyCutOff: false }),
    fenceOldPrimary: async () => ({
      verified: true,
      method: 'stop-instance',
      clean: true,
      lsn: '0/1',
      timeline: 1,
      killed: 0,
      preparedTransactions: [],
      seconds: {},
    }),
    fenceByCommand: async () => {
      throw new Error('no command fence')
    },
    releaseFence: async () => undefined,
    isAcceptingWrites: async () => false,
    signsOfLife: async () => ({ signs: [] }),
    drainArchive: async () => ({ reachable: true, segments: 1, detail: '1 segment' }),
    archiveInherited: async () => ({ segments: 0 }),
    awaitReplay: async () => ({ replayedLsn: '0/2', reached: true }),
    promoteReplica: async () => ({ timeline: 2, forkLsn: '0/2', alreadyPromoted: false, seconds: 0.1 }),
    updateDns: async () => ({ changed: true, confirmedBy: ['ns'], dnsCacheExpiresAt: '', previous: [] }),
    firstWrite: async () => ({ at: new Date().toISOString(), site: 'west', checks: [] }),
    revokePromotion: async () => ({ promoted: false }),
    raiseStandbySettings: async () => undefined,
    unfence: async () => undefined,
    rejoinStandby: async () => ({}),
    liftSynchronous: async () => ({}),
    recordEvidence: async () => undefined,
    recordLostWrites: async () => [],
    openToClients: async () => undefined,
    awaitStreaming: async () => ({ streaming: true, slot: 'slot' }),
    diagnoseStreaming: async () => ({}),
    writeAuditRecord: async () => ({ writer: 'test', number: 1 }),
    ...own,
  }
}
