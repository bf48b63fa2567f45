/**
 * A sample of the crash tests that `npm run crash` runs for every activity. A worker is killed during a workflow and
 * another worker takes over. The clusters and the repository must end in the same state as after an undisturbed run.
 * The two lanes run concurrently.
 */
import { afterAll, beforeAll, describe, expect, it } from 'vitest'
import type { SecondKill } from '../support/crash/harness.ts'
import type { CrashTime } from '../support/crash/plan.ts'
import { runScenario, type Scenario } from '../support/crash/scenario.ts'
import { type LogicalLane, openLogicalLane } from '../support/crash/scenarios/postgres-logical.ts'
import { openFailoverLane, type FailoverLane } from '../support/crash/scenarios/failover.ts'
import { type CrashStage, openCrashStage } from '../support/crash/stage.ts'

const MINUTES = 60_000

let stage: CrashStage
let logical: LogicalLane
let failover: FailoverLane
beforeAll(async () => {
  stage = await openCrashStage()
  logical = await openLogicalLane(stage)
  failover = await openFailoverLane(stage)
}, 4 * MINUTES)
afterAll(async () => stage?.close(), MINUTES)

/** The latest round of each lane. Rounds within a lane run sequentially. */
const lanes = new Map<string, Promise<unknown>>()
function round(scenario: Scenario, activity: string, when: CrashTime, secondKill?: SecondKill): Promise<string[]> {
  const before = lanes.get(scenario.lane.name) ?? Promise.resolve()
  const now = before.catch(() => {}).then(() => runScenario(scenario, activity, when, secondKill))
  lanes.set(scenario.lane.name, now)
  return now
}

describe.concurrent('killing a worker', { timeout: 10 * MINUTES }, () => {
  it('after the fence and the promotion leaves one primary, a streaming standby and no lost rows', async () => {
    expect(
      await round(failover.failoverPlanned, 'fenceOldPrimary', 'after', { activity: 'promoteReplica', when: 'after' }),
    ).toEqual([])
  })

  it('after the dump and the publication leaves one recovery point, one audit record and no stale objects', async () => {
    expect(await round(logical.backup, 'dump', 'after', { activity: 'publish', when: 'after' })).toEqual([])
  })

  it('before a verification leaves one verification record and no instance', async () => {
    expect(await round(logical.verifyRestore, 'verifyPoint', 'before')).toEqual([])
  })

  it('after pruning deletes exactly the recovery points that the report listed', async () => {
    expect(await round(logical.retention, 'deletePoints', 'after')).toEqual([])
  })
})
