/** The times that `npm run disasters` measures, and their goals. */
import { formatSeconds } from '../../src/core/measurement.ts'

/** The description of each measurement, and its goal in seconds. */
const MEASUREMENTS = {
  page: ['from a dead or silent primary to the P1 message', 60],
  crashRecovery: ['from a killed primary to the first write in west', 300],
  regionRecovery: ['from a silent region to the first write in west', 300],
  crashFailover: ['from the failover command to that write, with a killed primary'],
  regionFailover: ['from the failover command to that write, with a silent region'],
  leaderRecovery: ['from a killed Patroni leader to the next write', 300],
  takeoverPage: ['from the loss of east with Temporal to the P1 message'],
  takeoverBackup: ['from that loss to the end of the first backup in west', 180],
  reportedRecovery: ["difference between the reported recovery time and the client's outage", 10],
  usualStatus: ['status, as usual'],
  firstStatus: ['status with a silent region, at first', 15],
  laterStatus: ['status with a silent region, later'],
  usualPage: ['the page, as usual'],
  firstPage: ['the page with a silent region, at first', 15],
  laterPage: ['the page with a silent region, later'],
  fence: ['from the return of east to its last write', 30],
} as const satisfies Record<string, readonly [string, number?]>
export type MeasurementName = keyof typeof MEASUREMENTS
/** The measured values in seconds, by name. */
export type Measurements = Partial<Record<MeasurementName, number[]>>

/** The description of each ratio of two medians, and its goal. */
const RATIOS = [
  ['recovery from a silent region, against a killed primary', 'regionRecovery', 'crashRecovery', 3],
  ['the same, from the failover command', 'regionFailover', 'crashFailover', undefined],
  ['status with a silent region, later, against as usual', 'laterStatus', 'usualStatus', 2],
] as const

const median = (values: readonly number[]): number =>
  values.toSorted((a, b) => a - b)[Math.floor(values.length / 2)] ?? Number.NaN

/** Returns a Markdown table of the measurements, and whether every measured goal was met by the worst value. */
export function summarize(measured: Measurements): { table: string; areGoalsMet: boolean } {
  const rows = (Object.keys(MEASUREMENTS) as MeasurementName[]).flatMap((name) => {
    const [label, goal]: readonly [string, number?] = MEASUREMENTS[name]
    const values = measured[name]
    if (!values) return []
    const worst = Math.max(...values)
    const cells = [
      label,
      values.length,
      formatSeconds(median(values)),
      formatSeconds(worst),
      goal ? formatSeconds(goal) : '',
    ]
    return { cells, isMet: worst <= (goal ?? worst) }
  })
  for (const [label, name, baseline, goal] of RATIOS) {
    const ratio = median(measured[name] ?? []) / median(measured[baseline] ?? [])
    if (!Number.isNaN(ratio))
      rows.push({ cells: [label, '', ratio.toFixed(1), '', goal ?? ''], isMet: ratio <= (goal ?? ratio) })
  }
  const lines = rows.map(({ cells, isMet }) => `| ${cells.join(' | ')}${isMet ? '' : ', MISSED'} |`)
  const table = ['| measurement | count | median | worst | goal |', '| --- | --- | --- | --- | --- |', ...lines].join(
    '\n',
  )
  return { table, areGoalsMet: rows.every(({ isMet }) => isMet) }
}
