/** Tests the recovery time, waiting time and data loss that restores and failovers report, with fake activities. */
import { afterAll, beforeAll, expect, test } from 'vitest'
import { confirmUpdate } from '../../src/contract/decisions.ts'
import { formatMeasurement, type RecoveryMeasurement } from '../../src/core/measurement.ts'
import { failoverGroupFakes, PLAN } from '../support/workflows/pair.ts'
import { awaitDecision, sourceFakes } from '../support/workflows/source.ts'
import { type Fakes, openStage, type Stage } from '../support/workflows/stage.ts'

let stage: Stage
beforeAll(async () => {
  stage = await openStage()
})
afterAll(async () => stage?.close())

let count = 0
const start = (type: string, input: object) =>
  stage.client.workflow.start(type, {
    taskQueue: 'holdfast',
    workflowId: `${type}-${++count}`,
    args: [{ requestedBy: 'ana', ...input }],
  })
const secondsAgo = (seconds: number) => new Date(Date.now() - seconds * 1000).toISOString()

test('a restore in place records its waiting time, and the age of the restored data against the scenario', async () => {
  const audit: unknown[] = []
  const dataTime = secondsAgo(7200)
  const fakes = sourceFakes({
    resolveSource: async ({ scenario }) => ({
      driver: 'files',
      objectives: { scenario, rtoSeconds: 14_400, rpoSeconds: 3600 },
    }),
    stageRestore: async ({ source, id }) => ({ source, id, bytes: 1, dataTime }),
    writeAuditRecord: async (record) => audit.push(record),
  })
  await stage.play(fakes, async () => {
    const run = await start('restore', {
      source: 'orders',
      recoveryPoint: 'latest',
      inPlace: true,
      scenario: 'corruption',
    })
    await awaitDecision(run)
    await run.executeUpdate(confirmUpdate, { args: [{ actor: 'bo', preview: 1 }] })
    const { measurement } = await run.result()
    expect(measurement).toMatchObject({
      scenario: 'corruption',
      rto: { met: true },
      rpo: { met: false, objectiveSeconds: 3600 },
    })
    expect(measurement.rpo.seconds).toBeGreaterThanOrEqual(7199)
    expect(measurement.rto.waitingSeconds).toBeGreaterThan(0)
    expect(measurement.rto.waitingSeconds).toBeLessThan(measurement.rto.seconds)
    expect(audit.at(-1)).toMatchObject({ report: { measurement } })
  })
})

test('the loss of a restore in place includes the writes up to the replacement of the old data', async () => {
  const dataTime = secondsAgo(30)
  const restore = (input: object, commitRestore: Fakes[string]): Promise<{ measurement: RecoveryMeasurement }> => {
    const fakes = sourceFakes({
      resolveSource: async () => ({ driver: 'files', objectives: { rpoSeconds: 600 } }),
      stageRestore: async ({ source, id }) => ({ source, id, bytes: 1, dataTime }),
      commitRestore,
    })
    const request = {
      source: 'orders',
      recoveryPoint: 'latest',
      inPlace: true,
      confirm: 'shop@127.0.0.2:5432/7301',
      ...input,
    }
    return stage.play(fakes, async () => (await start('restore', request)).result())
  }
  const commitLate = async () => ({
    database: 'shop',
    replacedAt: new Date(Date.parse(dataTime) + 900_000).toISOString(),
  })
  expect((await restore({}, commitLate)).measurement.rpo).toMatchObject({ seconds: 900, met: false })
  expect((await restore({ into: 'copy' }, commitLate)).measurement.rpo).toMatchObject({ met: true })

  // If the driver reports no time, the end of the commit counts.
  let committedAt = 0
  const { measurement } = await restore({}, async () => {
    committedAt = Date.now()
    return { database: 'shop' }
  })
  expect(measurement.rpo.seconds).toBeGreaterThanOrEqual((committedAt - Date.parse(dataTime)) / 1000)
})

/** Runs a failover that a second person approves. */
const failOver = (
  input: object,
  own: Fakes = {},
): Promise<{ measurement: RecoveryMeasurement; waitingSeconds: number }> =>
  stage.play(failoverGroupFakes({}, own), async () => {
    const run = await start('failover', { group: 'shop', reason: 'test', ...input })
    await awaitDecision(run)
    await run.executeUpdate('approve', { args: [{ actor: 'bo', reason: 'agreed', planHash: PLAN.hash }] })
    return run.result()
  })

test('the approval of a planned switch is not part of its recovery time, because the old primary still serves', async () => {
  const { measurement, waitingSeconds } = await failOver({ mode: 'planned' })
  expect(waitingSeconds).toBeGreaterThan(0)
  expect(measurement).toMatchObject({ rto: { waitingSeconds: 0 }, rpo: { seconds: 0, rows: 0 } })
})

test('after a crash, the loss runs from the last replayed commit to the verified fence, and its rows are not counted', async () => {
  const failedAt = secondsAgo(60)
  const lastCommitAt = new Date(Date.parse(failedAt) - 42_000).toISOString()
  const { measurement, waitingSeconds } = await failOver(
    { mode: 'unplanned', failedAt },
    {
      fenceOldPrimary: async () => ({ verified: true, method: 'command', clean: false }),
      promoteReplica: async () => ({ timeline: 2, forkLsn: '0/2', lastCommitAt }),
    },
  )
  expect(measurement).toMatchObject({ rto: { waitingSeconds } })
  expect(measurement.rpo.seconds).toBeGreaterThanOrEqual(42 + 60)
  expect(measurement.rpo).not.toHaveProperty('rows')
})

const describeGroup = async () => ({
  sources: ['shop'],
  sites: { east: 'db1', west: 'db2' },
  objectives: { rtoSeconds: 300 },
})
const withOutage = (outage?: object): Fakes => ({ describeGroup, planSwitch: async () => ({ ...PLAN, outage }) })

test('an unplanned failover counts from the start of the outage, unless the request gives another time', async () => {
  const at = secondsAgo(600)
  const fakes = withOutage({ at, evidence: 'probe' })
  const { measurement } = await failOver({ mode: 'unplanned' }, fakes)
  expect(measurement.rto.seconds).toBeGreaterThanOrEqual(600)
  expect(formatMeasurement(measurement)[0]).toContain(
    `OVER the objective of 5 min; counted from the last successful probe of the old primary, at ${at}`,
  )
  expect((await failOver({ mode: 'unplanned', failedAt: secondsAgo(1) }, fakes)).measurement.rto.met).toBe(true)
})

test('an outage with an unknown start does not count as within the objective', async () => {
  const { measurement } = await failOver({ mode: 'unplanned' }, withOutage())
  expect(formatMeasurement(measurement)[0]).toMatch(
    /not measured \(the start of the outage is unknown.*not checked against/,
  )
})

test('the outage of a primary that still serves begins after the approval', async () => {
  const { measurement } = await failOver(
    { mode: 'unplanned' },
    withOutage({ at: secondsAgo(600), evidence: 'serving' }),
  )
  expect(measurement.rto).toMatchObject({ met: true, waitingSeconds: 0 })
})
