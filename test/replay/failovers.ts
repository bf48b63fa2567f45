/** The replay scenarios of failovers, failbacks and rebuilds, and of the lock that a failover takes over. */
import type { WorkflowHandle } from '@temporalio/client'
import {
  abort,
  approve,
  attestFenced,
  pause,
  resume,
  retryStep,
  type RunView,
  skipStep,
  viewQuery,
} from '../../src/contract/updates-and-signals.ts'
import { until } from '../../src/util/concurrency/wait.ts'
import { FACTS, failoverGroupFakes, PLAN } from '../support/workflows/pair.ts'
import { createGate, FINGERPRINT, POINT, nonRetryableFailure, sourceFakes } from '../support/workflows/source.ts'
import type { Fakes, Scenario } from '../support/workflows/stage.ts'

const noApproval = { approvals: { count: 0, withinMs: 1 } }
const by = { actor: 'bo', reason: 'looks right' }
const FAILOVER = { group: 'shop', mode: 'unplanned', reason: 'east is down', requestedBy: 'ana' }
const FAILBACK = { group: 'shop', reason: 'east is back', requestedBy: 'ana' }
const REPLICA = { name: 'reports', address: '10.0.0.7', slot: null }
export const fail = async () => {
  throw nonRetryableFailure('SPACE_SHORT', 'the disk is full')
}
const failing = (times: number, answer: unknown) => async () => {
  if (times-- > 0) throw nonRetryableFailure('TRAFFIC_UNCONFIRMED', 'the name server is down')
  return answer
}
const homeFakes = (own: Fakes = {}): Fakes => ({
  ...sourceFakes(),
  ...failoverGroupFakes(
    { from: 'west', to: 'east', fromHost: 'db2', toHost: 'db1' },
    {
      exportLostWrites: async () => ({
        known: true,
        transactions: 3,
        tables: [{ name: 'public.orders', rows: 3, deletes: 0 }],
        exported: ['lost/orders.csv'],
        bytes: 120,
      }),
      rewindOldPrimary: async () => undefined,
      recloneOldPrimary: async () => undefined,
      removeOldData: async () => undefined,
      ...own,
    },
  ),
})

export const viewed = (run: WorkflowHandle, label: string, check: (view: RunView) => boolean) =>
  until(async () => check(await run.query(viewQuery)), { timeoutMs: 120_000, label })
const parkedAt = (run: WorkflowHandle, step: string) =>
  viewed(run, `${step} parked`, (view) => view.awaiting?.subject === step)
const approval = async (run: WorkflowHandle) => {
  await viewed(run, 'the approval', (view) => view.phase === 'approval' && view.plan !== undefined)
  await run.executeUpdate(approve, { args: [{ ...by, planHash: 'abc123' }] })
}

