/**
 * `npm run crash`: tests three crashes for every activity of every workflow: killing the worker before the activity,
 * killing it afterwards, and freezing and resuming it. The last output line is `N passed, N failed`.
 */
import { parseArgs } from 'node:util'
import { messageOf } from '../../../src/core/errors.ts'
import { openScenarios, SCENARIOS } from './catalogue.ts'
import { listActivities } from './history.ts'
import { CRASH_TIMES, type CrashTime } from './plan.ts'
import { runScenarioWithoutCrash, runScenario, type Scenario } from './scenario.ts'
import { type CrashStage, openCrashStage } from './stage.ts'
import { type ResultRow, formatResultTable } from './table.ts'

const USAGE = `npm run crash [-- --only backup,"restore in-place"] [--lane failover,redis] [--when before,after,freeze] [--activity dump,publish]
lanes: ${[...new Set(SCENARIOS.map(([lane]) => lane))].join(', ')}
scenarios: ${SCENARIOS.map(([, name]) => name).join(', ')}
times: ${CRASH_TIMES.filter((time) => time !== 'never').join(', ')} (default: before, after, freeze)
`
const started = performance.now()
const say = (line: string): void =>
  void process.stdout.write(`${((performance.now() - started) / 1000).toFixed(0).padStart(5)} s  ${line}\n`)

interface Selection {
  only: string[]
  lane: string[]
  when: CrashTime[]
  activity: string[]
}
type LaneRunOptions = Selection & { signal: AbortSignal }

async function main(): Promise<number> {
  const selection = parseSelection()
  if (!selection) {
    process.stdout.write(USAGE)
    return 2
  }
  const stop = new AbortController()
  for (const signal of ['SIGINT', 'SIGTERM', 'SIGHUP'] as const)
    process.on(signal, () => stop.abort(new Error(`stopped by ${signal}`)))
  const stage = await openCrashStage(say, stop.signal)
  const rows: ResultRow[] = []
  try {
    const lanes = [...new Set(SCENARIOS.filter((entry) => isSelected(selection, entry)).map(([lane]) => lane))]
    // Wait for all lanes even if some fail, so that the servers are not stopped during a round.
    const ended = await Promise.allSettled(
      lanes.map((lane) => runLane(stage, lane, { ...selection, signal: stop.signal }, rows)),
    )
    for (const lane of ended) if (lane.status === 'rejected') say(messageOf(lane.reason))
    if (ended.some(({ status }) => status === 'rejected'))
      rows.push({ scenario: 'crash', activity: 'lanes', when: 'no crash', seconds: 0, problems: ['ended early'] })
  } finally {
    await stage.close()
  }
  const failed = rows.filter(({ problems }) => problems.length > 0).length
  process.stdout.write(`\n${formatResultTable(rows)}\n\n${rows.length - failed} passed, ${failed} failed\n`)
  return failed === 0 && rows.length > 0 ? 0 : 1
}

function parseSelection(): Selection | undefined {
  const list = { type: 'string', default: '' } as const
  const { values } = parseArgs({
    options: {
      only: list,
      lane: list,
      when: { type: 'string', default: 'before,after,freeze' },
      activity: list,
      help: { type: 'boolean' },
    },
  })
  const words = (text: string) =>
    text
      .split(',')
      .map((word) => word.trim())
      .filter(Boolean)
  const selection = {
    only: words(values.only),
    lane: words(values.lane),
    when: words(values.when) as CrashTime[],
    activity: words(values.activity),
  }
  const validity = [
    ...selection.when.map((time) => CRASH_TIMES.includes(time)),
    ...selection.only.map((word) => SCENARIOS.some(([, name]) => matchesScenario(word, name))),
    ...selection.lane.map((word) => SCENARIOS.some(([lane]) => lane === word)),
  ]
  return validity.every(Boolean) && !values.help ? selection : undefined
}

/**
 * Returns true if an `--only` value selects the scenario `name`. Matches leading words: `backup` also selects
 * `backup physical`.
 */
const matchesScenario = (word: string, name: string): boolean => name === word || name.startsWith(`${word} `)
const isSelected = (
  { only, lane: lanes }: Pick<Selection, 'only' | 'lane'>,
  [lane, name]: readonly [lane: string, name: string],
): boolean =>
  (only.length === 0 || only.some((word) => matchesScenario(word, name))) &&
  (lanes.length === 0 || lanes.includes(lane))

async function runLane(stage: CrashStage, lane: string, selection: LaneRunOptions, rows: ResultRow[]): Promise<void> {
  const queues: Round[][] = []
  for (const scenario of await openScenarios(stage, lane)) {
    selection.signal.throwIfAborted()
    if (isSelected(selection, [lane, scenario.name])) queues.push(await planRounds(scenario, selection, rows))
  }
  for (const { scenario, activity, when } of orderRounds(queues)) {
    selection.signal.throwIfAborted()
    await timed(rows, { scenario: scenario.name, activity, when }, () => runScenario(scenario, activity, when))
  }
}

interface Round {
  scenario: Scenario
  activity: string
  when: CrashTime
}

/**
 * Runs the scenario once without a crash and records the result. Returns one crash run per selected activity of that
 * run and crash time.
 */
async function planRounds(scenario: Scenario, { when, activity }: Selection, rows: ResultRow[]): Promise<Round[]> {
  let names: string[] = []
  await timed(rows, { scenario: scenario.name, activity: '', when: 'no crash' }, async () => {
    const { handle, problems } = await runScenarioWithoutCrash(scenario)
    names = listActivities(await handle.fetchHistory()).map(({ name }) => name)
    return problems
  })
  const selectedNames = names.filter(
    (name) => activity.length === 0 || activity.some((word) => name === word || name.startsWith(`${word}#`)),
  )
  return when.flatMap((time) => selectedNames.map((name) => ({ scenario, activity: name, when: time })))
}

/**
 * Puts the crash runs in execution order. Failovers and failbacks come last and alternate, because a failback needs a
 * preceding failover.
 */
function orderRounds(queues: Round[][]): Round[] {
  const names = queues.map(([first]) => first?.scenario.name)
  const [failoverIndex, failbackIndex] = [names.indexOf('failover'), names.indexOf('failback')]
  if (failoverIndex < 0 || failbackIndex < 0) return queues.flat()
  const [a = [], b = []] = [queues[failoverIndex], queues[failbackIndex]]
  const zipped = Array.from({ length: Math.max(a.length, b.length) }, (_, at) => [a[at], b[at]]).flat()
  const others = queues.filter((_, at) => at !== failoverIndex && at !== failbackIndex).flat()
  return [...others, ...zipped.filter((round) => round !== undefined)]
}

async function timed(
  rows: ResultRow[],
  round: Pick<ResultRow, 'scenario' | 'activity' | 'when'>,
  act: () => Promise<string[]>,
): Promise<void> {
  const from = performance.now()
  const problems = await act().catch((error: unknown) => [messageOf(error)])
  const seconds = (performance.now() - from) / 1000
  rows.push({ ...round, seconds, problems })
  say(
    `${problems.length === 0 ? 'ok  ' : 'FAIL'} ${round.scenario}: ${round.activity} ${round.when} (${seconds.toFixed(0)} s)`,
  )
  for (const problem of problems) say(`       ${problem}`)
}

process.exitCode = await main()
