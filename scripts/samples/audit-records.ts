/** The audit record of a sample failover, whose report has every section. */
import type { RunTrace } from '../../src/contract/run-trace.ts'
import { SAMPLE_NOW } from './installations.ts'

const at = (seconds: number) => new Date(SAMPLE_NOW - 86_400_000 + seconds * 1000).toISOString()

const trace: RunTrace = {
  ...{ startedAt: at(0), subject: 'shop', kind: 'unplanned', irreversibleAt: at(135), children: [], rollbacks: [] },
  plan: {
    hash: '5d1c09ab',
    text: ['Fence east', 'Promote west', 'Point db.example.com to west'],
    approvals: ['bo'],
    requiredApprovals: 1,
  },
  readiness: [
    {
      id: 'standby-healthy',
      name: 'standby is healthy',
      ok: true,
      blocking: true,
      detail: 'west is a standby on timeline 1',
    },
  ],
  steps: [
    {
      id: 'fenceOldPrimary',
      name: 'fenceOldPrimary',
      status: 'done',
      startedAt: at(131),
      seconds: 4,
      detail: 'verified',
    },
    {
      id: 'promoteReplica',
      name: 'promoteReplica',
      status: 'done',
      startedAt: at(135),
      seconds: 1,
      detail: 'timeline 2',
    },
    {
      id: 'updateDns',
      name: 'updateDns',
      status: 'failed',
      startedAt: at(136),
      seconds: 30,
      detail: 'The DNS server refused the update',
    },
    {
      id: 'updateDns',
      name: 'updateDns',
      status: 'done',
      startedAt: at(366),
      seconds: 2,
      detail: 'confirmed by ns1.example.com',
    },
    { id: 'checks', name: 'checks', status: 'done', startedAt: at(368), seconds: 1 },
  ],
  waits: [
    { cause: 'approval', startedAt: at(1), seconds: 130 },
    { cause: 'operator', subject: 'updateDns', startedAt: at(166), seconds: 200 },
  ],
}

export const SAMPLE_FAILOVER_RECORD = {
  ...{ writer: 'control-1', number: 1, at: at(370), workflow: 'failover', subject: 'shop', outcome: 'success' },
  ...{ workflowId: 'failover/shop', runId: '019cd1a4-52e0-7b3a-9c41-6f0a1b2c3d4e' },
  report: {
    ...{
      group: 'shop',
      mode: 'unplanned',
      from: 'east',
      to: 'west',
      requestedBy: 'ana',
      authentication: 'oidc',
      reason: 'INC-4702: east lost power',
      trace,
    },
    fence: { verified: true, method: 'command' },
    firstWrite: {
      at: at(369),
      checks: [{ kind: 'http', name: 'GET https://shop.example.com/health', ok: true, detail: 'status 200' }],
    },
    guaranteesLost: [],
    actions: [
      { at: at(131), actor: 'bo', authentication: 'oidc', action: 'approve', reason: 'east does not answer' },
      { at: at(366), actor: 'ana', action: 'retryStep', step: 'updateDns', reason: 'renewed the key' },
    ],
    measurement: {
      rto: {
        seconds: 369,
        waitingSeconds: 330,
        objectiveSeconds: 300,
        met: false,
        basis: 'from the request to the first write on west',
      },
      rpo: { seconds: 0.4, objectiveSeconds: 900, met: true, basis: 'the replication lag at the failure' },
    },
  },
}