export function failovers(): Scenario[] {
  return [
    { name: 'evaluateReadiness', type: 'evaluateReadiness', input: { group: 'shop' }, fakes: failoverGroupFakes() },
    {
      name: 'rehearseSwitch',
      type: 'rehearseSwitch',
      isChild: true,
      input: {
        scratch: { host: 'db2', source: 'shop', instance: 'rehearsal-1' },
        type: 'evaluateReadiness',
        input: { group: 'shop' },
      },
      fakes: { runOnScratchGroup: async ({ name, input }) => failoverGroupFakes()[name]?.(input) },
    },
    { name: 'failover', type: 'failover', input: FAILOVER, fakes: failoverGroupFakes(), meanwhile: approval },
    {
      name: 'failover-planned',
      type: 'failover',
      input: { ...FAILOVER, mode: 'planned' },
      fakes: failoverGroupFakes(),
      meanwhile: async (run) => {
        await viewed(run, 'the approval', (view) => view.plan !== undefined)
        await run.executeUpdate(pause, { args: [by] })
        await approval(run)
        await parkedAt(run, 'pause')
        await run.executeUpdate(resume, { args: [by] })
      },
    },
    {
      name: 'failover-replicas',
      type: 'failover',
      input: FAILOVER,
      fakes: failoverGroupFakes(
        { replicas: [REPLICA] },
        { awaitReplicas: async () => [{ ...REPLICA, state: 'following' }] },
      ),
      meanwhile: approval,
    },
    {
      name: 'failover-closing-check',
      type: 'failover',
      input: { ...FAILOVER, mode: 'planned' },
      fakes: failoverGroupFakes(noApproval),
    },
    {
      name: 'failover-attested',
      type: 'failover',
      input: FAILOVER,
      fakes: failoverGroupFakes(
        { ...noApproval, fromReachable: false },
        {
          updateDns: failing(2, { changed: true, confirmedBy: ['ns'], dnsCacheExpiresAt: '', previous: [] }),
          firstWrite: fail,
        },
      ),
      meanwhile: async (run) => {
        await parkedAt(run, 'fenceOldPrimary')
        await run.executeUpdate(attestFenced, { args: [{ ...by, secondPerson: 'cy' }] })
        await parkedAt(run, 'updateDns')
        await run.executeUpdate(retryStep, { args: [{ ...by, step: 'updateDns' }] })
        await viewed(run, 'the second try', (view) => view.awaiting?.subject === 'updateDns')
        await run.executeUpdate(retryStep, { args: [{ ...by, step: 'updateDns' }] })
        await parkedAt(run, 'checks')
        await run.executeUpdate(skipStep, { args: [{ ...by, step: 'checks' }] })
      },
    },
    {
      name: 'failover-aborted',
      ends: 'FAILED',
      type: 'failover',
      input: { ...FAILOVER, mode: 'planned' },
      fakes: failoverGroupFakes(noApproval, { awaitReplay: fail }),
      meanwhile: async (run) => {
        await parkedAt(run, 'awaitReplay')
        await run.executeUpdate(abort, { args: [by] })
      },
    },
    { name: 'failback', type: 'failback', input: FAILBACK, fakes: homeFakes(), meanwhile: approval },
    {
      name: 'failback-reclone',
      type: 'failback',
      input: FAILBACK,
      fakes: homeFakes({
        rewindOldPrimary: async () => {
          throw nonRetryableFailure('REWIND_FAILED', 'no WAL back to the fork')
        },
      }),
      meanwhile: approval,
    },
    ...rebuilds(),
  ]
}

function rebuilds(): Scenario[] {
  const away = { name: 'standby streams', ok: false, blocking: true, detail: 'west does not stream from east' }
  const input = { group: 'shop', requestedBy: 'ana' }
  const fakes = (checks: object[], had = 'standby') => ({
    ...homeFakes({
      fenceStandby: async () => undefined,
      classifySiteData: async () => ({ kind: had }),
      removeOldData: async () => ({}),
    }),
    planSwitch: async () => ({ ...PLAN, checks }),
  })
  return [
    ...['restore-pair', 'restore-pair-failed'].map((name): Scenario => {
      const ends = name.endsWith('failed') ? ('FAILED' as const) : undefined
      const own = {
        resolveSource: async () => ({ driver: 'postgres-physical', host: 'db1', group: 'shop' }),
        inspect: async ({ site }: { site: string }) => ({ ...FACTS, role: site === 'east' ? 'primary' : 'standby' }),
        checkDivergence: async () => ({ hasDiverged: false }),
        ...(ends && { commitRestore: fail }),
      }
      const asked = { source: 'shop', recoveryPoint: POINT, requestedBy: 'ana', inPlace: true, confirm: FINGERPRINT }
      return { name, type: 'restore', input: asked, fakes: { ...fakes([away]), ...own }, ...(ends && { ends }) }
    }),
    { name: 'rebuildStandby', type: 'rebuildStandby', input, fakes: fakes([away], 'own') },
    { name: 'rebuildStandby-new', type: 'rebuildStandby', input, fakes: fakes([away], 'nothing') },
    { name: 'rebuildStandby-back', type: 'rebuildStandby', input, fakes: fakes([away]) },
    { name: 'rebuildStandby-well', type: 'rebuildStandby', input, fakes: fakes([]) },
  ]
}

/** A lock that is acquired by a backup, refused to a second backup, taken over by a failover, and then ends. */
export function lock(): Scenario {
  const held = createGate()
  return {
    name: 'resourceLock',
    type: 'backup',
    input: { source: 'shop' },
    fakes: { ...sourceFakes({ dump: held.wait(async () => ({})) }), ...failoverGroupFakes(noApproval) },
    meanwhile: async (_, client) => {
      await held.reached()
      const start = (type: string, input: object) =>
        client.workflow.start(type, { taskQueue: 'holdfast', workflowId: `${type}-at-lock`, args: [input] })
      const refusedRun = await start('backup', { source: 'shop' })
      await refusedRun.result().catch(() => undefined)
      const taker = await start('failover', FAILOVER)
      await taker.result()
    },
    record: 'lock/source/shop',
  }
}
