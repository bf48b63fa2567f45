/** Tests how objectives are resolved, and how a recovery is compared with them and printed. */
import { expect, test } from 'vitest'
import { resolveObjectives } from '../../../src/config/objectives.ts'
import { listDrillProblems } from '../../../src/contract/drills.ts'
import { formatMeasurement, measureRecovery, selectWorstLoss } from '../../../src/core/measurement.ts'

const config = { scenarios: { server: { rto: '5m', rpo: '0s', questions: [] }, region: { rto: '1h', questions: [] } } }
const own = { rto: '4h', rpo: '15m' }
const time = { seconds: 300, waitingSeconds: 240, basis: 'a clock' }

test('takes the objectives of the scenario, and the remaining ones from the source', () => {
  expect(resolveObjectives(config, own)).toEqual({ rtoSeconds: 14_400, rpoSeconds: 900 })
  expect(resolveObjectives(config, own, 'server')).toEqual({ scenario: 'server', rtoSeconds: 300, rpoSeconds: 0 })
  expect(resolveObjectives(config, own, 'region')).toEqual({ scenario: 'region', rtoSeconds: 3600, rpoSeconds: 900 })
  expect(() => resolveObjectives(config, own, 'flood')).toThrow(
    'There is no scenario "flood"; the configuration has server, region',
  )
})

test('meets an objective up to its limit, and misses an RPO of zero with any loss', () => {
  const measurement = measureRecovery(resolveObjectives(config, own, 'server'), time, {
    seconds: 0.4,
    rows: 3,
    basis: 'a writer',
  })
  expect(formatMeasurement(measurement)).toEqual([
    'Recovery time: 5 min, including 4 min of waiting for people; within the objective of 5 min (scenario server)',
    'Data loss: 0.4 s of writes, 3 rows; OVER the objective of 0 s (scenario server)',
  ])
})

test('does not round a missed objective to the objective', () => {
  const measurement = measureRecovery(
    { rtoSeconds: 300, rpoSeconds: 0 },
    { ...time, seconds: 304 },
    { seconds: 0.02, basis: '' },
  )
  expect(
    listDrillProblems({
      summary: '',
      checks: [],
      skipped: [],
      recoveries: [{ kind: 'switch', name: 'failover', measurement }],
    }),
  ).toEqual([
    'failover: the recovery time of 5 min 4 s misses the RTO of 5 min',
    'failover: the data loss of 0.02 s misses the RPO of 0 s',
  ])
  expect(formatMeasurement(measurement).join()).toMatch(/5 min 4 s.*0\.02 s/)
})

test('does not present an upper bound as the loss, or as a certain miss', () => {
  const measurement = measureRecovery({ rpoSeconds: 60 }, time, { seconds: 164, isUpperBound: true, basis: 'a fence' })
  expect(formatMeasurement(measurement)[1]).toBe(
    'Data loss: at most 2 min 44 s of writes, rows not counted (a fence); possibly OVER the objective of 1 min',
  )
})

test('shows a value that was not measured neither as zero nor as met', () => {
  const measurement = measureRecovery({ rpoSeconds: 900 }, time, { basis: 'the time is unknown' })
  expect([measurement.rto.met, measurement.rpo.met, measurement.rpo.seconds]).toEqual([undefined, undefined, undefined])
  expect(formatMeasurement(measurement)[1]).toBe(
    'Data loss: not measured (the time is unknown); not checked against the objective of 15 min',
  )
})

test('a missed or unmeasured loss of one source decides for the set', () => {
  const [large, unknown, missed] = [
    { seconds: 900, met: true, basis: '' },
    { basis: '' },
    { seconds: 5, met: false, basis: '' },
  ]
  expect(selectWorstLoss([large, unknown, missed])).toBe(missed)
  expect(selectWorstLoss([large, unknown])).toBe(unknown)
  expect(selectWorstLoss([{ seconds: 1, basis: '' }, large])).toBe(large)
})
