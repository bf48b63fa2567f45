/**
 * Lists all crash scenarios in execution order, each with its lane. A lane is an isolated test environment whose scenarios run in sequence,
 * each starting from the state that the previous scenario left.
 */
import type { Scenario } from './scenario.ts'
import { openBooks } from './scenarios/books.ts'
import { openLifecycleLane } from './scenarios/keeping.ts'
import { openPair } from './scenarios/pair.ts'
import { openSampleLane } from './scenarios/samples.ts'
import { openSite } from './scenarios/site.ts'
import { stanzaScenarios } from './scenarios/stanza.ts'
import type { CrashStage } from './stage.ts'
import { ALL_SAMPLES } from '../sources/index.ts'

const POSTGRES = [
  ['books', 'backup'],
  ['books', 'verifyRestore'],
  ['books', 'restore'],
  ['books', 'restore in-place'],
  ['books', 'copyBack'],
  ['books', 'discardInstance'],
  ['books', 'retention'],
  ['pair', 'backup physical'],
  ['pair', 'verifyRestore physical'],
  ['pair', 'pointInTimeRecovery'],
  ['pair', 'walSwitch'],
  ['pair', 'retention physical'],
  ['pair', 'evaluateReadiness'],
  ['pair', 'failover planned'],
  ['pair', 'rebuildStandby'],
  ['pair', 'restore in-place physical'],
  ['pair', 'failover'],
  ['pair', 'failback'],
] as const
/** Scenarios that manage existing recovery points. */
const POINTS = [
  ['keeping', 'replicate'],
  ['keeping', 'rotateKeys'],
  ['keeping', 'checkKeys'],
  ['keeping', 'holdRecoveryPoint'],
  ['keeping', 'holdRecoveryPoint release'],
  ['keeping', 'deleteRecoveryPoint'],
  ['keeping', 'importBackups'],
] as const
/** Scenarios for sets of sources, migrations and projection rebuilds. */
const SITES = [
  ['site', 'backupSet'],
  ['site', 'recoverSite'],
  ['site', 'migrate'],
  ['site', 'rebuildProjection'],
] as const
/** Maps each workflow that has no crash scenario to the reason why it needs none. */
export const WITHOUT: Readonly<Record<string, string>> = {
  backupWhenDue: 'only decides whether to start the backup workflow',
  notify: 'changes no data; test/workflows/notify.test.ts stops its worker during a delivery',
  resourceLock: 'runs no activity; every other scenario acquires and releases locks during its crashes',
}
/** Scenarios for the sample sources (Redis, NATS and so on). Each source has its own lane, an isolated test environment. */
const OTHERS = Object.keys(ALL_SAMPLES).flatMap((name) =>
  ['backup', 'verifyRestore', 'restore in-place'].map((workflow) => [name, `${workflow} ${name}`] as const),
)
export const SCENARIOS: readonly (readonly [lane: string, name: string])[] = [...POSTGRES, ...POINTS, ...SITES, ...OTHERS]

/** Starts the servers of a lane (an isolated test environment) and returns the scenarios that run in it. */
export async function openScenarios(stage: CrashStage, lane: string): Promise<Scenario[]> {
  if (lane === 'books') {
    const { backup, verifyRestore, restore, restoreInPlace, copyBack, discard, retention } = await openBooks(stage)
    return [backup, verifyRestore, restore, restoreInPlace, copyBack, discard, retention]
  }
  if (lane === 'keeping') return openLifecycleLane(stage)
  if (lane === 'site') return openSite(stage)
  if (lane in ALL_SAMPLES) {
    const { backup, verifyRestore, restoreInPlace } = await openSampleLane(stage, lane)
    return [backup, verifyRestore, restoreInPlace]
  }
  const { lane: opened, readiness, failoverPlanned, failover, failback, rebuildStandby, restoreInPlace } = await openPair(stage)
  const { backup, verifyRestore, pointInTimeRecovery, walSwitch, retention } = stanzaScenarios(stage, opened)
  return [
    backup,
    verifyRestore,
    pointInTimeRecovery,
    walSwitch,
    retention,
    readiness,
    failoverPlanned,
    rebuildStandby,
    restoreInPlace,
    failover,
    failback,
  ]
}
